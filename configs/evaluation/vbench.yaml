# VBench's prompts (arXiv 2311.17982), with five videos per prompt.
#   demo-t2v evaluate vbench.yaml --model MODEL prompts=FILE raft=FILE
#
# Documented: prompts/all_dimension.txt in github.com/Vchitect/VBench has 946 prompts, one per line.
# Its README.md asks for 5 videos per prompt at 8 fps with recorded seeds. Temporal flickering needs
# 25 per prompt, because a static filter discards some. DEMO (arXiv 2410.24219, Table 5) reports
# motion dynamics, human action, temporal flickering and motion smoothness.
# Unknown to us: the prompts and number of videos behind DEMO's table. We compute our metrics over
# all prompts, whereas VBench uses a subset for each dimension. To run VBench itself, prepare the
# videos with `demo-t2v evaluate vbench export`.
name: vbench
version: 1
prompts: data/vbench/all_dimension.txt
num_prompts: 946
repeats: 5
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 8
resolution: null
clip: openai/clip-vit-base-patch32
