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
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX, RunFolder, parse_step
from demo_t2v.core.weight_files import check_weight_file
from demo_t2v.loaders.training_runs import Checkpoint, has_source_weights, is_export_outdated
from demo_t2v.weights.resolve import resolve

MAX_CHECKPOINTS: Final = 4


@dataclass(frozen=True)
class RunSnapshots:
    """The selected outputs of a run."""

    snapshots: Mapping[str, Path]
    """The folders of the checkpoints and the final weights, by label and in training order."""
    is_lora: bool
    source: SourceModel | None
    """The model that the run started from, if it is recorded."""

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
    folders = [folder for folder in folders if _is_usable(folder, is_lora)]
    if not (folders or has_final):
        raise ModelError(
            f"{path} holds no checkpoint of a video model or LoRA. Pass the folder of a training "
            "run, such as runs/NAME, after it has saved a checkpoint."
        )
    state, final = None, "final"
    with suppress(OSError, ValueError, IndexError):
        state = CheckpointState.read(folders[0])
    steps = sorted(map(parse_step, folders))
    end = max(steps, default=0)
    if has_final and state and state.finished and not is_export_outdated(run, exported):
        final = f"final (step {steps.pop()})"  # the last checkpoint has the same weights
    intervals = MAX_CHECKPOINTS if end in steps else MAX_CHECKPOINTS + 1
    snapshots = {f"step {n}": run.get_checkpoint(n) for n in _select_steps(steps, end / intervals)}
    if has_final:
        snapshots[final] = run.final
    return RunSnapshots(snapshots, is_lora, state.get_source("base") if state else None)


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


def _select_steps(steps: Sequence[int], interval: float) -> list[int]:
    """Select the steps nearest to the first `MAX_CHECKPOINTS` multiples of `interval`."""
    chosen: list[int] = []
    for number in range(min(MAX_CHECKPOINTS, len(steps))):
        target = (MAX_CHECKPOINTS - number) * interval
        chosen.append(min((abs(step - target), step) for step in steps if step not in chosen)[1])
    return sorted(chosen)
