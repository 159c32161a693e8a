#!/usr/bin/env bash
# Download the wheels that an offline GPU machine may lack, at the versions in constraints.txt.
# PyTorch, transformers, accelerate, huggingface_hub and tensorboard must already be installed there.
# scripts/gpu/run.sh installs the wheels. If that machine has another Python version than this one,
# set TARGET_PYTHON, for example to 3.12.
#   bash scripts/gpu/wheels.sh [FOLDER]     # default: .whl, which git ignores
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
folder=${1:-.whl}
names='annotated-types|av|diffusers|einops|ftfy|importlib_metadata|peft|pydantic|pydantic_core'
names+='|typing-inspection|typing_extensions|wcwidth|zipp'
names+='|certifi|charset-normalizer|idna|lazy-importer|requests|urllib3'
mapfile -t packages < <(grep -iE "^($names)==" constraints.txt)
mkdir -p "$folder"
rm -f "$folder"/*.whl
platforms=(manylinux_2_28_x86_64 manylinux_2_17_x86_64 manylinux2014_x86_64 manylinux1_x86_64)
PYTHON=${PYTHON:-$(command -v "$PWD/.venv/bin/python" || echo python3)}
"$PYTHON" -m pip download --quiet --disable-pip-version-check --no-deps \
    --only-binary=:all: ${TARGET_PYTHON:+--python-version "$TARGET_PYTHON"} --implementation cp \
    "${platforms[@]/#/--platform=}" --dest "$folder" "${packages[@]}"
du -sh "$folder"
