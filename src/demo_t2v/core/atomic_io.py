"""Write files and folders atomically and durably.

The file system only needs to support creating and renaming files. Network and cluster file systems
often do not support locks, permissions, timestamps, directory syncs or renaming over an existing
file, so this module does not rely on any of these features.
"""

from __future__ import annotations

import errno
import functools
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.lock_files import file_lock
from demo_t2v.core.operating_system import (
    open_for_sync,
    retry_while_in_use,
    try_lock,
)
from demo_t2v.core.path_checks import check_path_unused, check_path_valid, make_folder, path_exists
from demo_t2v.core.temporary_files import (
    DISK_ERRORS,
    get_partial_path,
    make_unique_suffix,
    remove_if_possible,
    remove_path,
    temporary_path,
)

BACKUP_FOLDER: Final = ".changed"
"""The subfolder for replaced files. It is hidden, so that evaluation and training skip it."""
FRAME_PATTERN: Final = "[0-9]*.png"
"""Glob pattern for the frames of a video that is saved as a folder of images."""
_EXISTS_ERRORS: Final = (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR)
"""Error codes that indicate that the target of a rename already exists."""


@contextmanager
def _reserve_new_folder(path: Path) -> Iterator[None]:
    """Lock an unused path, so that no other command deletes its temporary folder as a leftover."""
    check_path_unused(path)
    make_folder(path.parent)
    lock = get_partial_path(path, ".lock")
    with ExitStack() as cleanup, ExitStack() as opened:
        with suppress(OSError):  # the write itself reports an unusable folder
            stream = opened.enter_context(lock.open("ab"))
            if not try_lock(stream.fileno()):
                raise UserError(f"Another command is writing {path}. Choose a new folder name.")
            cleanup.callback(remove_if_possible, lock)
        yield


@contextmanager
def atomic_write(path: Path, *, new_folder: bool = False, replaced: str = "") -> Iterator[Path]:
    """Yield a temporary path that is synced and renamed to `path` when the block succeeds.

    The block should create a file or a folder at the temporary path. If the block raises an
    exception, that file or folder is deleted. If several processes write `path` concurrently, the
    last one wins.

    Args:
        path: The final location.
        new_folder: If True, create the temporary folder in advance and refuse to replace an
            existing path. Only one process may write in this mode.
        replaced: A glob pattern for the old files to delete when merging folders (see `move_path`).

    Raises:
        OSError: If writing or renaming fails.
        UserError: If `new_folder` is True and `path` exists, is in use or cannot be created.
    """
    check_path_valid(path)
    with (
        _reserve_new_folder(path) if new_folder else nullcontext(),
        temporary_path(path, "" if new_folder else make_unique_suffix()) as partial,
    ):
        if new_folder:
            partial.mkdir()
        yield partial
        sync_tree(partial)
        move_path(partial, path, replaced)


def move_path(partial: Path, path: Path, replaced: str = "") -> None:
    """Move a file or folder to `path`, overwriting the destination if it exists.

    If both paths are folders, they are merged: entries with the same name are replaced, old files
    that match the glob pattern `replaced` are deleted, and everything else is kept.
    """
    if partial.is_dir() and path.is_dir():
        new_entries = [*partial.iterdir()]
        old_entries = {*(path.glob(replaced) if replaced else ())}
        old_entries |= {old for new in new_entries if (old := path / new.name).is_dir()}
        with _set_aside(old_entries):
            for new in new_entries:
                _replace(new, path / new.name)
        sync_to_disk(path)
    else:
        _replace(partial, path)
    sync_to_disk(path.parent)


@contextmanager
def _set_aside(paths: Iterable[Path]) -> Iterator[None]:
    """Rename files and folders to temporary names, and delete them if the block succeeds.

    If a path cannot be renamed, as on Windows when it is in use, or if the block fails, all paths
    are restored. Deleting them directly could leave half of a model or video. A path that cannot be
    restored keeps its temporary name.
    """
    moved = {path: get_partial_path(path, f"{make_unique_suffix()}.old") for path in paths}
    with ExitStack() as restore:
        for path, old in moved.items():
            restore.callback(_restore, old, path)
            retry_while_in_use(functools.partial(path.rename, old))
        yield
        restore.pop_all()
    for old in moved.values():
        remove_if_possible(old)


def _restore(old: Path, path: Path) -> None:
    if path_exists(old):
        remove_path(path)
        retry_while_in_use(lambda: old.rename(path))


def move_if_absent(partial: Path, path: Path) -> bool:
    """Move a file or non-empty folder to `path`, or return False if `path` already exists.

    If several processes move to the same `path` at once, exactly one succeeds on any file system.
    For files, this guarantee comes from first creating the destination in exclusive mode.
    """
    is_folder = partial.is_dir()
    try:
        if is_folder:
            retry_while_in_use(lambda: partial.rename(path))
        else:
            path.touch(exist_ok=False)
    except OSError as error:
        if error.errno in _EXISTS_ERRORS:
            return False
        raise
    if not is_folder:
        try:
            _replace(partial, path)
        except OSError:
            if partial.exists():  # so `path` is still the empty placeholder
                remove_if_possible(path)
            raise
    sync_to_disk(path.parent)
    return True


def move_to_backup(path: Path) -> Path:
    """Move a file or folder to the first numbered backup folder that lacks its name."""
    for number in count(1):
        backup = path.parent / BACKUP_FOLDER / str(number) / path.name
        backup.parent.mkdir(parents=True, exist_ok=True)
        if move_if_absent(path, backup):
            break
    return backup


def _replace(partial: Path, path: Path) -> None:
    """Rename a file to `path`, even if the file system cannot overwrite files by renaming."""
    try:
        retry_while_in_use(lambda: partial.replace(path))
    except OSError:
        if not (partial.is_file() and path.is_file()):
            raise
        with _set_aside([path]):
            partial.rename(path)


def append_line(file: Path, line: bytes) -> None:
    """Append a line to a file. Safe to call from several processes at once.

    If a crash left the last line incomplete, a newline is inserted before the appended text.
    """
    lock = file.with_name(f".{file.name}.lock.partial")
    try:
        with (
            file_lock(lambda token: create_exclusive(lock, token), lock.read_bytes, lock.unlink),
            file.open("a+b", buffering=0) as stream,
        ):
            if stream.seek(0, os.SEEK_END):
                stream.seek(-1, os.SEEK_END)
                line = line if stream.read(1) == b"\n" else b"\n" + line
            if stream.write(line + b"\n") != len(line) + 1:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            _fsync(stream.fileno())
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(file)) from None


def create_exclusive(file: Path, content: bytes) -> None:
    """Create a file, or raise FileExistsError. The file may stay empty if the disk is full."""
    with file.open("xb", buffering=0) as stream, suppress(OSError):
        stream.write(content)


def sync_tree(path: Path) -> None:
    """Apply default permissions to a new file or folder tree and flush it to disk."""
    paths = (*path.rglob("*"), path)
    make_readable(paths)
    for new in paths:
        sync_to_disk(new)


def make_readable(new: Iterable[Path]) -> None:
    """Reset owner-only files to the default (umask) permissions, skipping folders and symlinks.

    This is needed because safetensors writes files that only their owner can read.
    """
    files = [path for path in new if _is_private(path)]
    with suppress(OSError):  # the file system may not support permissions
        if files:
            with temporary_path(files[0], f"{make_unique_suffix()}.mode") as probe:
                probe.touch()
                mode = stat.S_IMODE(probe.stat().st_mode)
            for file in files:
                file.chmod(mode)


def _is_private(path: Path) -> bool:
    mode = path.lstat().st_mode
    return stat.S_ISREG(mode) and not mode & (stat.S_IRWXG | stat.S_IRWXO)


def sync_to_disk(path: Path) -> None:
    """Flush a file or folder to disk. Folders are flushed only if the file system supports it."""
    is_folder = path.is_dir()
    with suppress(OSError) if is_folder else nullcontext():  # fails on Windows and some shares
        descriptor = open_for_sync(path)
        try:
            _fsync(descriptor)
        finally:
            os.close(descriptor)


def _fsync(descriptor: int) -> None:
    """Call fsync, ignoring all errors except those that indicate data loss."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in DISK_ERRORS:
            raise
