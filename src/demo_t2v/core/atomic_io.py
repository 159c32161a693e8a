"""Atomic, durable writes of files and folders, and messages about paths that cannot be used.

A disk must store files and rename them. It need not have locks, modes or times, sync folders, or
rename over an existing file: shares and disks of clusters often do not.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import shutil
import stat
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import UserError

FRAMES: Final = "[0-9]*.png"
"""Pattern of the files of a video that is written as a folder of frames."""
_LOST: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""Errors of a disk that is full or broken."""
_TAKEN: Final = (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR)
"""Errors of a folder that cannot be renamed, as something is there."""
_MAX_NAME_LENGTH: Final = 100
"""Bytes of a name that a temporary name repeats; encrypted disks allow 143 in all."""


def describe_broken_link(file: Path) -> str:
    """Message about the broken symbolic link that `file` is or lies below; "" without one."""
    for path in (file, *file.parents):
        if os.path.islink(path) and not os.path.exists(path):  # noqa: PTH110, PTH114 (never raise)
            location = "" if path == file else f" at {path}"
            return f"broken symlink{location} (its target {path.readlink()} does not exist)"
    return ""


def reason(error: OSError, file: Path) -> str:
    """Message about why a file cannot be read or written."""
    return describe_broken_link(file) or error.strerror or str(error)


def make_folder(folder: Path) -> None:
    """Make a folder and its missing parents. Raises UserError."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        problem = (
            describe_broken_link(folder)
            or "Cannot create this folder because a file exists at that path."
        )
        raise UserError(f"{folder}: {problem}") from None
    except OSError as error:
        raise UserError(f"{folder}: Cannot create this folder ({error.strerror}).") from None


def check_folder(folder: Path) -> None:
    """Raise UserError for a folder in which no file can be made."""
    try:
        with temporary_path(folder / "trial", unique_suffix()) as file:
            file.touch()
    except OSError as error:
        raise UserError(f"{folder}: Cannot write to this folder ({error.strerror}).") from None


def check_writable(file: Path) -> None:
    """Make the parent folder of a file to write, and try to write there. Raises UserError."""
    make_folder(file.parent)
    if file.is_dir():
        raise UserError(f"{file} is a folder. Specify a file path instead.")
    check_folder(file.parent)


def path_exists(path: Path) -> bool:
    """Whether the path exists; a broken link counts."""
    return os.path.lexists(path)


def check_new_folder(path: Path) -> None:
    """Raise UserError for a path that exists."""
    if path_exists(path):
        raise UserError(f"{path} already exists. Choose a new folder name.")


def unique_suffix() -> str:
    """A suffix for `temporary_path` that no other process has.

    Containers and machines that share a disk may have processes of the same number.
    """
    return f".{uuid.uuid4().hex[:12]}"


@contextmanager
def temporary_path(path: Path, suffix: str = "") -> Iterator[Path]:
    """A temporary path in the folder of `path`; it is deleted before and after the block.

    `suffix` becomes part of the name. Processes that may write `path` at once need different ones.
    Where the block cannot write, its error becomes an OSError about `path`.
    """
    name = os.fsencode(path.name)
    short = path.name if len(name) <= _MAX_NAME_LENGTH else hashlib.sha256(name).hexdigest()[:32]
    partial = path.with_name(f".{short}{suffix}.partial")
    _remove(partial)
    try:
        yield partial
    except Exception as error:
        if number := _failed_write(error, partial):
            raise OSError(number, os.strerror(number), str(path)) from error
        raise
    finally:
        with suppress(OSError):  # a share keeps files that are still open
            _remove(partial)


def _failed_write(error: Exception, partial: Path) -> int:
    """The number of a system's error about `partial` or a full disk; 0 for any other error."""
    if isinstance(error, OSError) and error.errno:
        number, about = error.errno, str(error.filename or "")
    else:  # perhaps of safetensors or tokenizers, which are written in Rust
        match = re.search(r"\(os error (\d+)\)", str(error))
        number, about = int(match[1]) if match else 0, ""
    return number if partial.name in about or (not about and number in _LOST) else 0


def remove_abandoned(folder: Path) -> None:
    """Delete temporary paths that have not changed for a day: their process was killed."""
    with temporary_path(folder / "now", unique_suffix()) as new:
        new.touch()
        now = new.stat().st_mtime  # by the disk's clock, which may stand still
        for partial in folder.glob(".*.partial"):
            with suppress(FileNotFoundError):  # another process may do the same
                if now - partial.stat().st_mtime > 24 * 3600:
                    _remove(partial)


@contextmanager
def atomic_write(path: Path, *, new_folder: bool = False, replaced: str = "") -> Iterator[Path]:
    """A temporary path in the folder of `path`, which is synced and renamed to `path` at the end.

    The block makes a file or a folder at the temporary path; an exception deletes it. Several
    processes may write `path` at once; the last one wins. With `new_folder`, the temporary folder
    is made already, only one process may write it, and no existing path is replaced. `replaced` is
    that of `rename`. Raises OSError, and UserError if a new folder exists or has no place.
    """
    if new_folder:
        check_new_folder(path)
        make_folder(path.parent)
    with temporary_path(path, "" if new_folder else unique_suffix()) as partial:
        if new_folder:
            partial.mkdir()
        yield partial
        sync_all(partial)
        rename(partial, path, replaced)


def rename(partial: Path, path: Path, replaced: str = "") -> None:
    """Rename a file or a folder to `path`, in place of what is there. Raises OSError.

    In a folder that is there, entries of the same names and files that match `replaced` are
    replaced, and others stay.
    """
    if partial.is_dir() and path.is_dir():
        for old in path.glob(replaced) if replaced else ():
            old.unlink()
        for new in partial.iterdir():
            if (old := path / new.name).is_dir():
                shutil.rmtree(old)
            _replace(new, old)
        sync(path)
    else:
        _replace(partial, path)
    sync(path.parent)


def rename_to_new(partial: Path, path: Path) -> bool:
    """Rename a file or a folder that is not empty to a path that nothing has, or return False.

    Of several processes one gets the path, on every disk: a file is made there first, which only
    one can do. Raises OSError.
    """
    is_folder = partial.is_dir()
    try:
        if is_folder:
            partial.rename(path)
        else:
            path.touch(exist_ok=False)
    except OSError as error:
        if error.errno in _TAKEN:
            return False
        raise
    if not is_folder:
        _replace(partial, path)
    sync(path.parent)
    return True


def _replace(partial: Path, path: Path) -> None:
    """Rename to a path without a folder, also on a disk that renames over no file."""
    try:
        partial.replace(path)
    except OSError:
        if not (partial.is_file() and path.is_file()):
            raise
        with temporary_path(path, f"{unique_suffix()}.old") as old:
            path.rename(old)
            try:
                partial.rename(path)
            except OSError:
                old.rename(path)
                raise


def append_line(file: Path, line: bytes) -> None:
    """Append a line to a file, behind one that a crash tore if need be. Raises OSError.

    Several processes may append at once.
    """
    lock = file.with_name(f".{file.name}.lock.partial")
    try:
        with (
            locked(lambda own: _make_new(lock, own), lock.read_bytes, lock.unlink),
            file.open("a+b", buffering=0) as stream,
        ):
            if stream.seek(0, os.SEEK_END):
                stream.seek(-1, os.SEEK_END)
                line = line if stream.read(1) == b"\n" else b"\n" + line
            if stream.write(line + b"\n") != len(line) + 1:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            _sync(stream.fileno())
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(file)) from None


@contextmanager
def locked(
    make: Callable[[bytes], object],
    read: Callable[[], bytes],
    remove: Callable[[], object],
    patience: float = 10.0,
) -> Iterator[None]:
    """Let one process at a time into the block, by a file that only one can make.

    Disks of clusters may have no locks, or locks that hold on one machine only. `make` writes the
    file, or raises FileExistsError. `read` and `remove` may raise FileNotFoundError. After a
    process that was killed in the block, the next one waits for `patience` seconds.
    """
    own, owner, since = uuid.uuid4().bytes, b"", time.monotonic()
    while True:
        with suppress(FileExistsError):
            make(own)
            break
        with suppress(FileNotFoundError):
            if (now := read()) != owner:
                owner, since = now, time.monotonic()
            elif time.monotonic() - since > patience:
                remove()
        time.sleep(0.005)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            remove()


def _make_new(file: Path, content: bytes) -> None:
    """Make a file that is not there; a full disk may leave it empty. Raises FileExistsError."""
    with file.open("xb", buffering=0) as stream, suppress(OSError):
        stream.write(content)


def sync_all(path: Path) -> None:
    """Sync a new file, or a new folder with everything below it, and give them their usual modes.

    Raises OSError.
    """
    paths = (*path.rglob("*"), path)
    make_readable(paths)
    for new in paths:
        sync(new)


def make_readable(new: Iterable[Path]) -> None:
    """Let others read new files as far as the umask says; folders and links stay as they are.

    safetensors writes weights that only their owner can read.
    """
    files = [path for path in new if _is_private(path)]
    with suppress(OSError):  # a disk without modes
        if files:
            with temporary_path(files[0], f"{unique_suffix()}.mode") as usual:
                usual.touch()
                mode = stat.S_IMODE(usual.stat().st_mode)
            for file in files:
                file.chmod(mode)


def _is_private(path: Path) -> bool:
    mode = path.lstat().st_mode
    return stat.S_ISREG(mode) and not mode & (stat.S_IRWXG | stat.S_IRWXO)


def sync(path: Path) -> None:
    """Sync a file, or the entries of a folder where that is possible. Raises OSError."""
    is_folder = path.is_dir()
    mode = os.O_RDONLY if is_folder or os.name == "posix" else os.O_RDWR
    with suppress(OSError) if is_folder else nullcontext():  # Windows and some shares cannot
        descriptor = os.open(path, mode)
        try:
            _sync(descriptor)
        finally:
            os.close(descriptor)


def _sync(descriptor: int) -> None:
    """Sync an open file, if its disk can. Raises OSError where data is lost."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in _LOST:
            raise


def digest(path: Path, frames: str = "*.png") -> str:
    """The hexadecimal SHA-256 of a file, or of a folder's files that match `frames`, by name."""
    combined = hashlib.sha256()
    for file in sorted(path.glob(frames)) if path.is_dir() else [path]:
        with file.open("rb") as stream:
            while chunk := stream.read(1 << 20):
                combined.update(chunk)
    return combined.hexdigest()


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
