#!/usr/bin/env bash
# Generate on all GPUs, or on the CPU if there are none. Pass DeepSpeed options as arguments, or add
# them after `deepspeed` below:
#   bash scripts/inference_deepspeed.sh --include="localhost:0,2"
# Arguments after `--` go to `demo-t2v generate`. If they are all KEY=VALUE pairs, they override the
# config below:
#   bash scripts/inference_deepspeed.sh -- batch_size=1
source "$(dirname "$0")/deepspeed.sh"
deepspeed generate configs/t2v_inference_deepspeed.yaml "$@"
