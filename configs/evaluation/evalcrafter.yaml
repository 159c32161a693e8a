# EvalCrafter's 700 prompts (arXiv 2310.11440).
#   demo-t2v evaluate evalcrafter --model MODEL prompts=FILE raft=FILE
#
# Documented: prompt700.txt in github.com/evalcrafter/EvalCrafter has one prompt per line, with one
# video per prompt. DEMO (arXiv 2410.24219, Table 4) reports quality scores, Action Score, Motion
# AC-Score and Flow Score. We compute only Flow Score, with RAFT. The rest need EvalCrafter's code,
# which reads 0000.mp4 to 0699.mp4. The run leaves these files in a folder that ends in -numbered.
# Unknown to us: the frame rate and size of the videos that DEMO was scored on. Flow Score is in
# pixels per frame, so it depends on both. We evaluate videos without trimming or resizing.
name: evalcrafter
version: 1
prompts: data/evalcrafter/prompt700.txt
num_prompts: 700
repeats: 1
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 8
resolution: null
clip: openai/clip-vit-base-patch32
