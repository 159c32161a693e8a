# Stage 1 of `sprites`: a VAE that maps 64x64 frames to 8x8 latents.
task: autoencoder
log_dir: runs/sprites/autoencoder
num_steps: 2600
batch_size: 16
crop: 32
crop_steps: 2000
optimizer: muon
lr: 4.0e-3
threads: 1
model:
  down_block_types: [DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D]
  up_block_types: [UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D]
  block_out_channels: [16, 32, 64, 96]
  layers_per_block: 1
  latent_channels: 8
  norm_num_groups: 8
  mid_block_add_attention: false
