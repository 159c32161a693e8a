"""Delete the checkpoints that no setting protects.

After each save, a run keeps these checkpoints:

- The latest `keep_last`. Before a save that may not fit on the disk, only the latest one stays.
- The first one at or after each multiple of `keep_every`, even if the disk is full.
- Those that an earlier command kept with one of these settings, unless the current command sets
  that key itself. The `keeps` field of `state.json` passes the rules on to later checkpoints.
- The latest intact one, links, and folders that the user has reduced to their LoRA file.

The LoRA file of a deleted checkpoint stays until the next save, because another process may be
about to load it. A marker file distinguishes such a folder from one that the user has reduced.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import dropwhile, pairwise
from pathlib import Path
from typing import Final, Literal, NamedTuple

from pydantic import PositiveInt, TypeAdapter

from demo_t2v.core.atomic_io import get_free_space
from demo_t2v.core.run_folder import (
    CHECKPOINT_CONTENTS,
    CHECKPOINT_NAME_PATTERN,
    STATE_FILE,
    list_step_folders,
    parse_step,
)
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.config import TrainConfig

_PRUNED_MARKER: Final = ".pruned"
_SIZE_MARGIN: Final = 1.1
"""The free space that a save should find, as a multiple of the latest checkpoint's size."""
_log = logging.getLogger(__name__)


class KeepRule(NamedTuple):
    """A `keep_last` or `keep_every` setting, which `state.json` stores as a pair of numbers."""

    value: PositiveInt
    last_step: PositiveInt
    """The last step whose checkpoint the setting applies to."""


KeepRules = dict[Literal["keep_last", "keep_every"], KeepRule]


class CheckpointPruner:
    """Prunes a run's `checkpoints` folder. In each method, `step` is the run's current step."""

    def __init__(self, folder: Path, config: TrainConfig, check: Callable[[Path], object]) -> None:
        self.folder = folder
        self.config = config
        self._list_problems = check  # empty for an intact checkpoint
        self._has_reported_rules = False

    def collect_rules(self, step: int) -> KeepRules:
        """Return the rules that a new checkpoint records."""
        return self._get_current_rules(step) | self._earlier_rules

    def prune(self, step: int, is_disk_full: bool = False) -> None:
        """Delete the checkpoints that neither the current nor the earlier rules protect."""
        earlier = self._earlier_rules  # a read error must stop all deletions
        self.delete_pruned_loras()
        unwanted = self._list_unprotected(self._get_current_rules(step), is_disk_full)
        unwanted &= self._list_superseded(step)
        deletable = unwanted & self._list_unprotected(earlier, is_disk_full)
        if deletable != unwanted and not self._has_reported_rules:
            self._has_reported_rules = True
            _log.warning(
                "Earlier checkpoints in %s stay, because a previous command set `%s`. New ones are "
                "pruned as usual. To delete the earlier ones at the next save, pass `%s`.",
                self.folder,
                " ".join(f"{key}={rule.value}" for key, rule in earlier.items()),
                " ".join(f"{key}={getattr(self.config, key) or 'null'}" for key in earlier),
            )
        for folder in sorted(deletable, key=parse_step):
            with suppress(OSError):  # in use, or the disk is full; the next call tries again
                _delete_checkpoint(folder)

    def free_disk_space(self, step: int) -> None:
        """Delete older checkpoints if there is not enough disk space for a new checkpoint."""
        if self._is_nearly_full():
            self.prune(step, is_disk_full=True)
            self.delete_pruned_loras()

    def warn_about_full_disk(self, step: int) -> None:
        """Warn if the next checkpoint will not fit, and `keep_every` prevents pruning."""
        with suppress(OSError):
            if not self._has_room(step):
                self._advise_freeing_space(step)

    def handle_failed_save(self, step: int, error: OSError) -> bool:
        """Prune as usual if a save may have lacked space, and return True if this frees any."""
        codes = (errno.ENOSPC, errno.EDQUOT)
        is_full = any(error.errno == code or os.strerror(code) in str(error) for code in codes)
        if not is_full and error.errno is not None:  # DeepSpeed reports a quota without an errno
            return False
        with self.warn_on_error():
            before = list_step_folders(self.folder)
            self.prune(step)  # `free_disk_space` cannot see a quota
            self.delete_pruned_loras()
            if list_step_folders(self.folder) != before:
                return True
            if is_full or not self._has_room(step):
                self._advise_freeing_space(step)
        return False

    @contextmanager
    def warn_on_error(self) -> Iterator[None]:
        """Turn an OSError into a warning. The file system may be down only until the next save."""
        try:
            yield
        except OSError as error:
            advice = "If this repeats, make that path readable, or checkpoints will fill the disk."
            _log.warning("Older checkpoints were not pruned: %s. %s", error, advice)

    def delete_pruned_loras(self, after: int = 0) -> None:
        """Delete the LoRA files that pruning left behind at the steps after `after`."""
        for folder in filter(_is_pruned_lora, list_step_folders(self.folder)):
            if parse_step(folder) > after:
                shutil.rmtree(folder, ignore_errors=True)

    def _is_nearly_full(self) -> bool:
        latest = list_checkpoints(self.folder)[:1]
        return get_free_space(self.folder) < _SIZE_MARGIN * sum(map(_measure_size, latest))

    def _has_room(self, step: int) -> bool:
        """Return True unless a new checkpoint would not fit even after `free_disk_space`."""
        saved = list_checkpoints(self.folder)
        if not saved:
            return True
        deletable = self._list_unprotected(self.collect_rules(step), is_disk_full=True)
        deletable.update(filter(_is_pruned_lora, list_step_folders(self.folder)))
        freed = sum(_measure_size(folder) for folder in deletable if not is_link(folder))
        return get_free_space(self.folder) + freed >= _measure_size(saved[0])

    def _advise_freeing_space(self, step: int) -> None:
        older = {folder for folder in self._list_superseded(step) if not is_link(folder)}
        rules = self.collect_rules(step)
        is_disk_full = self._is_nearly_full()  # unlike a quota, this overrides `keep_last`
        keys = [k for k in rules if older - self._list_unprotected({k: rules[k]}, is_disk_full)]
        if keys:
            _log.warning(
                "The disk or quota has no room for another checkpoint in %s, and `%s` protects "
                "older checkpoints. Free other disk space first. If you cannot, resume with `%s`, "
                "which deletes older checkpoints and their LoRAs.%s",
                self.folder,
                "keep_every" if "keep_every" in keys else "keep_last",
                "keep_every=null" if "keep_every" in keys else "keep_last=1",
                " Also pass `keep_last=1` to keep only the latest one." if len(keys) > 1 else "",
            )

    def _list_superseded(self, step: int) -> set[Path]:
        """List the checkpoints before the latest intact one. One at `step` was just saved."""
        saved = list_checkpoints(self.folder)
        rest = [*dropwhile(lambda f: parse_step(f) != step and self._list_problems(f), saved)]
        return {*rest[1:]}

    def _list_unprotected(self, rules: KeepRules, is_disk_full: bool) -> set[Path]:
        saved = {parse_step(folder): folder for folder in list_checkpoints(self.folder)}
        loras = {*map(parse_step, list_step_folders(self.folder))} - saved.keys()
        kept = select_kept_steps(saved, loras, rules, is_disk_full)
        return {folder for step, folder in saved.items() if step not in kept}

    def _get_current_rules(self, step: int) -> KeepRules:
        rules: KeepRules = {"keep_last": KeepRule(self.config.keep_last, step)}
        if self.config.keep_every:
            rules["keep_every"] = KeepRule(self.config.keep_every, step)
        return rules

    @cached_property
    def _earlier_rules(self) -> KeepRules:
        """The recorded rules that keep more than a default that this config leaves unset."""
        earlier: KeepRules = {}
        for key, rule in _read_latest_rules(self.folder).items():
            # `prepare_recorded_config` removes a record's defaults from `model_fields_set`.
            if key in self.config.model_fields_set:
                continue
            default = getattr(self.config, key)
            if default is None or rule.value > default:
                earlier[key] = rule
        return earlier


def select_kept_steps(
    steps: Collection[int], loras: Collection[int], rules: KeepRules, is_disk_full: bool = False
) -> set[int]:
    """Return the `steps` to keep. `loras` are the steps of which the user has kept only a LoRA."""
    kept = set(sorted(steps)[-1:])
    for key, (value, last_step) in rules.items():
        covered = sorted(step for step in steps if step <= last_step)
        if key == "keep_every":
            neighbors = pairwise(sorted([0, *covered, *loras]))
            kept.update(step for before, step in neighbors if step // value > before // value)
        elif not is_disk_full:
            kept.update(covered[-value:])
    return kept.intersection(steps)


def list_checkpoints(folder: Path) -> list[Path]:
    """List the checkpoints in `folder`, latest first, including corrupt ones."""
    return [path for path in list_step_folders(folder) if not contains_only_lora(path)]


def contains_only_lora(folder: Path) -> bool:
    """Return True if only a checkpoint's LoRA file is left, apart from the user's own files."""
    has_state = any(any(folder.glob(pattern)) for pattern in CHECKPOINT_CONTENTS)
    return not has_state and any(folder.glob(WEIGHT_NAME))


def is_link(folder: Path) -> bool:
    """Return True for a symlink or a Windows junction."""
    return folder.resolve() != folder.parent.resolve() / folder.name


def _is_pruned_lora(folder: Path) -> bool:
    return contains_only_lora(folder) and (folder / _PRUNED_MARKER).exists()


def _measure_size(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def _read_latest_rules(folder: Path) -> KeepRules:
    """Return the latest rules, skipping missing and corrupt records. Read errors raise OSError."""
    paths = folder.iterdir()  # `list_checkpoints` would report an unreadable folder as empty
    checkpoints = [path for path in paths if CHECKPOINT_NAME_PATTERN.fullmatch(path.name)]
    for checkpoint in sorted(checkpoints, key=parse_step, reverse=True):
        with suppress(FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
            state = json.loads((checkpoint / STATE_FILE).read_text(encoding="utf-8"))
            return TypeAdapter(KeepRules).validate_python(state["keeps"])
    return {}


def _delete_checkpoint(folder: Path) -> None:
    """Delete a checkpoint except for its LoRA file. A link is left alone."""
    if is_link(folder):
        return
    partial = folder.with_name(f".{folder.name}.partial")
    if (folder / WEIGHT_NAME).exists():
        partial.mkdir(exist_ok=True)
        (folder / _PRUNED_MARKER).touch()
        for path in [p for p in folder.iterdir() if p.name not in (WEIGHT_NAME, _PRUNED_MARKER)]:
            path.rename(partial / path.name)
    else:
        folder.rename(partial)
    shutil.rmtree(partial)
