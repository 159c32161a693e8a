"""Check that a path can be used, and explain why it cannot."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.errors import UserError
from demo_t2v.core.operating_system import (
    describe_invalid_path,
    is_in_use_error,
)
from demo_t2v.core.temporary_files import (
    TEMPORARY_NAME_OVERHEAD,
    make_unique_suffix,
    temporary_path,
)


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


def exists_uncached(file: str | Path) -> bool:
    """Return whether a file exists, even if another node has just created its folder."""
    # An NFS client remembers that a folder was missing until it opens the folder's parent again.
    for folder in reversed(Path(file).absolute().parents):
        with suppress(OSError):
            os.scandir(folder).close()
    return os.path.exists(file)  # noqa: PTH110 (never raises)
