# Trains `toys` from scratch: demo-t2v train --recipe configs/toys/recipe.yaml
out: runs/toys
stages:
  - {name: decoder, description: VAE decoder, minutes: 75, gpu_percent: 14}
  - {name: encoder, description: VAE encoder, minutes: 35, gpu_percent: 6}
  - {name: text, description: text encoder pretraining, minutes: 20, gpu_percent: 16}
  - {name: stills, description: image denoiser, minutes: 110, gpu_percent: 18}
  - {name: paths, description: DEMO on every fourth frame, minutes: 25, gpu_percent: 14}
  - {name: demo, description: DEMO, minutes: 220, gpu_percent: 20}
  - {name: finish, description: VAE decoder fine-tuning, minutes: 20, gpu_percent: 12}
models:
  final: {stage: demo, vae: finish}
# These settings are estimates and have not run on a GPU.
gpu_overrides: [
  "num_workers={workers}", mixed_precision=bf16, threads=4,
  decoder.batch_size=128, decoder.lr=7.0e-3, encoder.batch_size=128, encoder.lr=5.0e-3,
  text.batch_size=256,
  # encode_in_step cannot be combined with a feature cache.
  encode_in_step=true, latents=null, encode_text=false,
  stills.batch_size=512, paths.batch_size=256,
  demo.batch_size=128, demo.lr=2.0e-3, demo.motion_lr=2.0e-3, demo.warmup_steps=500,
  demo.text_motion_weight=0, demo.video_motion_weight=0.1,
  finish.batch_size=8, finish.lr=2.0e-3,
]
# The text encoder stays in fp32.
amx_overrides: [mixed_precision=bf16, text.mixed_precision=no]
