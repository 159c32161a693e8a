"""The training code, which turns a config file into a trained model. Start with `run.py`.

- `config`: the schema of each task. `lora_config` builds a LoRA config from a folder of clips.
- `settings`, `config_record`, `provenance`: the overrides, config and base models of a run.
- `preflight`: validation before a run, using `requirements` (packages) and `networks` (values).
- `tasks`: the model, batches, loss and export of each stage. `task` defines the interface.
- `data`: the denoiser's data pipeline.
- `trainer`: the training loop, which uses `checkpointing`, `pruning`, `metrics`, `shutdown` and
  `export`. `logging` passes its records to TensorBoard and Weights & Biases.
- `distributed`: single-process, DDP, FSDP2 and DeepSpeed engines. `deepspeed_json` reads the JSON.
- `optimizers`, `muon`, `lion`: optimizers, learning rate schedules and EMA.
- `recipe`: several stages in order, including `--from-scratch`.
- `motion_tokens`: learning a motion token from clips.
"""
