"""The names of the files and folders that a training run writes.

RUN/
final/                      the exported model or LoRA
checkpoints/00000400/
weights.safetensors     trainable weights by parameter name
optimizer.safetensors   optimizer state as <parameter>.<key> (DeepSpeed: `deepspeed/`)
average.safetensors     EMA weights
pytorch_lora_weights.safetensors    the LoRA in export format, if one is being trained
data-0.json             position of rank 0 in its data stream, for streamed datasets
state.json              step, sample position, metric sums that are not yet logged, the
models that the run started from, and the settings that protect checkpoints
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

FINAL_FOLDER: Final = "final"
MODEL_INDEX: Final = "model_index.json"
CHECKPOINTS_FOLDER: Final = "checkpoints"
CHECKPOINT_NAME_PATTERN: Final = re.compile(r"\d{8,}")
STATE_FILE: Final = "state.json"
RAW_WEIGHTS: Final = "weights.safetensors"
EMA_WEIGHTS: Final = "average.safetensors"
OPTIMIZER_STATE: Final = "optimizer.safetensors"
DEEPSPEED_STATE: Final = "deepspeed"
CHECKPOINT_CONTENTS: Final = (
    *(STATE_FILE, RAW_WEIGHTS, EMA_WEIGHTS, OPTIMIZER_STATE, DEEPSPEED_STATE),
    "data-[0-9]*.json",
)
"""Glob patterns for the training state in a checkpoint, which excludes its LoRA file."""


def format_step(step: int) -> str:
    """Return the name of a step's checkpoint folder."""
    return f"{step:08d}"


def parse_step(checkpoint: Path) -> int:
    """Return the step of a checkpoint folder."""
    return int(checkpoint.name)


def get_data_state_name(rank: int) -> str:
    """Return the name of the file that stores a rank's position in its data stream."""
    return f"data-{rank}.json"


def list_step_folders(checkpoints: Path) -> list[Path]:
    """List the folders that are named after a step, latest first. They may be incomplete."""
    found = (path for path in checkpoints.glob("*") if CHECKPOINT_NAME_PATTERN.fullmatch(path.name))
    return sorted(found, key=parse_step, reverse=True)


def is_in_checkpoints_folder(path: Path) -> bool:
    """Return True if `path` is where a checkpoint would be, even if it has been deleted."""
    return path.parent.name == CHECKPOINTS_FOLDER


def is_checkpoint(path: Path) -> bool:
    """Return True if `path` is a checkpoint folder or one of its weight files."""
    if path.name in (RAW_WEIGHTS, EMA_WEIGHTS):
        return (path.parent / STATE_FILE).is_file()
    return (path / STATE_FILE).is_file() or (path / RAW_WEIGHTS).is_file()


def get_run_folder(path: Path) -> Path | None:
    """Return the run folder if `path` is where its final model or one of its checkpoints would be.

    `path` may also name a weight file in such a folder, and does not have to exist.
    """
    folder = path.parent if path.suffix == ".safetensors" else path
    if is_in_checkpoints_folder(folder):
        return folder.parents[1]
    return folder.parent if folder.name == FINAL_FOLDER else None
