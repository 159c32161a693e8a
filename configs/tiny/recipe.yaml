# Trains the built-in `tiny`: demo-t2v train --recipe configs/tiny/recipe.yaml
out: runs/tiny
stages:
  - {name: poses, description: DEMO on balanced poses, minutes: 120, gpu_percent: 27}
  - {name: details, description: DEMO with less gradient noise, minutes: 205, gpu_percent: 45}
  - {name: clips, description: DEMO on all frames, minutes: 110, gpu_percent: 28}
models:
  final: {stage: clips}
gpu_overrides: [threads=4, "num_workers={workers}"]
