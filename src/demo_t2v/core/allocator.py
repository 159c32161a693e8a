"""A setting of glibc's allocator that speeds up generation on a CPU.

By default, glibc returns every large tensor to the kernel, so each layer pays page faults for its
output. Keeping that memory fragments the heap, so it needs spare RAM. The setting affects the whole
process, so only the CLI allows it.
"""

from __future__ import annotations

import ctypes
from typing import Final

from demo_t2v.core.operating_system import HAS_GLIBC

_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_MAX = -1, -2, -4
_SETTINGS: Final = {
    _M_MMAP_MAX: 0,  # put large blocks on the heap
    _M_TRIM_THRESHOLD: -1,  # never shrink the main thread's heap
    _M_TOP_PAD: 64 << 20,  # keep the empty heaps of other threads, which have this size
}
_DEFAULTS: Final = {_M_MMAP_MAX: 65_536, _M_TRIM_THRESHOLD: 128 << 10, _M_TOP_PAD: 128 << 10}
_is_allowed = False
_is_keeping = False


def allow_allocator_changes() -> None:
    """Declare that this package owns the process, which enables the other functions."""
    global _is_allowed
    _is_allowed = HAS_GLIBC


def keep_freed_memory() -> None:
    """Keep freed memory in the process for reuse. Call `release_freed_memory` before idling."""
    global _is_keeping
    if _is_allowed:
        _is_keeping = True
        for parameter, value in _SETTINGS.items():
            ctypes.CDLL(None).mallopt(parameter, value)


def stop_keeping_freed_memory() -> None:
    """Undo `keep_freed_memory`, and release the memory that was kept."""
    global _is_keeping
    if _is_keeping:  # any call of `mallopt` also stops glibc from tuning its thresholds
        _is_keeping = False
        for parameter, value in _DEFAULTS.items():
            ctypes.CDLL(None).mallopt(parameter, value)
        release_freed_memory()


def release_freed_memory() -> None:
    """Return the free pages of the heap to the kernel."""
    if _is_allowed:
        ctypes.CDLL(None).malloc_trim(0)
