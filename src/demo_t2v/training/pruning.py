"""Delete the checkpoints that no setting protects.

After each save, a run keeps these checkpoints:

- The latest `keep_last`. If the user has not set this key and a save may not fit on the disk, only
  the latest one stays.
- The first one at or after each multiple of `keep_every`.
- The latest intact one, links, and folders that the user has reduced to their LoRA file.

The LoRA file of a deleted checkpoint stays until the next save, because another process may be
about to load it. A marker file distinguishes such a folder from one that the user has reduced.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from contextlib import suppress
from itertools import dropwhile, pairwise
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import is_out_of_space
from demo_t2v.core.free_space import get_free_space, measure_freed_space
from demo_t2v.core.run_folder import LORA_WEIGHTS, PRUNED_MARKER, RunFolder, is_pruned, parse_step
from demo_t2v.training.checkpoint_validation import list_problems
from demo_t2v.training.config import TrainConfig

_SIZE_MARGIN: Final = 1.1
"""The free space that a save should find, as a multiple of the latest checkpoint's size."""
_log = logging.getLogger(__name__)


class CheckpointPruner:
    """Prunes the checkpoints of a run. In each method, `step` is the run's current step."""

    def __init__(self, config: TrainConfig) -> None:
        self.run = RunFolder(config.log_dir)
        self.config = config
        is_chosen = "keep_last" in config.model_fields_set
        self._keep_last_on_full_disk = config.keep_last if is_chosen else 1

    def prune(self, step: int, is_disk_full: bool = False) -> None:
        """Delete the checkpoints that the settings do not protect."""
        self.delete_pruned_loras()
        keep_last = self._keep_last_on_full_disk if is_disk_full else self.config.keep_last
        unwanted = self._list_unprotected(step, keep_last, self.config.keep_every)
        for folder in sorted(unwanted & self._list_superseded(step), key=parse_step):
            with suppress(OSError):  # in use, or the disk is full; the next call tries again
                _delete_checkpoint(folder)

    def free_disk_space(self, step: int) -> None:
        """Delete older checkpoints if there is not enough disk space for a new checkpoint."""
        if self._is_nearly_full():
            self.prune(step, is_disk_full=True)
            self.delete_pruned_loras()

    def measure_deletable(self, step: int) -> int:
        """Return the bytes that `free_disk_space` can free."""
        keep_last = self._keep_last_on_full_disk
        deletable = self._list_unprotected(step, keep_last, self.config.keep_every)
        deletable &= self._list_superseded(step)
        deletable.update(filter(is_pruned, self.run.list_step_folders()))
        return sum(measure_freed_space(folder) for folder in deletable if not is_link(folder))

    def suggest_pruning(self, step: int) -> str:
        """Name the settings that would delete older checkpoints, or return "" if none would."""
        older = {folder for folder in self._list_superseded(step) if not is_link(folder)}
        is_disk_full = self._is_nearly_full()  # unlike a quota
        keep_last = self._keep_last_on_full_disk if is_disk_full else self.config.keep_last
        rules = {"keep_every=null": (1, self.config.keep_every), "keep_last=1": (keep_last, None)}
        fixes = [fix for fix, rule in rules.items() if older - self._list_unprotected(step, *rule)]
        if not fixes:
            return ""
        return (
            f"If you cannot, resume with `{' '.join(fixes)}`, which deletes older checkpoints and "
            "their LoRAs."
        )

    def handle_failed_save(self, step: int, error: OSError) -> bool:
        """Prune as usual if a save may have lacked space, and return True if this frees any."""
        is_full = is_out_of_space(error)
        if not is_full and error.errno is not None:  # DeepSpeed reports a quota without an errno
            return False
        with suppress(OSError):  # the file system may be down
            before = self.run.list_step_folders()
            self.prune(step)  # `free_disk_space` cannot see a quota
            self.delete_pruned_loras()
            if self.run.list_step_folders() != before:
                return True
            if (is_full or not self._has_room(step)) and (advice := self.suggest_pruning(step)):
                _log.warning(
                    "The disk or quota has no room for another checkpoint in %s, and the run keeps "
                    "older checkpoints. Free other disk space first. %s",
                    *(self.run.checkpoints, advice),
                )
        return False

    def delete_pruned_loras(self, after: int = 0) -> None:
        """Delete the LoRA files that pruning left behind at the steps after `after`."""
        for folder in filter(is_pruned, self.run.list_step_folders()):
            if parse_step(folder) > after:
                shutil.rmtree(folder, ignore_errors=True)

    def _is_nearly_full(self) -> bool:
        needed = sum(map(measure_size, self.run.list_checkpoints()[:1]))
        return get_free_space(self.run.checkpoints) < _SIZE_MARGIN * needed

    def _has_room(self, step: int) -> bool:
        """Return True unless a new checkpoint would not fit even after `free_disk_space`."""
        needed = sum(map(measure_size, self.run.list_checkpoints()[:1]))
        return get_free_space(self.run.checkpoints) + self.measure_deletable(step) >= needed

    def _list_superseded(self, step: int) -> set[Path]:
        """List the checkpoints before the latest intact one. One at `step` was just saved."""
        saved = self._list_checkpoints(step)
        rest = [*dropwhile(lambda f: parse_step(f) != step and list_problems(f), saved)]
        return {*rest[1:]}

    def _list_checkpoints(self, step: int) -> list[Path]:
        """List the checkpoints up to `step`. Later ones are moved aside, which frees no space."""
        return [folder for folder in self.run.list_checkpoints() if parse_step(folder) <= step]

    def _list_unprotected(self, step: int, keep_last: int, keep_every: int | None) -> set[Path]:
        saved = {parse_step(folder): folder for folder in self._list_checkpoints(step)}
        loras = {*map(parse_step, self.run.list_step_folders())} - saved.keys()
        kept = select_kept_steps(saved, loras, keep_last, keep_every)
        return {folder for number, folder in saved.items() if number not in kept}


def select_kept_steps(
    steps: Collection[int], loras: Collection[int], keep_last: int, keep_every: int | None
) -> set[int]:
    """Return the `steps` to keep. `loras` are the steps of which the user has kept only a LoRA."""
    kept = set(sorted(steps)[-keep_last:])
    if keep_every:
        pairs = pairwise(sorted([0, *steps, *loras]))
        kept.update(step for before, step in pairs if step // keep_every > before // keep_every)
    return kept.intersection(steps)


def is_link(folder: Path) -> bool:
    """Return True for a symlink or a Windows junction."""
    return folder.resolve() != folder.parent.resolve() / folder.name


def measure_size(folder: Path) -> int:
    """Return the total size of the files in a folder, in bytes."""
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def _delete_checkpoint(folder: Path) -> None:
    """Delete a checkpoint except for its LoRA file. A link is left alone."""
    if is_link(folder):
        return
    partial = folder.with_name(f".{folder.name}.partial")
    if (folder / LORA_WEIGHTS).exists():
        partial.mkdir(exist_ok=True)
        (folder / PRUNED_MARKER).touch()
        for path in [p for p in folder.iterdir() if p.name not in (LORA_WEIGHTS, PRUNED_MARKER)]:
            path.rename(partial / path.name)
    else:
        folder.rename(partial)
    shutil.rmtree(partial)
