# Fine-tunes `tiny` from the built-in `toys`: demo-t2v train --recipe configs/tiny/recipe.yaml
out: runs/tiny
stages:
  - {name: demo, description: DEMO on decomposed prompts, minutes: 200, gpu_percent: 100}
models:
  final: {stage: demo}
# The text-motion loss computes optical flow on the GPU, which data loader workers cannot do.
gpu_overrides: [threads=4, num_workers=0, gradient_accumulation=1]
