# An image denoiser that initializes the video model. It is conditioned on the frame index.
task: denoiser
log_dir: runs/toys/stills
autoencoder: runs/toys/encoder/final
clip: runs/toys/text/final
train_dataset:
  type: toys
  clips: 32000
  data_seed: 2
  small_pictures: true
latents: runs/toys/latents       # shared with the next stages, which use the same clips
encode_text: true
stills: true
num_steps: 5200
batch_size: 128
optimizer: muon
lr: 5.5e-3
lr_schedule: constant
weight_decay: 0.0
beta_end: 0.02  # enough noise to hide the motion at high timesteps; later stages inherit it
timestep_shift: 2.5
threads: 1
resolution: 128
log_interval: 25
save_ckp_interval: 100
model:
  patch_size: 2
  block_out_channels: [96]         # one level learned faster than three in an unrecorded trial
  layers_per_block: 1
  attention: [true]
  attention_head_dim: 32
  num_input_heads: 2
  norm_num_groups: 8
  dropout: 0.0
  temporal: false
  frame_embedding: true
  motion: false
