# Zero-shot generation on UCF-101, with 100 videos for each of the 101 classes.
#   demo-t2v evaluate ucf-101 --model MODEL real=FOLDER i3d=FILE inception=FILE
#
# Documented: LaVie (arXiv 2309.15103, Section 5.4, following Video LDM) uses the class names as
# prompts and generates 100 videos each, 10,100 in total. Make-A-Video and PYoCo (arXiv 2305.10474)
# wrote a sentence for each class. VideoPoet (arXiv 2312.14125, A.5.5) generates 10,000 videos from
# PYoCo's sentences and uses the central 16 frames of 10,000 real videos at 25 fps. Other papers
# compare 2,048 videos, which raises FVD (repeats=20 gives 2,020).
# DEMO (arXiv 2410.24219, Section 4.3 and Table 2) also uses the class names and 100 videos per class,
# and reports Inception Score and FVD. ucf-101.csv contains the class names split into words.
# Published Inception Scores use C3D and ours uses InceptionV3, so they are not comparable.
# The dataset's paper states 25 fps and a minimum of 1.06 s (arXiv 1212.0402), but some files have
# 29.97 fps. Like StyleGAN-V, we use consecutive frames at either rate. Clips start at the first frame.
name: ucf-101
version: 2
prompts: ucf-101.csv
num_prompts: 101
repeats: 100
fixed_classes: true
seed: 0
negative_prompt: >-  # DEMO's, which the official inference code also gives to ModelScopeT2V
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
num_frames: 16
fps: 25
consecutive_frames: true
resolution: 256
real: data/ucf-101/videos          # .avi files, optionally in one subfolder per class
clip: openai/clip-vit-base-patch32
