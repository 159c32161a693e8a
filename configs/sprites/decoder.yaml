# A VAE decoder that produces 128x128 frames from the latents of the 64x64 VAE.
task: vae_distillation
train: decoder
log_dir: runs/sprites/decoder
teacher: runs/sprites/autoencoder/final
resolution: 128
num_steps: 3900
batch_size: 48
crop: 80
crop_steps: 3600
optimizer: muon
lr: 4.0e-3
lr_schedule: constant
decay_steps: 1800
weight_decay: 0.0
threads: 1
model:
  down_block_types: [DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D]
  up_block_types: [UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D]
  block_out_channels: [16, 16, 32, 192, 128]
  layers_per_block: 1
  norm_num_groups: 8
  mid_block_add_attention: false
