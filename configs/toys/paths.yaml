# DEMO, initialized from the image denoiser and trained on every fourth frame to learn trajectories
# and poses.
task: denoiser
log_dir: runs/toys/paths
autoencoder: runs/toys/encoder/final
clip: runs/toys/text/final
base: runs/toys/stills/final
train_dataset:
  type: toys
  clips: 32000
  data_seed: 2
  small_pictures: true
latents: runs/toys/latents
encode_text: true
frame_interval: 4
seed: 2
num_steps: 450
batch_size: 32
optimizer: muon
lr: 3.0e-3
motion_lr: 5.0e-4
lr_schedule: constant
warmup_steps: 20
weight_decay: 0.0
timestep_shift: 2.7
p_zero: 0.05
p_zero_motion: 0.05
p_zero_both: 0.08
p_motion_phrase: 1
video_motion_weight: 0
text_motion_weight: 0    # this loss cannot be combined with frame_interval
regularization_weight: 0
threads: 1
resolution: 128
num_inference_steps: 4
guidance_scale: 1.0
log_interval: 20
save_ckp_interval: 100
model:
  temporal: true
  frame_embedding: true
  motion: true
