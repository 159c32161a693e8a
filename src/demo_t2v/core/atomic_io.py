"""Write files and folders atomically and durably, and report paths that cannot be used.

The file system only needs to support creating and renaming files. Network and cluster file systems
often do not support locks, permissions, timestamps, directory syncs or renaming over an existing
file, so this module does not rely on any of these features.
"""

from __future__ import annotations

import errno
import functools
import hashlib
import os
import re
import shutil
import socket
import stat
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.core.messages import format_bytes
from demo_t2v.core.operating_system import (
    describe_invalid_path,
    is_in_use_error,
    open_for_sync,
    retry_while_in_use,
    try_lock,
)

BACKUP_FOLDER: Final = ".changed"
"""The subfolder for replaced files. It is hidden, so that evaluation and training skip it."""
FRAME_PATTERN: Final = "[0-9]*.png"
"""Glob pattern for the frames of a video that is saved as a folder of images."""
TEMPORARY_NAME_OVERHEAD: Final = len("..0123456789ab.partial")
"""Number of characters by which a temporary file name is longer than the final name."""
_DISK_ERRORS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""Error codes that indicate a full or failing disk."""
_EXISTS_ERRORS: Final = (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR)
"""Error codes that indicate that the target of a rename already exists."""
_MAX_NAME_LENGTH: Final = 100
"""Longest file name, in bytes, that is reused as part of a temporary file name. The limit leaves
room for a suffix on encrypted file systems, which allow only 143 bytes per name.
"""


def describe_broken_link(file: Path) -> str:
    """Describe a broken symlink at `file` or any of its parents, or return "" if none exists."""
    for path in (file, *file.parents):
        if os.path.islink(path) and not os.path.exists(path):  # noqa: PTH110, PTH114 (never raise)
            location = "" if path == file else f" at {path}"
            return f"broken symlink{location} (its target {path.readlink()} does not exist)"
    return ""


def describe_os_error(error: OSError, file: Path) -> str:
    """Return a short explanation of why `file` could not be read or written."""
    reason = describe_broken_link(file) or describe_invalid_path(file)
    if not reason and isinstance(error, PermissionError) and os.path.isdir(file):  # noqa: PTH112
        is_opened = error.filename == str(file) and not is_in_use_error(error)
        if is_opened and os.access(file, os.R_OK | os.X_OK):
            reason = "Is a directory"  # which Windows reports as a permission error
    if not reason and is_in_use_error(error):
        reason = "Access is denied. Close any program that has it open, and try again"
    return reason or error.strerror or str(error)


def get_free_space(folder: Path) -> float:
    """Return the free bytes in `folder`, or infinity if its file system reports no sizes."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return float("inf")
    return float("inf") if usage == (0, 0, 0) else usage.free


def check_free_space(
    folder: Path,
    needed: int,
    remedy: str,
    error_type: type[UserError] = UserError,
    subject: str = "The download",
) -> Path:
    """Raise `error_type` unless `needed` bytes fit into `folder`. Return its existing ancestor."""
    while not folder.exists():
        folder = folder.parent
    if needed > (free := get_free_space(folder)):
        raise error_type(
            f"Not enough disk space in {folder}. {subject} needs {format_bytes(needed)}, but "
            f"only {format_bytes(free)} is free. {remedy}"
        ) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return folder


def check_path_valid(path: Path, reserve: int = 0) -> None:
    """Raise UserError if the operating system rejects the name or the length of `path`.

    `reserve` is the number of characters that file names inside the folder `path` will add.
    """
    if problem := describe_invalid_path(path, reserve):
        raise UserError(f"{path}: {problem}.")


def make_folder(folder: Path) -> None:
    """Create a folder and any missing parents. Raises UserError on failure."""
    check_path_valid(folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        link = describe_broken_link(folder)
        reason = f"of a {link}" if link else "a file exists at that path"
        raise UserError(f"{folder}: Cannot create this folder because {reason}.") from None
    except OSError as error:
        raise UserError(f"{folder}: Cannot create this folder ({error.strerror}).") from None


def check_folder_writable(folder: Path) -> None:
    """Raise UserError if files cannot be created in `folder`."""
    check_path_valid(folder, len("/trial") + TEMPORARY_NAME_OVERHEAD)
    try:
        with temporary_path(folder / "trial", make_unique_suffix()) as file:
            file.touch()
    except OSError as error:
        raise UserError(f"{folder}: Cannot write to this folder ({error.strerror}).") from None


def check_writable(file: Path) -> None:
    """Create the parent folder of `file`, and raise UserError if `file` cannot be written."""
    check_path_valid(file, TEMPORARY_NAME_OVERHEAD)
    make_folder(file.parent)
    check_path_accessible(file)
    if file.is_dir():
        raise UserError(f"{file} is a folder. Specify a file path instead.")
    check_folder_writable(file.parent)


def path_exists(path: Path) -> bool:
    """Return whether a path exists, counting broken symlinks as existing."""
    return os.path.lexists(path)


def check_path_accessible(path: Path) -> None:
    """Raise OSError if `path` is too long or in a folder that this user may not open.

    Since Python 3.14, `Path.is_file` and `Path.is_dir` report such a path as missing.
    """
    try:
        with suppress(ValueError):  # a null byte
            path.stat()
    except OSError as error:
        if error.errno in (errno.EACCES, errno.ENAMETOOLONG):
            raise


def check_path_unused(path: Path) -> None:
    """Raise UserError if `path` already exists or cannot be created."""
    check_path_valid(path)
    if path_exists(path):
        raise UserError(f"{path} already exists. Choose a new folder name.")


def make_unique_suffix() -> str:
    """Return a suffix for `temporary_path` that has a tag for this machine and a random part.

    A process ID is not enough, because containers and machines that share a disk can reuse IDs.
    """
    return f".{_get_machine_tag()}{uuid.uuid4().hex[:6]}"


def _get_machine_tag() -> str:
    return hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:6]


def _get_partial_path(path: Path, suffix: str) -> Path:
    name = os.fsencode(path.name)
    short = path.name if len(name) <= _MAX_NAME_LENGTH else hashlib.sha256(name).hexdigest()[:32]
    return path.with_name(f".{short}{suffix}.partial")


@contextmanager
def temporary_path(path: Path, suffix: str = "") -> Iterator[Path]:
    """Yield a temporary path next to `path`.

    Any file at the temporary path is deleted on entry and on exit.

    `suffix` is appended to the temporary name. Processes that may write `path` concurrently must
    use different suffixes. Write failures inside the block are re-raised as an OSError that names
    `path`.
    """
    partial = _get_partial_path(path, suffix)
    _remove(partial)
    try:
        yield partial
    except Exception as error:
        if code := _get_write_errno(error, partial):
            reason = describe_invalid_path(partial) or os.strerror(code)
            winerror = [getattr(error, "winerror", None)] if is_in_use_error(error) else []
            raise OSError(code, reason, str(path), *winerror) from error
        raise
    finally:
        _remove_if_possible(partial)


def _get_write_errno(error: Exception, partial: Path) -> int:
    """Return the errno if `error` is a disk error or a failed write to `partial`, otherwise 0."""
    if isinstance(error, OSError) and error.errno:
        code, filename = error.errno, str(error.filename or "")
    else:  # Rust libraries such as safetensors only report the errno in the message
        match = re.search(r"\(os error (\d+)\)", str(error))
        code, filename = int(match[1]) if match else 0, ""
    return code if partial.name in filename or (not filename and code in _DISK_ERRORS) else 0


def get_idle_seconds(path: Path) -> float:
    """Return the time since a file, or anything in a folder, was last modified."""
    now = time.time()  # a full disk may have no room for the probe
    with suppress(OSError), temporary_path(path.with_name("now"), make_unique_suffix()) as probe:
        probe.touch()
        now = probe.stat().st_mtime  # the file system's clock may differ from the local clock
    return now - max(entry.lstat().st_mtime for entry in (path, *path.rglob("*")))


def remove_stale_temp_files(folder: Path) -> None:
    """Delete temporary files older than one day, which killed processes may have left behind."""
    for partial in folder.glob(".*.partial"):
        is_set_aside = partial.name.endswith(".old.partial")  # may be the only copy
        with suppress(OSError):  # another process may be using it
            if not is_set_aside and get_idle_seconds(partial) > 24 * 3600:
                _remove(partial)


def remove_killed_write(partial: Path) -> None:
    """Delete a temporary path of `atomic_write`. The caller must hold the lock of its writers.

    The lock may not reach other machines, so their files must also have been idle for an hour.
    """
    with suppress(OSError):
        if f".{_get_machine_tag()}" in partial.name or get_idle_seconds(partial) > 3600:
            _remove(partial)


def remove_replaced_files(folder: Path) -> None:
    """Delete the old entries that a killed `move_path` left in `folder`, if they were replaced."""
    for old in folder.glob(".?*.????????????.old.partial"):
        name = old.name[1:].rsplit(".", 3)[0]
        if (folder / name).exists():
            _remove_if_possible(old)


@contextmanager
def _reserve_new_folder(path: Path) -> Iterator[None]:
    """Lock an unused path, so that no other command deletes its temporary folder as a leftover."""
    check_path_unused(path)
    make_folder(path.parent)
    lock = _get_partial_path(path, ".lock")
    with ExitStack() as cleanup, ExitStack() as opened:
        with suppress(OSError):  # the write itself reports an unusable folder
            stream = opened.enter_context(lock.open("ab"))
            if not try_lock(stream.fileno()):
                raise UserError(f"Another command is writing {path}. Choose a new folder name.")
            cleanup.callback(_remove_if_possible, lock)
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
    are restored. Deleting them directly could leave half of a model or video.
    """
    with ExitStack() as delete, ExitStack() as restore:
        for path in paths:
            old = delete.enter_context(temporary_path(path, f"{make_unique_suffix()}.old"))
            retry_while_in_use(functools.partial(path.rename, old))
            restore.callback(_restore, old, path)
        yield
        restore.pop_all()


def _restore(old: Path, path: Path) -> None:
    _remove(path)
    old.rename(path)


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
                _remove_if_possible(path)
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
            file_lock(lambda token: _create_exclusive(lock, token), lock.read_bytes, lock.unlink),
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


@contextmanager
def file_lock(
    make: Callable[[bytes], object],
    read: Callable[[], bytes],
    remove: Callable[[], object],
    patience: float = 10.0,
) -> Iterator[None]:
    """Hold an inter-process lock, implemented as a lock file.

    Native locks are avoided because cluster file systems may lack them or enforce them only within
    one machine.

    Args:
        make: Creates the lock file with the given content, or raises FileExistsError.
        read: Returns the content of the lock file. May raise FileNotFoundError.
        remove: Deletes the lock file. May raise FileNotFoundError.
        patience: Seconds to wait before assuming that the holder was killed and breaking the lock.
    """
    token, owner, since = uuid.uuid4().bytes, b"", time.monotonic()
    while True:
        with suppress(FileExistsError):
            retry_while_in_use(lambda: make(token))
            break
        with suppress(FileNotFoundError):
            if (now := retry_while_in_use(read)) != owner:
                owner, since = now, time.monotonic()
            elif time.monotonic() - since > patience:
                retry_while_in_use(remove)
        time.sleep(0.005)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            retry_while_in_use(remove)


def _create_exclusive(file: Path, content: bytes) -> None:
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
        if error.errno in _DISK_ERRORS:
            raise


def exists_uncached(file: str | Path) -> bool:
    """Return whether a file exists, even if another node has just created its folder."""
    # An NFS client remembers that a folder was missing until it opens the folder's parent again.
    for folder in reversed(Path(file).absolute().parents):
        with suppress(OSError):
            os.scandir(folder).close()
    return os.path.exists(file)  # noqa: PTH110 (never raises)


def hash_path(path: Path, frames: str = "*.png") -> str:
    """Return the hex SHA-256 of a file or folder.

    For a folder, the hash covers the files that match the glob pattern `frames`, sorted by name.
    """
    combined = hashlib.sha256()
    for file in sort_paths(path.glob(frames)) if path.is_dir() else [path]:
        with file.open("rb") as stream:
            while chunk := stream.read(1 << 20):
                combined.update(chunk)
    return combined.hexdigest()


def _remove_if_possible(path: Path) -> None:
    with suppress(OSError):  # network shares may refuse to delete open files
        _remove(path)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
