# The paper's Table 1: zero-shot generation on 2,048 of MSR-VTT's 2,990 test videos.
#   demo-t2v evaluate msr-vtt-2048 --model MODEL prompts=FILE real=FOLDER i3d=FILE
#
# Documented: DEMO (arXiv 2410.24219, Sections 4.3 and 9.3) computes FID and FVD on 2,048 random test
# videos with one caption each. Its FID uses CLIP ViT-B/32 features. Its CLIPSIM is the mean over
# 59,794 videos from all test captions, which our 2,048 videos estimate.
# Our choices, on which the paper is silent: hashes of the IDs pick the videos and their captions, and
# the same 2,048 videos are the real set. Clips start at the first frame, use 3 fps and are cropped to
# 256x256. FID follows clean-fid and uses all 16 frames. CLIPSIM also uses CLIP ViT-B/32.
name: msr-vtt-2048
version: 1
prompts: data/msr-vtt/prompts.csv  # id,prompt; or pass prompts=test_videodatainfo.json
num_prompts: 2990
subset: 2048
repeats: 1
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 3
resolution: 256
real: data/msr-vtt/videos          # may also hold other videos
clip: openai/clip-vit-base-patch32
clip_fid: openai/clip-vit-base-patch32
