# Fine-tunes `toys` so that the motion prompt alone decides the action. The weights that recipe.yaml
# starts from were trained in this way.
task: denoiser
log_dir: runs/tiny/demo
base: toys
clip: tiny  # the frozen content encoder; see scripts/assets/adapt_content_encoder.py
train_dataset:
  type: toys
  clips: 100000
  data_seed: 3
  small_pictures: true
  decomposed: true
seed: 3
num_steps: 4000
batch_size: 8
gradient_accumulation: 2
mixed_precision: bf16
optimizer: muon
lr: 2.0e-3
motion_lr: 3.0e-4
lr_schedule: constant
warmup_steps: 20
decay_steps: 1500
weight_decay: 0.0
timestep_shift: 3
p_zero: 0.02
p_zero_motion: 0.02
p_zero_both: 0.02
p_motion_phrase: 1
p_motion_off: 0.3
p_distractor: 0.3
p_pure_noise: 0.3
video_motion_weight: 0.1
text_motion_weight: 0.01
regularization_weight: 0  # `toys` has no image encoder
num_inference_steps: 8
threads: 1
resolution: 128
log_interval: 25
save_ckp_interval: 100
