"""The differences between Linux, macOS and Windows.

Apart from `core.shell`, no other module checks which operating system it runs on.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import re
import select
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePath
from threading import RLock
from typing import Final, TypeVar

_IS_WINDOWS: Final = os.name == "nt"

SHUTDOWN_SIGNALS: Final = tuple(
    getattr(signal, name)
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGBREAK")
    if hasattr(signal, name)
)
"""Signals that stop a training run.

SIGHUP is sent when the terminal closes, and Slurm can send SIGUSR1 ahead of a job's time limit.
Windows has neither, but sends SIGBREAK for Ctrl-Break.
"""
CAN_FORK: Final = not _IS_WINDOWS
IS_FORK_SAFE: Final = CAN_FORK and sys.platform != "darwin"
"""False on macOS too, where the system libraries can crash in a forked process."""
HAS_GLIBC: Final = sys.platform == "linux" and platform.libc_ver()[0] == "glibc"
SUPPORTS_DEEPSPEED: Final = not _IS_WINDOWS
HAS_GROWING_SWAP: Final = _IS_WINDOWS or sys.platform == "darwin"
"""True if the system adds swap space on demand."""
LOCKS_OPEN_FILES: Final = _IS_WINDOWS
"""True if a file that is open or memory-mapped cannot be replaced or deleted."""
SAFETENSORS_BACKEND: Final = "pread" if LOCKS_OPEN_FILES else "mmap"
"""The safetensors backend with which loaded tensors do not keep their file locked."""
MAX_POOL_SIZE: Final = 61 if _IS_WINDOWS else sys.maxsize
"""Maximum number of workers in a `ProcessPoolExecutor`."""
CUDA_DRIVER_LIBRARY: Final = "nvcuda.dll" if _IS_WINDOWS else "libcuda.so.1"
CXX_COMPILER: Final = {"win32": "cl", "darwin": "clang++"}.get(sys.platform, "g++")
"""The default compiler of `torch._inductor.cpp_builder`."""
TRITON_PACKAGE, TRITON_NEEDS_COMPILER = (
    ("triton-windows", False) if _IS_WINDOWS else ("triton", True)
)

_MAX_PATH: Final = 259
"""Maximum length of an absolute path on Windows, unless long paths are enabled."""
_DEVICE_NAME: Final = re.compile(r"(con|prn|aux|nul|(com|lpt)[1-9¹²³]) *(\..*)?", re.IGNORECASE)
_FORBIDDEN_CHARACTER: Final = re.compile(r'[<>:"|?*\0-\x1f]')
_IN_USE_ERRORS: Final = (5, 32, 33, 1224)
"""Windows error codes for a file that is open or mapped. Code 5 can also mean missing rights."""
_RETRY_DELAYS: Final = (0.01, 0.05, 0.2, 0.5)
_PR_SET_PDEATHSIG: Final = 1

T = TypeVar("T")


def describe_invalid_path(path: Path, reserve: int = 0) -> str:
    """Explain why this system cannot create `path`, or return "" if it can.

    `reserve` is the number of characters that file names inside the folder `path` will add.
    """
    if not _IS_WINDOWS:
        return ""
    return describe_invalid_windows_name(path) or _describe_long_path(path, reserve)


def describe_invalid_windows_name(path: PurePath) -> str:
    """Explain which part of `path` is not a valid name on Windows, or return "" if all are."""
    for name in path.parts[1 if path.anchor else 0 :]:
        if device := _DEVICE_NAME.fullmatch(name):
            return f"Windows reserves the name {device[1]} for a device. Choose another name"
        if character := _FORBIDDEN_CHARACTER.search(name):
            return f"Windows does not allow {character[0]} in a file name. Choose another name"
    return ""


def _describe_long_path(path: Path, reserve: int) -> str:
    absolute = os.path.abspath(path)  # noqa: PTH100 (removes "..", as Windows does)
    excess = len(absolute) + reserve - _MAX_PATH
    if excess <= 0 or absolute.startswith("\\\\?\\") or _are_long_paths_enabled():
        return ""
    return (
        f"Windows limits paths to {_MAX_PATH + 1} characters. Choose a path that is at least "
        f"{excess} characters shorter, or set LongPathsEnabled in the Windows registry"
    )


def _are_long_paths_enabled() -> bool:
    if sys.platform == "win32":
        import winreg

        key = r"SYSTEM\CurrentControlSet\Control\FileSystem"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key) as settings:
            return bool(winreg.QueryValueEx(settings, "LongPathsEnabled")[0])
    return False


def is_in_use_error(error: BaseException) -> bool:
    """Return True if Windows may have raised `error` because a program has the file open."""
    return getattr(error, "winerror", None) in _IN_USE_ERRORS


def is_closed_stdout_error(error: BaseException) -> bool:
    """Return True for the EINVAL that Windows raises instead of EPIPE if stdout has no reader."""
    if not (_IS_WINDOWS and isinstance(error, OSError) and error.errno == errno.EINVAL):
        return False
    return error.filename is None and stat.S_ISFIFO(os.fstat(1).st_mode)


def retry_while_in_use(operation: Callable[[], T]) -> T:
    """Run a file operation, retrying for up to a second if Windows denies access.

    Virus scanners and indexers open new files briefly, and a file that is being deleted cannot be
    opened or created again until its last reader has closed it.
    """
    if not LOCKS_OPEN_FILES:
        return operation()
    for delay in _RETRY_DELAYS:
        with suppress(PermissionError):
            return operation()
        time.sleep(delay)
    return operation()


def try_lock(descriptor: int) -> bool:
    """Lock an open file until it is closed, or return False if another process holds the lock.

    The lock is not inherited by child processes, such as data loader workers, which may outlive
    this process. On a file system without locks, this function always returns True.
    """
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EACCES)
    return True


def open_for_sync(path: Path) -> int:
    """Open a file or folder for `os.fsync`, which needs write access on Windows."""
    flags = os.O_RDONLY
    if sys.platform == "win32":
        flags = os.O_RDWR | os.O_BINARY  # text mode would remove a final Ctrl-Z byte (0x1A)
    return os.open(path, flags)


def get_peak_rss() -> int:
    """Return the peak resident set size (RSS) of this process in bytes."""
    if sys.platform == "win32":
        import psutil

        return int(psutil.Process().memory_info().peak_wset)
    else:  # noqa: RET505 (mypy checks one branch per platform)
        import resource

        unit = 1 if sys.platform == "darwin" else 1024  # macOS counts in bytes, Linux in KiB
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


@contextmanager
def shield_new_processes() -> Iterator[None]:
    """Make the processes that are started inside the block ignore Ctrl-C."""
    if sys.platform == "win32":
        ignore_interrupts = ctypes.windll.kernel32.SetConsoleCtrlHandler
        ignore_interrupts(None, True)
        try:
            yield
        finally:
            ignore_interrupts(None, False)
    else:
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


@contextmanager
def block_shutdown_signals() -> Iterator[None]:
    """Hold back `SHUTDOWN_SIGNALS` from the processes started in the block, until they unblock."""
    if sys.platform == "win32":
        yield
    else:
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def unblock_shutdown_signals() -> None:
    """Receive the signals that the parent process held back with `block_shutdown_signals`."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SHUTDOWN_SIGNALS)


def call_after_fork(function: Callable[[], None]) -> None:
    """Call `function` in each process that is forked from this one."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def hold_during_fork(lock: RLock) -> None:
    """Make every fork wait for `lock`, so that no child inherits it from another thread."""
    if sys.platform != "win32":
        release = lock.release
        os.register_at_fork(before=lock.acquire, after_in_parent=release, after_in_child=release)


def exit_with_parent() -> None:
    """On Linux, have this process killed when the thread that forked it ends."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def is_stdout_disconnected() -> bool:
    """Return True if stdout has lost its reader, as it does when an SSH connection closes."""
    events: list[tuple[int, int]] = []
    if sys.platform != "win32":
        poller = select.poll()
        poller.register(1, select.POLLERR | select.POLLHUP)
        events = poller.poll(0)
    return bool(events)


def has_typed_ahead() -> bool:
    """Return True if text, and not just Ctrl-D, waits in the terminal. Always False on Windows."""
    size = bytes(4)
    if sys.platform != "win32" and sys.stdin.isatty():
        import fcntl
        import termios

        size = fcntl.ioctl(sys.stdin, termios.FIONREAD, size)
    return any(size)
