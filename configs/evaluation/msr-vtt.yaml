# Zero-shot generation on MSR-VTT, with one caption for each of the 2,990 test videos.
#   demo-t2v evaluate msr-vtt --model MODEL prompts=FILE real=FOLDER i3d=FILE inception=FILE
#
# Documented: the test split has 2,990 videos with 20 captions each. One random caption per video is
# the prompt, and CLIPSIM uses CLIP ViT-B/32 (LaVie, arXiv 2309.15103, Section 5.4, following Video
# LDM).
# Unknown to us: which captions LaVie sampled, and how the real clips were trimmed. Our clips
# start at the first frame and use 3 fps, the rate of DEMO's official training code. VideoPoet (arXiv
# 2312.14125, A.5.5) uses the central 16 frames at 30 fps instead, which fps=30 approximates.
# With prompts=test_videodatainfo.json, a hash of each video's ID picks its caption, and only the
# real videos that the file names are used.
# For Table 1 of DEMO (arXiv 2410.24219), use msr-vtt-2048. That table's FID uses CLIP features. Its
# FID and FVD use 2,048 videos. FVD tends to be lower with the 2,990 videos used here.
name: msr-vtt
version: 1
prompts: data/msr-vtt/prompts.csv  # id,prompt; or pass prompts=test_videodatainfo.json
num_prompts: 2990
repeats: 1
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 3
resolution: 256
real: data/msr-vtt/videos          # the 2,990 test videos
clip: openai/clip-vit-base-patch32
