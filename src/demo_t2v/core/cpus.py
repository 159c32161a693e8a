"""Count the CPU cores that this process may use, which can be few in a container or cluster job."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_QUOTA_FILES: Final = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The files that hold a container's CPU quota and its period, in cgroup v2 and v1."""


def count_cpus() -> int:
    """Return the number of cores that the CPU affinity and the container's CPU quota allow."""
    get_affinity = getattr(os, "sched_getaffinity", None)  # missing on Windows and macOS
    cores = len(get_affinity(0)) if get_affinity else os.cpu_count() or 1
    return min(cores, _read_quota() or cores)


def _read_quota() -> int | None:
    """Return the quota that `docker run --cpus` sets, rounded up, or None if there is none."""
    for names in _QUOTA_FILES:
        with suppress(OSError, ValueError):  # cgroup v2 writes "max" for no quota, and v1 writes -1
            text = " ".join((_CGROUP_ROOT / name).read_text(encoding="ascii") for name in names)
            quota, period = map(int, text.split())
            if quota > 0:
                return math.ceil(quota / period)
    return None
