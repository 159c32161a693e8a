#!/usr/bin/env bash
# Generate on all GPUs, or on the CPU if there are none. Pass DeepSpeed options as arguments, or add
# them after `deepspeed` below:
#   bash scripts/inference_deepspeed.sh --include="localhost:0,2"
# `demo-t2v generate` receives its flags and all arguments after `--`. Unless they name their own
# prompts or config, they override the config below:
#   bash scripts/inference_deepspeed.sh -- batch_size=1

# sbatch runs a copy of this file from its spool folder.
for _scripts in "$(dirname "$0")" scripts "${SLURM_SUBMIT_DIR:-.}/scripts"; do
    [ -f "$_scripts/deepspeed.sh" ] && break
done
if ! source "$_scripts/deepspeed.sh" 2> /dev/null; then
    echo "demo-t2v: Cannot find scripts/deepspeed.sh. Run bash or sbatch in the project root." >&2
    exit 2
fi
deepspeed generate configs/t2v_inference_deepspeed.yaml "$@"
