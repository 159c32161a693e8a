#!/usr/bin/env bash
# Train on one or more Slurm nodes. Submit from the project root, with the environment active:
#   sbatch --nodes=2 --gpus-per-node=8 scripts/train.sbatch [--config FILE] [KEY=VALUE]...
# The job saves a checkpoint 5 to 6 minutes before its time limit, and requeues itself.
# Choose a --time that leaves room for training, or the job repeats without making progress.
#SBATCH --ntasks-per-node=1 --exclusive --mem=0 --time=4:00:00
#SBATCH --requeue --open-mode=append --signal=USR1@300

if [ -z "$SLURM_JOB_ID" ] || [ ! -f scripts/train_deepspeed.sh ]; then
    echo "demo-t2v: Submit this file from the project root: \`sbatch scripts/train.sbatch\`." >&2
    exit 2
fi

# Count the GPUs in a job step, because this shell also sees the ones that were not requested.
hosts=slurm-$SLURM_JOB_ID.hosts
slots=$(srun bash -c 'echo "$SLURM_NODEID slots=${SLURM_GPUS_ON_NODE:-1}"') || exit
grep slots= <<< "$slots" | sort -n > "$hosts" || exit

trap : TERM # keeps srun, and so the log, alive while the ranks save
# A failed node ends the job. A finished node does not, because rank 0 may still be exporting.
srun --kill-on-bad-exit=1 --wait=0 \
    bash -c 'exec bash scripts/train_deepspeed.sh --node_rank "$SLURM_NODEID" "$@"' bash \
    --hostfile "$hosts" --no_ssh --master_addr "$(hostname)" \
    --master_port $((20000 + SLURM_JOB_ID % 10000)) -- "$@"
code=$?
rm -f "$hosts"

# In a job array, one task's SLURM_JOB_ID also names the whole array.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
read -r state preempt_time < <(squeue --noheader --jobs "$job" --Format State,PreemptTime)
# Requeue after the time limit's SIGUSR1 (138), or after a preemption's SIGTERM (143).
if [[ $state == RUNNING && ($code == 138 || ($code == 143 && $preempt_time != N/A)) ]]; then
    scontrol requeue "$job"
fi
exit $code
