# An image denoiser that initializes the video model. It is trained on objects at all angles.
task: denoiser
log_dir: runs/sprites/stills
autoencoder: runs/sprites/autoencoder/final
clip: runs/sprites/clip/final
train_dataset:
  type: sprites
  clips: 1000000
  poses: 0.5
stills: true
num_steps: 7000
batch_size: 128
optimizer: muon
lr: 4.0e-3
lr_schedule: constant
decay_steps: 2500
beta_end: 0.04  # enough noise to hide the motion at high timesteps; later stages inherit it
threads: 1
num_frames: 1
model:
  block_out_channels: [48, 96]
  layers_per_block: 1
  attention: [true, true]
  attention_head_dim: 24
  num_input_heads: 2
  norm_num_groups: 8
  dropout: 0.0
  temporal: false
  motion: false
