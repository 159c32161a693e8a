#!/usr/bin/env bash
# Train on all GPUs, or on the CPU if there are none. Pass DeepSpeed options as arguments, or add
# them after `deepspeed` below:
#   bash scripts/train_deepspeed.sh --include="localhost:0,2"
# Arguments after `--` go to `demo-t2v train`. If they are only KEY=VALUE overrides and
# --resume, they apply to the config below:
#   bash scripts/train_deepspeed.sh -- num_steps=400 --resume none
source "$(dirname "$0")/deepspeed.sh"
deepspeed train configs/t2v_train_deepspeed.yaml "$@"
