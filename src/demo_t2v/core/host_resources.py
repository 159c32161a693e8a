"""Query the RAM, swap space and CPU cores that this process may use.

Docker, Kubernetes, Slurm and systemd limit them with Linux control groups (cgroups). psutil ignores
these limits and reports the resources of the whole machine.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import format_bytes, warn_once
from demo_t2v.core.operating_system import HAS_GROWING_SWAP

_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_QUOTA_FILES: Final = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
"""The files that hold a container's CPU quota and its period, in cgroup v2 and v1."""


def get_ram(root: Path = Path("/")) -> int:
    """Return the usable RAM in bytes. `root` is the folder that contains `proc` and `sys`."""
    import psutil

    total = int(psutil.virtual_memory().total)
    names = ("memory.max", "memory.limit_in_bytes")  # v2, v1
    return min([total, *_read_limits(root, names, "hierarchical_memory_limit")])


def get_ram_and_swap(root: Path = Path("/")) -> int:
    """Return the usable RAM plus swap space in bytes."""
    import psutil

    try:
        swap = int(psutil.swap_memory().total)
    except (OSError, RuntimeError):  # Windows may have its performance counters disabled
        swap = 0
    # v2 limits the swap space alone, whereas v1 limits the sum of RAM and swap.
    swap = min([swap, *_read_limits(root, ("memory.swap.max",))])
    sums = _read_limits(root, ("memory.memsw.limit_in_bytes",), "hierarchical_memsw_limit")
    return min([get_ram(root) + swap, *sums])


def get_allocatable_memory() -> int:
    """Return the usable RAM plus swap space, or the limit set with `ulimit` if that is lower."""
    import psutil

    kinds = [
        getattr(psutil, name) for name in ("RLIMIT_AS", "RLIMIT_DATA") if hasattr(psutil, name)
    ]
    limits = [int(psutil.Process().rlimit(kind)[0]) for kind in kinds]
    return min([get_ram_and_swap(), *(limit for limit in limits if limit > 0)])


def get_unused_ram() -> int:
    """Return the RAM that this process can fill without swapping or exceeding a limit."""
    import psutil

    unused = psutil.virtual_memory().available + psutil.Process().memory_info().rss
    return min(int(unused), get_ram(), get_allocatable_memory())


def exceeds_memory(needed: int, available: int) -> bool:
    """Return True if `needed` bytes exceed `available` even after the system adds swap space."""
    if needed > available and HAS_GROWING_SWAP:
        available += shutil.disk_usage(Path.home().anchor).free
    return needed > available


def count_frame_bytes(frames: int, resolution: int) -> int:
    """Return the size of square RGB frames in float32."""
    return frames * resolution**2 * 3 * 4


def check_frames_fit(
    frames: int, resolution: int, options: str, copies: int = 1, min_fraction: float = 1.0
) -> None:
    """Raise UserError if `copies` float32 copies of square RGB frames cannot fit in memory.

    `options` names the options that the user should reduce. `min_fraction` is the fraction of these
    bytes that is certainly needed. If that fraction fits, only a warning is logged.
    """
    needed = copies * count_frame_bytes(frames, resolution)
    available = get_allocatable_memory()
    problem = (
        f"{frames:,} frames at {resolution}x{resolution} need at least {format_bytes(needed)} "
        f"of memory, but the limit is {format_bytes(available)}."
    )
    if exceeds_memory(int(min_fraction * needed), available):
        raise UserError(f"{problem} Reduce {options}.")
    if needed > available:
        warn_once(f"{problem} If memory runs out, reduce {options}.")


def _read_limits(root: Path, names: tuple[str, ...], statistic: str = "") -> Iterator[int]:
    """Yield the limits that the files `names` set in this process's cgroups.

    `statistic` is the entry of v1's `memory.stat` that also covers ancestors outside a container.
    """
    for folder in _iter_cgroup_folders(root):
        values = [line for name in names for line in _read_lines(folder / name)]
        for line in _read_lines(folder / "memory.stat"):
            key, _, value = line.partition(" ")
            if key == statistic:
                values.append(value)
        yield from (int(value) for value in values if value.isdecimal())  # skips `max` and -1


def _iter_cgroup_folders(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's memory cgroups and of their visible ancestors."""
    groups = {"cgroup2": "/", "cgroup": "/"}  # by file system type
    for line in _read_lines(root / "proc/self/cgroup"):
        controllers, _, group = line.partition(":")[2].partition(":")
        if not controllers:
            groups["cgroup2"] = group
        elif "memory" in controllers.split(","):
            groups["cgroup"] = group
    for mount_point, (kind, mounted_group) in _find_mounts(root).items():
        folder = root / mount_point.lstrip("/")
        yield folder
        with suppress(ValueError):  # the process's group is outside this mount
            for name in PurePosixPath(groups[kind]).relative_to(mounted_group).parts:
                folder /= name
                yield folder


def _find_mounts(root: Path) -> dict[str, tuple[str, str]]:
    """Map each cgroup mount point to its file system type and the group that is mounted there."""
    mounts = {"/sys/fs/cgroup": ("cgroup2", "/"), "/sys/fs/cgroup/memory": ("cgroup", "/")}
    for line in _read_lines(root / "proc/self/mountinfo"):
        match line.split():
            case [_, _, _, group, mount_point, *_, "-", "cgroup" | "cgroup2" as kind, _, _]:
                mounts[mount_point] = (kind, group)
    return mounts


def _read_lines(file: Path) -> list[str]:
    try:
        return os.fsdecode(file.read_bytes()).splitlines()
    except OSError:
        return []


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
