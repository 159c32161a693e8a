"""The layout of a training run's folder, and the moves that keep its earlier work.

The folder contains:

    final/                      the exported model or LoRA
        export.json             the model's training step (a LoRA has it in its metadata)
    final-previous-N/           a model that `final/` held before the run was extended
    previous-N/                 the run as it was before it started over or was rewound
    metrics.jsonl               the log records
    samples/                    the previews
    settings.json               the overrides and defaults that the run remembers
    effective_config.yaml       the latest config
    config_history.json         the settings and data that trained each step
    checkpoints/
        00000400/
            weights.safetensors     trainable weights by parameter name
            optimizer.safetensors   optimizer state as <parameter>.<key> (DeepSpeed: `deepspeed/`)
            average.safetensors     EMA weights
            pytorch_lora_weights.safetensors    the LoRA in export format, if one is being trained
            data-0.json             position of rank 0 in its data stream, for streamed datasets
            state.json              see `CheckpointState`
"""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

from demo_t2v.core.atomic_io import sync_to_disk
from demo_t2v.core.operating_system import retry_while_in_use
from demo_t2v.core.path_checks import path_exists
from demo_t2v.core.temporary_files import temporary_path

FINAL_FOLDER: Final = "final"
EXPORT_RECORD: Final = "export.json"
MODEL_INDEX: Final = "model_index.json"
METRICS_FILE: Final = "metrics.jsonl"
STATE_FILE: Final = "state.json"
RAW_WEIGHTS: Final = "weights.safetensors"
EMA_WEIGHTS: Final = "average.safetensors"
LORA_WEIGHTS: Final = "pytorch_lora_weights.safetensors"
OPTIMIZER_STATE: Final = "optimizer.safetensors"
DEEPSPEED_STATE: Final = "deepspeed"
PRUNED_MARKER: Final = ".pruned"
_CHECKPOINTS_FOLDER: Final = "checkpoints"
_STEP_NAME: Final = re.compile(r"\d{8,}")
_TRAINING_STATE: Final = (
    *(STATE_FILE, RAW_WEIGHTS, EMA_WEIGHTS, OPTIMIZER_STATE, DEEPSPEED_STATE),
    "data-[0-9]*.json",
)
"""Glob patterns for the contents of a checkpoint, without its LoRA file."""


@dataclass(frozen=True)
class RunFolder:
    """The folder of a training run, which does not have to exist."""

    path: Path

    @classmethod
    def containing(cls, output: Path) -> RunFolder | None:
        """Return the run whose final model or checkpoint would be at `output`, or None.

        `output` may also name a weight file in such a folder, and does not have to exist.
        """
        folder = output.parent if output.suffix == ".safetensors" else output
        if folder.parent.name == _CHECKPOINTS_FOLDER:
            return cls(folder.parents[1])
        return cls(folder.parent) if folder.name == FINAL_FOLDER else None

    @classmethod
    def at(cls, path: Path) -> RunFolder:
        """Return the run at `path`, which may also be the run's folder of checkpoints."""
        return cls(path.parent if path.name == _CHECKPOINTS_FOLDER else path)

    @property
    def final(self) -> Path:
        return self.path / FINAL_FOLDER

    @property
    def checkpoints(self) -> Path:
        return self.path / _CHECKPOINTS_FOLDER

    @property
    def metrics(self) -> Path:
        return self.path / METRICS_FILE

    @property
    def samples(self) -> Path:
        return self.path / "samples"

    @property
    def settings(self) -> Path:
        return self.path / "settings.json"

    @property
    def effective_config(self) -> Path:
        return self.path / "effective_config.yaml"

    @property
    def history(self) -> Path:
        return self.path / "config_history.json"

    def get_checkpoint(self, step: int) -> Path:
        """Return the path of a step's checkpoint."""
        return self.checkpoints / format_step(step)

    def list_step_folders(self) -> list[Path]:
        """List the folders that are named after a step, latest first. Some hold only a LoRA."""
        found = (path for path in self.checkpoints.glob("*") if _STEP_NAME.fullmatch(path.name))
        return sorted(found, key=parse_step, reverse=True)

    def list_checkpoints(self) -> list[Path]:
        """List the checkpoints, latest first, including corrupt ones."""
        return [path for path in self.list_step_folders() if not contains_only_lora(path)]

    def list_partial_checkpoints(self) -> list[Path]:
        """List the temporary folders of checkpoints that were being saved or deleted."""
        found = self.checkpoints.glob(".*.partial")
        return [path for path in found if _STEP_NAME.fullmatch(path.stem[1:])]

    def list_backups(self) -> list[Path]:
        """List the `previous` folders, which hold earlier attempts and models."""
        patterns = ("previous-[0-9]*", f"{FINAL_FOLDER}-previous-[0-9]*")
        return sorted(folder for pattern in patterns for folder in self.path.glob(pattern))

    def has_model(self) -> bool:
        """Return True if `final/` holds weights."""
        return any(self.final.glob("**/*.safetensors"))

    def has_trained(self) -> bool:
        """Return True if the run has a checkpoint or a model."""
        return bool(self.list_checkpoints()) or self.has_model()

    def get_folder_to_rename(self) -> Path:
        """Return the folder without which the same command starts over."""
        return self.path if self.has_model() else self.checkpoints

    def has_checkpoint(self, folder: Path) -> bool:
        """Return True if `folder` is one of this run's checkpoints, under any path."""
        return folder.resolve() in map(Path.resolve, self.list_step_folders())

    def holds_output(self, path: Path) -> bool:
        """Return True if `path` is in this run's final model or checkpoints."""
        folders = self.final, self.checkpoints
        return any(path.resolve().is_relative_to(folder.resolve()) for folder in folders)

    def set_aside(self, step: int, with_model: bool) -> Path | None:
        """Move the work after `step` into a new folder, which is itself a run folder.

        Everything is renamed, so a kill loses nothing. The latest checkpoint moves last, so the run
        resumes as before until all checkpoints have moved.

        Args:
            step: The step from which the run continues. With 0, the metrics and previews move too.
            with_model: Whether to move `final/`.

        Returns:
            The new folder, or None if there was nothing to keep.
        """
        later = [folder for folder in self.list_step_folders() if parse_step(folder) > step]
        with_model = with_model and self.has_model()
        if not later and not (with_model and step == 0):
            return None
        kept = RunFolder(choose_unused_path(self.path / "previous"))
        kept.path.mkdir()
        for file in (self.settings, self.effective_config, self.history, self.metrics):
            with suppress(OSError):  # missing, or the disk is full
                shutil.copy2(file, kept.path / file.name)
        target = kept.checkpoints
        if later and self.checkpoints.stat().st_dev != kept.path.stat().st_dev:
            target = choose_unused_path(self.checkpoints / "previous")  # stay on their disk
            with suppress(OSError):
                kept.checkpoints.symlink_to(target.absolute(), target_is_directory=True)
        for folder in reversed(later):
            rename_output(folder, target / folder.name)
        outputs = [self.final] if with_model else []
        if step == 0:
            outputs += [self.metrics, self.samples]
        for output in filter(path_exists, outputs):
            rename_output(output, kept.path / output.name)
        return kept.path


def choose_unused_path(stem: Path) -> Path:
    """Return the first unused path of the form `STEM-N`."""
    candidates = (stem.with_name(f"{stem.name}-{number}") for number in count(1))
    return next(path for path in candidates if not path_exists(path))


def choose_backup_folder(model: Path) -> Path:
    """Return the first unused path of the form `MODEL-previous-N`."""
    return choose_unused_path(model.with_name(f"{model.name}-previous"))


def rename_output(source: Path, target: Path) -> None:
    """Rename a file, folder or link. A relative link keeps its destination."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_symlink():
        target.symlink_to(os.path.realpath(source), target_is_directory=source.is_dir())
        source.unlink()
    else:
        if source.parent != target.parent:
            for link in [path for path in source.rglob("*") if path.is_symlink()]:
                _pin_link(link, source)
        retry_while_in_use(lambda: source.replace(target))
    sync_to_disk(target.parent)


def _pin_link(link: Path, folder: Path) -> None:
    """Make a relative link absolute if it leads out of `folder`, which is about to move."""
    destination = Path(os.path.realpath(link))
    if not (link.readlink().is_absolute() or destination.is_relative_to(folder.resolve())):
        with temporary_path(link) as partial:
            partial.symlink_to(destination, target_is_directory=link.is_dir())
            partial.replace(link)


def format_step(step: int) -> str:
    """Return the name of a step's checkpoint folder."""
    return f"{step:08d}"


def parse_step(checkpoint: Path) -> int:
    """Return the step of a checkpoint folder."""
    return int(checkpoint.name)


def get_data_state_name(rank: int) -> str:
    """Return the name of the file that stores a rank's position in its data stream."""
    return f"data-{rank}.json"


def is_checkpoint(path: Path) -> bool:
    """Return True if `path` is a checkpoint folder or one of its weight files."""
    if path.name in (RAW_WEIGHTS, EMA_WEIGHTS):
        return (path.parent / STATE_FILE).is_file()
    return (path / STATE_FILE).is_file() or (path / RAW_WEIGHTS).is_file()


def contains_only_lora(folder: Path) -> bool:
    """Return True if only a checkpoint's LoRA file is left, apart from the user's own files."""
    has_state = any(any(folder.glob(pattern)) for pattern in _TRAINING_STATE)
    return not has_state and any(folder.glob(LORA_WEIGHTS))


def is_pruned(folder: Path) -> bool:
    """Return True if pruning has left only a checkpoint's LoRA, which the next save deletes."""
    return contains_only_lora(folder) and (folder / PRUNED_MARKER).exists()
