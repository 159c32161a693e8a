"""Refuse a run whose checkpoints do not fit, and name the earlier work that fills its disk."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ConfigError, add_user_note, is_out_of_space
from demo_t2v.core.free_space import check_free_space, get_free_space
from demo_t2v.core.messages import format_bytes
from demo_t2v.core.run_folder import EMA_WEIGHTS, RunFolder
from demo_t2v.training.checkpoint_validation import list_problems
from demo_t2v.training.checkpointing import CheckpointManager, check_weight_shapes
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.pruning import measure_size


def check_checkpoints_fit(
    checkpoints: CheckpointManager, source: Path | None, engine: Engine
) -> None:
    """Raise ConfigError on all ranks if the run's checkpoints certainly do not fit (collective).

    Their size is known if the run resumes from `source`, or has trained the same weights before.
    """
    problem = ""
    if engine.main:
        try:
            _check_free_space(checkpoints, source, engine)
        except ConfigError as error:
            problem = str(error)
        except OSError:  # the file system is down, so the sizes are unknown
            problem = ""
    if problem := engine.gather_messages(problem)[0]:
        raise ConfigError(problem) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _check_free_space(checkpoints: CheckpointManager, source: Path | None, engine: Engine) -> None:
    config, run, pruner = checkpoints.config, checkpoints.run, checkpoints.pruner
    step = CheckpointState.read(source).progress.step if source else 0
    example = _find_example(run, source, engine)
    if example is None or step >= config.num_steps:
        return
    size, remedy = measure_size(example), "Free some space, and run the command again."
    interval = config.save_ckp_interval
    is_continued = checkpoints.continues_run(source)
    if is_continued:
        needed, subject = size, "The next checkpoint"
        remedy = f"{remedy} {pruner.suggest_pruning(step)}".strip()
    elif (config.num_steps - 1) // interval > step // interval:
        # A checkpoint is deleted only after the next one is complete.
        needed, subject = 2 * size, "Saving two checkpoints"
    else:
        needed, subject = size, "A checkpoint"
    needed -= pruner.measure_deletable(step if is_continued else 0)
    if needed > 0:
        check_free_space(run.checkpoints, needed, remedy, ConfigError, subject)


def _find_example(run: RunFolder, source: Path | None, engine: Engine) -> Path | None:
    """Return a checkpoint that is no larger than those of this run, or None if none is known."""
    candidates = [source] if source else []
    for attempt in (run, *map(RunFolder, run.list_backups())):
        candidates += attempt.list_checkpoints()[:1]
    for folder in candidates:
        with suppress(ValueError):  # another architecture, or a newer format
            if not list_problems(folder) and _has_same_state(folder, engine):
                check_weight_shapes(folder, engine.task.model, allow_frozen=False)
                return folder
    return None


def _has_same_state(checkpoint: Path, engine: Engine) -> bool:
    """Return True if the run also saves the optimizer state and the EMA of `checkpoint`."""
    state, config = CheckpointState.read(checkpoint), engine.config
    if EMA_WEIGHTS in state.files and config.ema_decay is None:
        return False
    return (state.kind, state.optimizer) == (engine.kind, config.optimizer)


@contextmanager
def name_backups_if_disk_is_full(folders: Sequence[Path]) -> Iterator[None]:
    """Add the `previous` folders of these runs, and their size, to an error about disk space."""
    try:
        yield
    except Exception as error:
        with suppress(OSError):
            is_full = is_out_of_space(error) or not all(map(get_free_space, folders))
            backups = [backup for folder in folders for backup in RunFolder(folder).list_backups()]
            if is_full and backups:
                kept = ", ".join(f"{path} ({format_bytes(_measure(path))})" for path in backups)
                note = f"Earlier work is kept in {kept}. Move or delete what you do not need."
                add_user_note(error, note)
        raise


def _measure(folder: Path) -> int:
    """Return the size of a backup, with checkpoints that stayed on another disk."""
    checkpoints = RunFolder(folder).checkpoints
    return measure_size(folder) + (measure_size(checkpoints) if checkpoints.is_symlink() else 0)
