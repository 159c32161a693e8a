#!/usr/bin/env bash
# Train the `sprites` model and benchmark the full-size model on one offline GPU machine, within
# LIMIT seconds:
#   bash scripts/gpu/wheels.sh                 # first, online, unless the package is installed
#   bash scripts/gpu/run.sh OUT                # on the GPU machine; writes files under 16 MiB to OUT
# Each part runs in a separate process with a timeout, so a failure does not affect the others, and
# results are saved to OUT after every part. The defaults below suit a large GPU and can be
# overridden in the environment. PARTS selects among the parts at the end of this file.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
OUT=${1:-${OUT:-outputs/gpu}}
LIMIT=${LIMIT:-540}          # total time budget in seconds; a higher one also extends each timeout
TRAINING=${TRAINING:-240}    # seconds for training, including the initial throughput measurement
REST=${REST:-120}            # extra seconds for startup, scoring and model cards
DEVICE=${DEVICE:-cuda}
PARTS=${PARTS:-all}
SCORE=${SCORE:-72 36}        # number of prompts for trained and held-out pairs
MODEL=${MODEL:-}             # full-size model; defaults to random weights
STEPS=${STEPS:-50}           # denoising steps per video
TRAIN_STEPS=${TRAIN_STEPS:-8}
TRAIN=${TRAIN:-batch_size=4} # KEY=VALUE ... overrides for the full-size training step
RECIPE=${RECIPE:-}           # [STAGE.]KEY=VALUE ... overrides for the recipe
DENOISER=${DENOISER:-}       # options for benchmarks/denoiser.py, such as smaller sizes
WHEELS=${WHEELS:-.whl}
PYTHON=${PYTHON:-$(command -v "$PWD/.venv/bin/python" || echo python3)}
mkdir -p "$OUT"
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
export PYTHONPATH=$PWD/src PYTHONUNBUFFERED=1 OMP_NUM_THREADS=${OMP_NUM_THREADS:-4}
export HF_HUB_OFFLINE=1 TORCHINDUCTOR_CACHE_DIR=$WORK/compiled
[ "$DEVICE" = cuda ] || export CUDA_VISIBLE_DEVICES=

# Run one part within its timeout and the remaining total budget, then save the results.
part() {
    local name=$1 limit=$2 left=$((LIMIT - SECONDS - 10)) began=$SECONDS status
    shift 2
    [ "$LIMIT" -le 540 ] || limit=$((limit * LIMIT / 540))
    [ "$PARTS" = all ] || [[ " $PARTS " = *" $name "* ]] || return 0
    if [ $left -lt 5 ]; then
        status='skipped: no time left'
    else
        [ $limit -lt $left ] || limit=$left
        echo "== $name, for at most $limit s" >&2
        timeout --kill-after=5 $limit "$@" >"$WORK/$name.log" 2>&1
        local code=$?
        case $code in
            0) status=ok ;;
            124 | 137) status="timed out after $limit s" ;;
            *) status="failed with code $code: $(grep -v '^\s*$' "$WORK/$name.log" | tail -1 | cut -c1-200)" ;;
        esac
    fi
    printf '%s\t%s\t%s\n' "$name" $((SECONDS - began)) "$status" >>"$WORK/parts.tsv"
    echo "   $status" >&2
    keep
    [ "$status" = ok ]
}

# Save the report and an archive of all small results, so that an interrupted run keeps them.
keep() {
    "$PYTHON" scripts/gpu/report.py "$WORK" >"$WORK/report.txt"
    (
        shopt -s nullglob
        cd "$WORK" && tar -czf results.tar.gz *.json *.log *.tsv report.txt run/*.json \
            run/*/metrics.jsonl run/final/README.md*
    )
    cp "$WORK/results.tar.gz" "$WORK/report.txt" "$OUT"
}

install() {
    [ -n "$(compgen -G "$WHEELS/*.whl")" ] || return 0
    timeout 60 "$PYTHON" -m pip install -q --no-index --no-deps --no-compile --no-cache-dir --upgrade \
        --target "$WORK/site" "$WHEELS"/*.whl
}

full_size() { # NAME TIMEOUT [OPTION...]
    part "$1" "$2" "$PYTHON" benchmarks/full_size.py --model "$MODEL" --steps "$STEPS" \
        --out "$WORK/full_size-$1.json" "${@:3}"
}

# Export the model in half precision as two archives (UNet and the rest) to fit the size limit.
pack() {
    part pack 40 "$PYTHON" - "$WORK/run/final" "$WORK/half" <<'END' || return
import sys
import torch
from demo_t2v.pipeline import DemoPipeline
DemoPipeline.from_pretrained(sys.argv[1], dtype=torch.float16).save_pretrained(sys.argv[2])
END
    [ ! -f "$WORK/run/final/README.md" ] || cp "$WORK/run/final/README.md" "$WORK/half"
    tar -cf "$OUT/model-unet.tar" -C "$WORK/half" unet
    tar -cf "$OUT/model-rest.tar" --exclude=./unet -C "$WORK/half" .
}

install >"$WORK/install.log" 2>&1 || cat "$WORK/install.log" >&2
export PYTHONPATH=$PYTHONPATH:$WORK/site
part environment 60 bash -c '"$0" scripts/gpu/check.py "$1" | tee "$2"; exit "${PIPESTATUS[0]}"' \
    "$PYTHON" "$DEVICE" "$WORK/environment.json"
if [ -z "$MODEL" ]; then
    MODEL=$WORK/full
    part full-model 90 "$PYTHON" benchmarks/full_size.py --make "$MODEL"
fi
full_size fp16 60 --dtype float16
full_size bf16 60 --dtype bfloat16
full_size 8GB 60 --max-memory 8GB
# RAFT needs torchvision and a download. If both are available, add flow=raft to TRAIN.
part train-step 100 "$PYTHON" scripts/train_pace.py --steps "$TRAIN_STEPS" --unsaved \
    --out "$WORK/full_size-train-step.json" -- configs/train.yaml log_dir="$WORK/full-train" \
    autoencoder="$MODEL" clip="$MODEL" base="$MODEL" 'train_dataset={type: sprites}' \
    deepspeed_config=null regularization_weight=0 flow=lucas_kanade $TRAIN
seconds=$((LIMIT - SECONDS - 90)) # reserve time for scoring and export
[ $seconds -lt $TRAINING ] || seconds=$TRAINING
[ $seconds -gt 30 ] || seconds=30
part training $((seconds + REST)) "$PYTHON" scripts/train_sprites.py --out "$WORK/run" \
    --device "$DEVICE" --minutes "$(awk "BEGIN { print $seconds / 60 }")" --score $SCORE $RECIPE
[ ! -d "$WORK/run/final" ] || pack
part denoiser 60 "$PYTHON" benchmarks/denoiser.py --device "$DEVICE" --dtype float16 --profile \
    --variants demo 'diffusers base' --json "$WORK/denoiser.json" $DENOISER
full_size batch-4 60 --dtype float16 --batch 4 --steps 10
# At this batch size, temporal attention exceeds the CUDA launch limit and must be chunked.
full_size batch-32 60 --dtype float16 --batch 32 --steps 5
full_size offload 60 --dtype float16 --offload model --steps 10
full_size compiled-bf16 150 --dtype bfloat16 --compile
full_size compiled-fp16 150 --dtype float16 --compile
cat "$OUT/report.txt"
