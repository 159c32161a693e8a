# DEMO, initialized from the base video model. Spins and swings are sampled most often, followed by
# straight-line motions and scaling.
task: denoiser
log_dir: runs/sprites/demo
autoencoder: runs/sprites/autoencoder/final
clip: runs/sprites/clip/final
pretrained_motion_encoder: runs/sprites/motion-encoder/final
base: runs/sprites/base/final
train_dataset:
  type: sprites
  clips: 1000000
  data_seed: 2
  emphasis:
    spins clockwise: 10
    spins counter-clockwise: 10
    swings: 6
    grows: 2
    shrinks: 2
    left: 2
    right: 2
    up: 2
    down: 2
    up-left: 2
    up-right: 2
    down-left: 2
    down-right: 2
seed: 2
num_steps: 12000
batch_size: 16
optimizer: muon
lr: 8.0e-4
motion_lr: 8.0e-4
lr_schedule: constant
decay_steps: 3000
timestep_shift: 2
p_zero: 0.05
p_zero_motion: 0.05
p_zero_both: 0.08
p_motion_phrase: 0.1
video_motion_weight: 0.1
text_motion_weight: 0
regularization_weight: 0
threads: 1
num_inference_steps: 8
guidance_scale: 2.5
guidance_interval: [0.3, 1]
log_interval: 25
save_ckp_interval: 100
model:
  motion: true
