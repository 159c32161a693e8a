# The recipe of version 0.6, which fine-tunes the built-in `toys`. It replaces recipe.yaml if an
# override names its stage, as in `make tiny ARGS="demo.num_steps=6000"`.
out: runs/tiny
stages:
  - {name: demo, description: DEMO on decomposed prompts, minutes: 200, gpu_percent: 100}
models:
  final: {stage: demo}
gpu_overrides: [threads=4, num_workers=0, gradient_accumulation=1]
