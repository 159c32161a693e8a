# Trains full-size DEMO from the official ModelScopeT2V weights on a caption CSV and a folder of
# videos. This is a smaller run than the official recipe, configs/t2v_train_deepspeed.yaml;
# docs/official.md lists the differences.
# pip install -r requirements.txt  (installs torch 2.13.0; to keep yours, see docs/installation.md)
# demo-t2v download base
# bash scripts/train_deepspeed.sh -- --config configs/train.yaml [key=value ...]
# See docs/reference/configuration.md for the defaults of omitted keys.
task: denoiser
log_dir: runs/demo
base: ali-vilab/modelscope-damo-text-to-video-synthesis   # or a local model folder
train_dataset:
  type: webvid
  csv_path: data/webvid/captions.csv
  video_dir: data/webvid/videos
  sample_fps: 3
  repeat_frames: true            # also use videos that have fewer than num_frames frames
resolution: 256
num_frames: 16
batch_size: 8                    # global batch size, across all processes
num_steps: 50000
lr: 5.0e-5                       # learning rate of the motion transformers
# Rises from lr_floor to the peak, returns to lr_floor and stays there.
lr_schedule: one_cycle
warmup_steps: 2000
lr_floor: 0.2
weight_decay: 0
betas: [0.9, 0.999]
motion_lr: 1.0e-6                # learning rate of the motion encoder
freeze_unet: true                # train only the motion transformers
stop_grad_index: 10              # first trainable layer of the 24-layer motion encoder
p_zero: 0.1                      # probability of replacing the content prompt with negative_prompt
p_zero_motion: 0                 # the motion prompt is never dropped
negative_prompt: >-
  Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured,
  disconnected limbs, Ugly faces, incomplete arms
noise_strength: 0
video_motion_weight: 0.1
video_motion_space: eps
text_motion_weight: 0.1
regularization_weight: 0.1
flow: raft
prediction_type: epsilon
ema_decay: null
mixed_precision: bf16
gradient_checkpointing: true
deepspeed_config: configs/deepspeed/train_zero2_offload.json
save_ckp_interval: 1000
log_interval: 50
seed: 0
preview_prompts: [A horse gallops over a meadow, Jockeys racing in the rain]  # preview videos
num_inference_steps: 50
guidance_scale: 9.0
model:
  motion: true
