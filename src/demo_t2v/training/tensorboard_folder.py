"""Give each run its own TensorBoard folder, because a run hides earlier curves in its folder.

The run folder records the TensorBoard folder, so a renamed run keeps its curves. The TensorBoard
folder records its run in turn, which reveals a copied run, and a run that has not logged yet. Both
paths are relative, so the folders can be moved.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import Final

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import RunFolder, parse_step
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.deepspeed_json import read_deepspeed_config

RECORD_FILE: Final = "tensorboard.json"
"""In a run folder: the run's folder of curves, relative to the root of the TensorBoard logs."""
OWNER_FILE: Final = ".run.json"
"""In a folder of curves: the relative path of the run folder."""


def get_tensorboard_folder(config: TrainConfig) -> Path:
    """Return the folder that the run has recorded, or else its default folder."""
    root, default = _get_default_location(config)
    return root / (read_recorded_name(config.log_dir) or default)


def read_recorded_name(log_dir: Path) -> str | None:
    """Return a run's TensorBoard folder relative to the root, or None if it is not recorded."""
    return _read_path(log_dir / RECORD_FILE)


def find_other_log_folder(config: TrainConfig) -> Path | None:
    """Return the root folder with which the DeepSpeed JSON replaces `tensorboard`, if any."""
    if config.tensorboard is None:
        return None
    root, _ = _get_default_location(config)
    return None if root.resolve() == config.tensorboard.resolve() else root


def claim_tensorboard_folder(config: TrainConfig, resume: str | Path) -> None:
    """Choose and record the run's folder. Call this on rank 0, before any writer opens."""
    log_dir = config.log_dir
    latest = RunFolder(log_dir).list_step_folders()[:1]
    if resume == "auto" and latest and parse_step(latest[0]) >= config.num_steps:
        return  # repeating a finished command changes nothing
    root, default = _get_default_location(config)
    is_resumed = _continues_run(log_dir, resume)
    name = read_recorded_name(log_dir)
    if name is not None and not (root / name).exists() and (root / default / OWNER_FILE).exists():
        name = default  # the curves may have been renamed together with the run
    if name is not None and not is_resumed and not Path(name).is_relative_to(default):
        name = None  # the run starts over under another name
    if name is None and is_resumed:
        name = default
    if name is None or _belongs_to_another_run(root, name, log_dir):
        name = _find_unused_name(root, default, log_dir)
        if name != default:
            inform(
                f"{root / default} is already in use, so this run's TensorBoard curves go to "
                f"{root / name}."
            )
    with suppress(OSError, UserError):  # the logger and the checkpoints report unusable folders
        _write_path(log_dir / RECORD_FILE, name)
        (root / name).mkdir(parents=True, exist_ok=True)
        _write_path(root / name / OWNER_FILE, _get_relative_path(log_dir, root / name))


def _continues_run(log_dir: Path, resume: str | Path) -> bool:
    if resume == "none":
        return False
    if RunFolder(log_dir).list_step_folders():
        return True
    return resume != "auto" and RunFolder(log_dir).metrics.exists()


def _get_default_location(config: TrainConfig) -> tuple[Path, str]:
    """Return the root of the TensorBoard logs, and the name of the run's default folder in it."""
    assert config.tensorboard is not None
    settings = read_deepspeed_config(config.deepspeed_config) if config.deepspeed_config else {}
    section = settings.get("tensorboard")
    if not (isinstance(section, dict) and section.get("enabled")):
        return config.tensorboard, config.log_dir.name or "."
    root = Path(str(section.get("output_path") or ""))
    return root, str(section.get("job_name", "DeepSpeedJobName") or ".")


def _find_unused_name(root: Path, default: str, log_dir: Path) -> str:
    subfolder = Path(default, log_dir.resolve().name).as_posix()
    names = chain([default, subfolder], (f"{subfolder}-{number}" for number in count(2)))
    return next(name for name in names if not _is_in_use(root, name, log_dir))


def _is_in_use(root: Path, name: str, log_dir: Path) -> bool:
    with suppress(OSError):
        if any((root / name).glob("*tfevents*")):
            return True
    return _belongs_to_another_run(root, name, log_dir)


def _belongs_to_another_run(root: Path, name: str, log_dir: Path) -> bool:
    """Return True if the folder's last user is another run that still exists and records it."""
    path = _read_path(root / name / OWNER_FILE)
    if path is None:
        return False
    owner = root / name / path
    return read_recorded_name(owner) == name and not owner.samefile(log_dir)


def _get_relative_path(path: Path, start: Path) -> str:
    with suppress(ValueError):  # on Windows, they may be on different drives
        return Path(os.path.relpath(path.resolve(), start.resolve())).as_posix()
    return path.resolve().as_posix()


def _read_path(file: Path) -> str | None:
    try:
        path = json.loads(file.read_bytes())["path"]
    except (OSError, ValueError, LookupError, TypeError):
        return None
    return path if isinstance(path, str) else None


def _write_path(file: Path, path: str) -> None:
    if _read_path(file) != path:
        with atomic_write(file) as partial:
            partial.write_text(json.dumps({"path": path}) + "\n", encoding="utf-8")
