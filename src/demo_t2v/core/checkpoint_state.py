"""The contents of a checkpoint's `state.json`, and its only reader and writer."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from demo_t2v.core.checkpoint_upgrades import CHECKPOINT_FORMAT, upgrade_state
from demo_t2v.core.run_folder import STATE_FILE


@dataclass
class TrainState:
    """Progress counters of a run. The field names are stored as keys in `state.json`."""

    step: int = 0
    """Number of completed steps, including skipped ones."""
    position: int = 0
    """Number of samples consumed."""
    bad: int = 0
    """Number of consecutive steps, up to the current one, with a non-finite loss or gradient."""
    taken: int = 0
    """Optimizer steps applied since the last log record."""
    skipped: int = 0
    """Steps skipped since the last log record."""
    all_skipped: int = 0
    """Total number of steps skipped because of a non-finite loss or gradient. Steps that were
    skipped only to lower the fp16 loss scale are not counted."""
    idle: int = 0
    """Total number of steps that changed no weight, because they were skipped or had a learning
    rate of 0."""
    sums: dict[str, float] = field(default_factory=dict)
    """Sum of each metric over the optimizer steps applied since the last log record."""


@dataclass(frozen=True)
class SourceModel:
    """A pretrained model that a training run depends on. The fields are stored in `state.json`."""

    name: str
    """The model as named in the training config, such as a built-in name or an official `.pth`
    file.
    """
    folder: str
    """The absolute path that the name was resolved to."""
    components: Sequence[str]
    """The components whose weights the run uses."""
    fingerprint: str


@dataclass(frozen=True)
class CheckpointState:
    """Describes a checkpoint. A field is None if the checkpoint does not record it."""

    progress: TrainState
    files: Sequence[str]
    """The files that are needed to resume."""
    kind: str
    """The engine that saved the optimizer state."""
    processes: int
    optimizer: str
    averaged_steps: int
    scaler: dict[str, Any]
    precision: str | None
    finished: bool
    """Whether this was the last step of the run."""
    sources: Mapping[str, SourceModel] | None
    """The pretrained models that the run started from, by config key."""
    model: Mapping[str, Any] | None
    """The description from which `checkpoint_pipeline` builds a complete pipeline."""
    kept_by: Mapping[str, int] = field(default_factory=dict)
    """The `keep_last` and `keep_every` of a run that has no `settings.json`."""

    @classmethod
    def read(cls, checkpoint: Path) -> CheckpointState:
        """Read the state of a checkpoint folder of any release.

        Raises:
            NewerFormatError: If a newer release wrote the checkpoint.
            OSError: If the file cannot be read.
            ValueError: If the file is corrupt.
        """
        stored = json.loads((checkpoint / STATE_FILE).read_text(encoding="utf-8"))
        try:
            return _SCHEMA.validate_python(upgrade_state(checkpoint, stored))
        except (AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"{checkpoint / STATE_FILE} is corrupt.") from error

    def write(self, checkpoint: Path) -> None:
        """Write the state into a checkpoint folder."""
        content = {"version": CHECKPOINT_FORMAT, **asdict(self)}
        del content["kept_by"]
        (checkpoint / STATE_FILE).write_text(json.dumps(content), encoding="utf-8")

    def get_source(self, key: str) -> SourceModel | None:
        """Return the pretrained model of a config key, or None if none is recorded."""
        return (self.sources or {}).get(key)


_SCHEMA = TypeAdapter(CheckpointState)
