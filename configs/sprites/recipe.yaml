# Trains `sprites` from scratch: demo-t2v train --recipe configs/sprites/recipe.yaml
out: runs/sprites
stages:
  - {name: autoencoder, description: VAE for 64x64 frames, minutes: 12, gpu_percent: 10}
  - {name: clip, description: CLIP on captions and still frames, minutes: 6, gpu_percent: 5, one_process: true}
  - {name: motion-encoder, description: motion encoder pretraining, minutes: 9, gpu_percent: 9}
  - {name: stills, description: image denoiser, minutes: 80, gpu_percent: 15}
  - {name: base, description: video model without motion conditioning, minutes: 50, gpu_percent: 9}
  - {name: demo, description: DEMO, minutes: 330, gpu_percent: 30}
  - {name: decoder, description: VAE decoder for 128x128 frames, minutes: 45, gpu_percent: 9}
  - {name: encoder, description: VAE encoder for 128x128 frames, minutes: 15, gpu_percent: 3}
  - {name: fast, description: 4-step distillation, minutes: 120, gpu_percent: 10}
models:
  final: {stage: demo, vae: encoder}
  final-fast: {stage: fast, vae: encoder}
# These settings are estimates and have not run on a GPU. Learning rates scale at most
# with the square root of the batch size, as long as AdamW and Muon remain stable.
gpu_overrides: [
  "num_workers={workers}", mixed_precision=bf16, threads=4,
  autoencoder.batch_size=128, autoencoder.lr=7.0e-3,
  clip.batch_size=256, motion-encoder.batch_size=256,
  # encode_in_step cannot be combined with a feature cache.
  encode_in_step=true, latents=null, encode_text=false,
  stills.batch_size=512,
  # --minutes scales the warmup down, and these learning rates need a few dozen warmup steps.
  base.batch_size=128, base.lr=2.0e-3, base.warmup_steps=150,
  demo.batch_size=128, demo.lr=2.0e-3, demo.motion_lr=2.0e-3, demo.warmup_steps=500,
  # The text-motion loss needs optical flow, which would stall on-the-fly rendering.
  demo.text_motion_weight=0, demo.video_motion_weight=0.1,
  decoder.batch_size=128, decoder.lr=7.0e-3, encoder.batch_size=128, encoder.lr=5.0e-3,
  fast.batch_size=64, fast.lr=2.0e-3,
]
# The text encoders stay in fp32.
amx_overrides: [mixed_precision=bf16, clip.mixed_precision=no, motion-encoder.mixed_precision=no]
