"""Keep or warn about a finished model that a run will replace without continuing from it."""

from __future__ import annotations

import filecmp
import glob
import logging
import shutil
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from demo_t2v.core.atomic_io import move_path, path_exists, sync_to_disk, temporary_path
from demo_t2v.core.run_folder import CHECKPOINTS_FOLDER, FINAL_FOLDER, list_step_folders
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.checkpointing import Resume
from demo_t2v.training.config import TrainConfig

_log = logging.getLogger(__name__)


def protect_finished_model(config: TrainConfig, resume: Resume, step: int) -> None:
    """Back up `final/` if the checkpoints are gone, or warn if `resume` discards their progress.

    Call this on rank 0, before the checkpoints after `step` are renamed.
    """
    final = config.log_dir / FINAL_FOLDER
    is_lora = getattr(config, "lora", None) and not getattr(config, "distillation", None)
    if not any(final.glob(WEIGHT_NAME if is_lora else "**/*.safetensors")):
        return
    if step and _continues_latest_checkpoint(config.log_dir, resume):
        return
    notice = f"This run starts at step {step} and will replace the model in {final}"
    advice = "To keep that model, copy the folder before training ends."
    if resume != "auto":
        _log.warning("%s. %s", notice, advice)
        return
    notice += ", because the checkpoints are gone"
    try:
        _log.warning("%s. That model is kept in %s.", notice, _back_up(final))
    except OSError as error:
        _log.warning("%s. The backup failed (%s). %s", notice, error.strerror or error, advice)


def choose_backup_folder(folder: Path) -> Path:
    """Return the first unused path of the form `FOLDER-previous-N`."""
    candidates = (folder.with_name(f"{folder.name}-previous-{number}") for number in count(1))
    return next(path for path in candidates if not path_exists(path))


def _continues_latest_checkpoint(log_dir: Path, resume: Resume) -> bool:
    latest = list_step_folders(log_dir / CHECKPOINTS_FOLDER)[:1]
    return resume == "auto" or Path(resume).resolve() in map(Path.resolve, latest)


def _back_up(final: Path) -> Path:
    """Return a backup of the visible files in `final`, creating one unless it already exists."""
    entries = glob.glob("**", root_dir=final, recursive=True)  # noqa: PTH207 (follows symlinks)
    names = [name for name in entries if (final / name).is_file()]
    for backup in sorted(final.parent.glob(f"{final.name}-previous-*")):
        if _has_same_files(final, backup, names):
            return backup
    backup = choose_backup_folder(final)
    with temporary_path(backup) as partial:
        for name in names:
            _link_or_copy(final / name, partial / name)
        move_path(partial, backup)
    return backup


def _has_same_files(final: Path, backup: Path, names: Sequence[str]) -> bool:
    matching, _, _ = filecmp.cmpfiles(final, backup, names, shallow=False)
    return len(matching) == len(names)


def _link_or_copy(source: Path, target: Path) -> None:
    """Hard-link weights if possible. Other files are copied, because editors write in place."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.suffix == ".safetensors":
        with suppress(OSError, NotImplementedError):
            target.hardlink_to(source.resolve())
            return
    shutil.copyfile(source, target)
    sync_to_disk(target)
