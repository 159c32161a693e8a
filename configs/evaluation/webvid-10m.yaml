# In-domain generation on the WebVid-10M validation set.
#   demo-t2v evaluate webvid-10m --model MODEL prompts=FILE real=FOLDER i3d=FILE inception=FILE
#
# Documented: results_10M_val.csv lists 5,000 videos with one caption each. Pass it unchanged as the
# prompt file. DEMO (arXiv 2410.24219, Table 3) reports FID, FVD and CLIPSIM on 5,000 pairs.
# Unknown to us: the network of DEMO's FID, and how it trims the real clips. Our clips start
# at the first frame and use 3 fps, the rate of the official training code. Only the real videos
# that the file names are used, and the results record how many are missing.
name: webvid-10m
version: 1
prompts: data/webvid/validation.csv
num_prompts: 5000
repeats: 1
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 3
resolution: 256
real: data/webvid/validation
clip: openai/clip-vit-base-patch32
