"""Select a few models or LoRAs that show the progress of a training run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from demo_t2v.core.checkpoint_state import CheckpointState, SourceModel
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX, RunFolder, is_pruned, parse_step
from demo_t2v.core.weight_files import check_weight_file
from demo_t2v.loaders.training_runs import Checkpoint, find_export_step, has_source_weights
from demo_t2v.weights.resolve import resolve

MAX_CHECKPOINTS: Final = 4
_MIN_GAP: Final = 0.05
"""A checkpoint within this fraction of the run's steps of a later snapshot would look the same."""


@dataclass(frozen=True)
class RunSnapshots:
    """The selected outputs of a run."""

    snapshots: Mapping[str, Path]
    """The folders of the checkpoints and the final weights, by label and in training order."""
    is_lora: bool
    source: SourceModel | None
    """The model that the run started from, if it is recorded."""
    latest_step: int | None
    """The step of the last snapshot, or None if it is unknown."""

    def find_base(self) -> str | None:
        """Return the name of the model that the run started from, or None if it had none.

        Raises ModelError if that model is missing or has changed.
        """
        if self.source is None:
            return None
        for name in (self.source.name, self.source.folder):
            with suppress(UserError):
                if has_source_weights(resolve(name).folder, self.source):
                    return name
        raise ModelError(
            f"The run's base model, {self.source.name}, is missing, incomplete or has changed.",
            remedy="Pass the baseline with --model.",
        )


def read_run_snapshots(path: Path) -> RunSnapshots:
    """Select up to `MAX_CHECKPOINTS` evenly spaced checkpoints, and `final/` if it exists.

    Raises ModelError if `path` is not a run that has saved a model or LoRA.
    """
    run = find_run(path)
    folders = run.list_step_folders()
    is_lora = any((folder / LORA_WEIGHTS).is_file() for folder in (run.final, *folders))
    exported = run.final / (LORA_WEIGHTS if is_lora else MODEL_INDEX)
    has_final = exported.is_file()
    folders = [
        folder for folder in folders if not is_pruned(folder) and _is_usable(folder, is_lora)
    ]
    if not (folders or has_final):
        raise ModelError(
            f"{path} holds no checkpoint of a video model or LoRA. Pass the folder of a training "
            "run, such as runs/NAME, after it has saved a checkpoint."
        )
    state = None
    with suppress(OSError, ValueError, IndexError):
        state = CheckpointState.read(folders[0])
    final_step = find_export_step(run, exported) if has_final else None
    snapshots = {}
    steps = _select_steps([*map(parse_step, folders)], final_step)
    for step in steps:
        if step == final_step:
            snapshots[f"final (step {step})"] = run.final
        else:
            snapshots[f"step {step}"] = run.get_checkpoint(step)
    if has_final and final_step is None:
        snapshots["final"] = run.final
    source = state.get_source("base") if state else None
    return RunSnapshots(snapshots, is_lora, source, None if "final" in snapshots else steps[-1])


def find_run(path: Path) -> RunFolder:
    """Return the run that owns `path`. A from-scratch run stands for its latest stage."""
    run = RunFolder.containing(path) or RunFolder.at(path)
    stages = [RunFolder(run.path / name) for name in ("demo", "base", "stills")]
    return next((each for each in (run, *stages) if each.list_step_folders()), run)


def _is_usable(folder: Path, is_lora: bool) -> bool:
    try:
        if not is_lora:
            return Checkpoint.read(folder).is_complete_model
        if has_file := (folder / LORA_WEIGHTS).is_file():
            check_weight_file(folder / LORA_WEIGHTS, ModelError)
    except ModelError as error:
        warn_once(f"{error.problem} Skipping this checkpoint.")
        return False
    return has_file


def _select_steps(saved: Sequence[int], final_step: int | None) -> list[int]:
    """Select `final_step` and up to `MAX_CHECKPOINTS` evenly spaced other steps, in order."""
    chosen = [] if final_step is None else [final_step]
    end = max([*saved, *chosen], default=0)
    interval = end / (MAX_CHECKPOINTS + 1 if end == final_step else MAX_CHECKPOINTS)
    for multiple in range(MAX_CHECKPOINTS, 0, -1):
        if others := [step for step in saved if step not in chosen]:
            chosen.append(min((abs(step - multiple * interval), step) for step in others)[1])
    distinct: list[int] = []
    for step in sorted(chosen, reverse=True):
        if not distinct or step == final_step or distinct[-1] - step > _MIN_GAP * end:
            distinct.append(step)
    return distinct[::-1]
