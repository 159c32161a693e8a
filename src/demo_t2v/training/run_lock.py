"""Prevent concurrent training runs in the same folder."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from demo_t2v.core.folder_lock import lock_folder
from demo_t2v.core.path_checks import check_path_valid

_LONGEST_NAME: Final = 100
"""Length of the longest path inside a run folder: a temporary LoRA file in a checkpoint."""


def lock_run(log_dir: Path) -> AbstractContextManager[None]:
    """Create and lock `log_dir`, raising ConfigError if another run holds the lock."""
    check_path_valid(log_dir, _LONGEST_NAME)
    return lock_folder(
        log_dir,
        f"Another training run is using {log_dir}. Wait for it to finish or use a different "
        "`log_dir`.",
    )
