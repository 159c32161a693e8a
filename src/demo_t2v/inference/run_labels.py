"""The values of `compare --run`: the folders of training runs, and their labels."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import quote_value
from demo_t2v.core.run_folder import RunFolder


@dataclass(frozen=True)
class RunArgument:
    """A run as it was typed. `label` is None if it has none."""

    label: str | None
    path: Path


def parse_run(text: str) -> RunArgument:
    """Parse `[LABEL=]FOLDER`, where both parts may contain `=`. Raises ConfigError if invalid."""
    if "=" not in text or _exists(text):
        return RunArgument(None, Path(text))
    splits = [(text[:at], text[at + 1 :]) for at, character in enumerate(text) if character == "="]
    for label, folder in splits:
        if label.strip() and _exists(path := os.path.expanduser(folder)):  # noqa: PTH111 (never raises)
            return RunArgument(" ".join(label.split()), Path(path))
    label, folder = splits[0]
    if not (label.strip() and folder):
        raise ConfigError(
            f"Expected --run FOLDER or --run LABEL=FOLDER, but got {quote_value(text)}."
        )
    raise ConfigError(
        f"--run {text}: The folder {folder} does not exist. Pass the folder of a training run, "
        "as in --run LABEL=runs/NAME."
    )


def _exists(path: str) -> bool:
    return os.path.exists(path)  # noqa: PTH110 (False for "" and for a name that is too long)


def label_runs(runs: Sequence[RunArgument]) -> list[str]:
    """Return each run's typed label, or else the shortest end of its path that is unique.

    Only typed labels can be equal. Raises ConfigError if they leave a run no label of its own.
    """
    typed = {run.label for run in runs}
    endings = [_list_endings(run.path) for run in runs]
    labels = []
    for index, run in enumerate(runs):
        others = {text for own in (*endings[:index], *endings[index + 1 :]) for text in own}
        unique = (text for text in endings[index] if text not in others and text not in typed)
        # One path can be the end of another.
        whole = [text for text in endings[index][-1:] if text not in typed]
        if (label := run.label or next(unique, None) or next(iter(whole), None)) is None:
            raise ConfigError(f"{run.path} needs a label. Pass it as --run LABEL={run.path}.")
        labels.append(label)
    return labels


def _list_endings(path: Path) -> list[str]:
    """List the last part of a run folder's absolute path, its last two parts, and so on."""
    run = RunFolder.containing(path) or RunFolder.at(path)
    parts = Path(os.path.abspath(run.path)).parts[1:]  # noqa: PTH100 (keeps links)
    return ["/".join(parts[start:]) for start in reversed(range(len(parts)))]
