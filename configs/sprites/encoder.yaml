# A VAE encoder that maps 128x128 frames to the same latents.
task: vae_distillation
train: encoder
log_dir: runs/sprites/encoder
teacher: runs/sprites/autoencoder/final
base: runs/sprites/decoder/final
resolution: 128
num_steps: 800
batch_size: 32
optimizer: muon
lr: 3.0e-3
weight_decay: 0.0
threads: 1
