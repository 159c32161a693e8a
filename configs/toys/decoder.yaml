# Stage 1 of `toys`: a VAE decoder whose latents are low-resolution images of the character and the
# scene. The UNet learns these faster than the latents of a conventional VAE.
task: vae_distillation
train: decoder
world: toys
log_dir: runs/toys/decoder
resolution: 128
num_steps: 5600
batch_size: 16
crop: 64
crop_steps: 5300
latent_noise: 0.3
thing_weight: 3
optimizer: muon
lr: 4.0e-3
lr_schedule: constant
decay_steps: 1300
weight_decay: 0.0
threads: 1
log_interval: 25
save_ckp_interval: 100
model:
  down_block_types: [DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D]
  up_block_types: [UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D]
  block_out_channels: [16, 32, 64, 128]
  layers_per_block: 1
  norm_num_groups: 8
  mid_block_add_attention: false
