#!/usr/bin/env bash
# Collect the wheels that `make test-gpu` and `make bench-gpu` need on an offline Linux machine, at the
# versions in constraints.txt. That machine's Python must have pip, torch, transformers, accelerate and
# tensorboard, and torchvision for RAFT. If its version differs from this one, set TARGET_PYTHON.
#   TARGET_PYTHON=3.12 bash scripts/gpu/wheels.sh [FOLDER]   # default: .whl, which git ignores
#   make test-gpu PYTHON=python3 WHEELS=.whl                 # on the offline machine
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
folder=${1:-.whl}
names='annotated-types|av|diffusers|einops|ftfy|importlib_metadata|peft|pydantic|pydantic_core'
names+='|typing-inspection|typing_extensions|wcwidth|zipp'
names+='|certifi|charset-normalizer|idna|lazy-importer|requests|sentencepiece|urllib3'
names+='|datasets|dill|multiprocess|pandas|pyarrow|python-dateutil|tzdata|xxhash'
names+='|gguf|hjson|msgpack|ninja|py-cpuinfo'
names+='|execnet|hypothesis|iniconfig|pluggy|pytest|pytest-xdist|sortedcontainers'
mapfile -t packages < <(grep -iE "^($names)==" constraints.txt)
mkdir -p "$folder"
rm -f "$folder"/*.whl
platforms=(manylinux_2_28_x86_64 manylinux_2_17_x86_64 manylinux2014_x86_64 manylinux1_x86_64)
PYTHON=${PYTHON:-$(command -v "$PWD/.venv/bin/python" || echo python3)}
"$PYTHON" -m pip download --quiet --disable-pip-version-check --no-deps \
    --only-binary=:all: ${TARGET_PYTHON:+--python-version "$TARGET_PYTHON"} --implementation cp \
    "${platforms[@]/#/--platform=}" --dest "$folder" "${packages[@]}"
# Hatchling installs this project, and DeepSpeed publishes no wheel. Both are pure Python.
"$PYTHON" -m pip wheel --quiet --disable-pip-version-check --wheel-dir "$folder" hatchling
"$PYTHON" -m pip wheel --quiet --disable-pip-version-check --wheel-dir "$folder" --no-deps \
    --constraint constraints.txt deepspeed
du -sh "$folder"
