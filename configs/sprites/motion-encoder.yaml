# Pretrains the motion encoder to predict 16x16 clips from their captions.
task: motion_encoder
log_dir: runs/sprites/motion-encoder
clip: runs/sprites/clip/final
num_steps: 800
batch_size: 128
optimizer: muon
lr: 2.0e-3
lr_schedule: constant
decay_steps: 320
warmup_steps: 30
threads: 1
resolution: 16
