# A VAE encoder that maps frames to the low-resolution latent images.
task: vae_distillation
train: encoder
world: toys
log_dir: runs/toys/encoder
base: runs/toys/decoder/final
resolution: 128
num_steps: 2200
batch_size: 16
optimizer: muon
lr: 3.0e-3
weight_decay: 0.0
threads: 1
log_interval: 25
save_ckp_interval: 100
