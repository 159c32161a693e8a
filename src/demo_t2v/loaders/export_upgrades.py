"""Infer the step of an export that does not record it, such as a full model from before 0.32.

File times are no evidence, because copying a run gives its files new times in any order.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.run_exports import list_export_steps
from demo_t2v.core.run_folder import EMA_WEIGHTS, RAW_WEIGHTS, RunFolder, parse_step
from demo_t2v.core.weight_files import read_tensor_starts


def infer_export_step(run: RunFolder, exported: Path) -> int | None:
    """Return the training step of `exported`, a file in `final/`, or None if it is unknown."""
    if steps := list_export_steps(run):
        # An extended run may have been killed between its last checkpoint and the export.
        is_missed = len(steps) > 1 and has_other_weights(exported, run.get_checkpoint(steps[-1]))
        return steps[-2] if is_missed else steps[-1]
    for folder in run.list_step_folders():  # without records, the latest readable state decides
        with suppress(OSError, ValueError):
            is_last = CheckpointState.read(folder).finished
            is_exported = is_last and not has_other_weights(exported, folder)
            return parse_step(folder) if is_exported else None
    return None


def has_other_weights(exported: Path, checkpoint: Path) -> bool:
    """Return True if a LoRA or a model's UNet differs from all weights of a checkpoint.

    `exported` is a LoRA file or a model's index. The result is False if nothing can be compared.
    """
    is_lora = exported.suffix == ".safetensors"
    files = [exported] if is_lora else exported.parent.glob("unet/*.safetensors")
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        ours = {key: start for file in files for key, start in _read_starts(file).items()}
        saved = (checkpoint / name for name in (EMA_WEIGHTS, RAW_WEIGHTS))
        differences = [
            any(ours[key] != theirs[key] for key in ours.keys() & theirs.keys())
            for theirs in map(_read_starts, filter(Path.exists, saved))
        ]
        return bool(differences) and all(differences)
    return False


def _read_starts(file: Path) -> dict[tuple[str, str], bytes]:
    """Read the start of each tensor, under a name that exports and checkpoints have in common."""
    return {
        (name.removeprefix("unet.").replace(".default.", "."), dtype): start
        for (name, dtype), start in read_tensor_starts(file).items()
    }
