"""Marks and helpers for tests that depend on the operating system or on optional packages."""

import ctypes
import functools
import os
import re
import shutil
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

IS_WINDOWS = os.name == "nt"
IS_WINE = IS_WINDOWS and hasattr(ctypes.CDLL("ntdll"), "wine_get_version")


def needs_posix(feature: str) -> pytest.MarkDecorator:
    """Skip a test on Windows. `feature` is the POSIX feature that it tests."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"tests a POSIX feature: {feature}")


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Skip a test on Windows and macOS. `feature` is the Linux feature that it tests."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"tests a Linux feature: {feature}")


def not_under_wine(limit: str) -> pytest.MarkDecorator:
    """Skip a test under Wine. CONTRIBUTING.md lists the known limits."""
    return pytest.mark.skipif(IS_WINE, reason=f"Wine limit: {limit}")


def needs_package(name: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(find_spec(name) is None, reason=f"needs the package {name}")


def path_pattern(text: object) -> str:
    """Escape `text` for use as a regular expression in which `/` matches any path separator."""
    return re.escape(str(text)).replace("/", r"[/\\]")


@functools.cache
def has_symlinks() -> bool:
    """Windows allows symlinks only in Developer Mode, and Wine 8 silently creates nothing."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            Path(folder, "link").symlink_to(folder)
        except OSError:
            return False
        return Path(folder, "link").is_symlink()


def link_or_copy(path: Path, target: Path) -> None:
    """Make a file or folder available at `path`."""
    if has_symlinks():
        path.symlink_to(target)
    elif target.is_dir():
        shutil.copytree(target, path)
    else:
        shutil.copyfile(target, path)


needs_windows = pytest.mark.skipif(not IS_WINDOWS, reason="tests a Windows feature")
needs_symlinks = pytest.mark.skipif(not has_symlinks(), reason="tests a POSIX feature: symlinks")
needs_bash = needs_posix("shell scripts")
needs_sparse_files = needs_posix("sparse files, where Windows would write tens of GB")
needs_signals = needs_posix("signals")
needs_fork = needs_linux("forked processes")
needs_launcher = needs_linux("distributed launchers")
needs_deepspeed = needs_package("deepspeed")
