#!/usr/bin/env bash
# Download the wheels that an offline GPU machine may lack, for Python 3.12 and the versions in
# constraints.txt. PyTorch, transformers, accelerate, huggingface_hub and tensorboard must already
# be installed there. scripts/gpu/run.sh installs the wheels. Together with the checkout, they must
# stay below 64 MiB.
#   bash scripts/gpu/wheels.sh [FOLDER]     # default: .whl, which git ignores
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
folder=${1:-.whl}
names='annotated-types|diffusers|einops|ftfy|importlib_metadata|peft|pydantic|pydantic_core'
names+='|typing-inspection|typing_extensions|wcwidth'
mapfile -t packages < <(grep -iE "^($names)==" constraints.txt)
mkdir -p "$folder"
rm -f "$folder"/*.whl
platforms=(manylinux_2_28_x86_64 manylinux_2_17_x86_64 manylinux2014_x86_64 manylinux1_x86_64)
"${PYTHON:-python3}" -m pip download --quiet --disable-pip-version-check --no-deps \
    --only-binary=:all: --python-version 3.12 --implementation cp "${platforms[@]/#/--platform=}" \
    --dest "$folder" "${packages[@]}"
tree=$(git ls-files --cached --others --exclude-standard -z | du -bc --files0-from=- | tail -1 | cut -f1)
wheels=$(du -bc "$folder"/*.whl | tail -1 | cut -f1)
echo "$folder: $((wheels >> 20)) MiB of wheels, plus a checkout of $((tree >> 20)) MiB"
[ $((tree + wheels)) -lt $((64 << 20)) ] || { echo "The wheels and the checkout exceed 64 MiB." >&2; exit 1; }
