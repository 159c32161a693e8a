# The 324 sprite score prompts (216 trained and 108 held-out pairs), for models trained on the
# sprites dataset (configs/README.md). Include the extension, since `evaluate sprites` is a command:
#   demo-t2v evaluate sprites.yaml --model sprites
# The dataset uses 16 frames at 8 fps. No feature extractors are needed.
name: sprites
version: 1
sprite_score: true
num_prompts: 324
repeats: 1
seed: 0
num_frames: 16
fps: 8
resolution: null
