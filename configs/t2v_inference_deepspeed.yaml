# Inference with the official DEMO weights. Used by `bash scripts/inference_deepspeed.sh`.
# See docs/reference/official_configs.md for the other supported keys.
TASK_TYPE: inference_t2v_deepspeed
infer_dataset:
  type: InferenceDatasetRepeat
  csv_path: prompts/test_prompt.csv   # columns: id,prompt
  repeat_times: 5                     # videos per prompt
batch_size: 16                        # videos per batch; split if it exceeds the VRAM
decoder_bs: 16                        # frames decoded at once
pretrained: models/demo/demo.pth      # other weights: same folder or models/modelscopet2v
ddim_timesteps: 50
guide_scale: 9.0
inference_seed: 42
log_dir: inference
deepspeed_config: ds_configs/ds_config_inference.json
