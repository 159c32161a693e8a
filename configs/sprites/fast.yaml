# Distills DEMO to 4 steps without CFG. The result is a LoRA, which keeps it small.
task: denoiser
log_dir: runs/sprites/fast
autoencoder: runs/sprites/autoencoder/final
clip: runs/sprites/clip/final
base: runs/sprites/demo/final
train_dataset:
  type: sprites
  clips: 1000000
  data_seed: 3
  emphasis:
    spins clockwise: 4
    spins counter-clockwise: 4
    swings: 3
    grows: 2
    shrinks: 2
seed: 3
num_steps: 1200
batch_size: 8
lr: 1.0e-3
lr_schedule: constant
warmup_steps: 30
decay_steps: 400
weight_decay: 0
ema_decay: 0.99
lora: {target: network, rank: 16}
p_zero: 0
p_motion_phrase: 0.1
video_motion_weight: 0.1
text_motion_weight: 0
regularization_weight: 0
distillation: {solver_steps: 3}
threads: 1
num_inference_steps: 4
guidance_scale: 1
log_interval: 10
save_ckp_interval: 50
