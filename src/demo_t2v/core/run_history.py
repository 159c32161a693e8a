"""The contents of a run's `config_history.json`, and its only reader and writer."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from pydantic import TypeAdapter

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import RunFolder


@dataclass(frozen=True)
class TrainedSettings:
    """The settings that a run used after `step` completed steps."""

    step: int = field(compare=False)
    values: dict[str, Any]
    """The values that affect the weights, by dotted key."""
    fingerprints: dict[str, str]
    """A fingerprint of the files at each data path. Empty if unknown."""
    datasets: dict[str, list[str]] = field(default_factory=dict)
    """Hashes of each dataset's captions and videos, by dotted key. They take precedence over
    `fingerprints`, which also change with files that training does not read."""


_HISTORY: Final = TypeAdapter(list[TrainedSettings])


def read_stored_history(
    run: RunFolder, upgrade: Callable[[dict[str, Any]], dict[str, Any]] = dict
) -> list[TrainedSettings]:
    """Return a run's history, oldest first. `upgrade` converts the values of earlier releases.

    The result is [] if the run has no history. Raises ConfigError if the file is corrupt.
    """
    try:
        history = _HISTORY.validate_python(json.loads(run.history.read_bytes()))
        return [replace(entry, values=upgrade(entry.values)) for entry in history]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except ValueError:
        raise ConfigError(
            f"{run.history} is corrupt, so the run's settings cannot be checked. Restore the file, "
            "or move it away to resume without this check."
        ) from None


def write_history(run: RunFolder, history: list[TrainedSettings]) -> None:
    """Replace a run's history. Raises OSError if that fails."""
    with atomic_write(run.history) as partial:
        partial.write_text(json.dumps(_HISTORY.dump_python(history), indent=2), encoding="utf-8")
