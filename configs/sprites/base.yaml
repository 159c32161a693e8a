# The base video model, without motion conditioning. Starts from the image denoiser.
task: denoiser
log_dir: runs/sprites/base
autoencoder: runs/sprites/autoencoder/final
clip: runs/sprites/clip/final
base: runs/sprites/stills/final
train_dataset:
  type: sprites
  clips: 1000000
  data_seed: 1
seed: 1
num_steps: 2000
batch_size: 16
optimizer: muon
lr: 8.0e-4
threads: 1
num_inference_steps: 8
guidance_scale: 2.5
guidance_interval: [0.3, 1]
model:
  temporal: true
  frame_embedding: true
