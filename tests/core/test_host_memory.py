"""Tests for cgroup memory limits, on imitations of `/proc` and `/sys`."""

from types import SimpleNamespace

import psutil
import pytest

from demo_t2v.core.host_resources import get_allocatable_memory, get_ram, get_ram_and_swap

V2 = "sys/fs/cgroup"
V1 = "sys/fs/cgroup/memory"
GROUPS = "proc/self/cgroup"
MACHINES = {
    "no cgroups": ({}, 64, 72),
    "v2 unlimited": ({f"{V2}/memory.max": "max", f"{V2}/memory.swap.max": "max"}, 64, 72),
    "v2 without swap": ({f"{V2}/memory.max": 2, f"{V2}/memory.swap.max": 0}, 2, 2),
    "v2 above the host": ({f"{V2}/memory.max": 99, f"{V2}/memory.swap.max": 99}, 64, 72),
    "v2 nested": (
        {
            GROUPS: "0::/job/step/task",
            f"{V2}/job/memory.max": 4,
            f"{V2}/job/step/memory.max": 6,
            f"{V2}/job/step/task/memory.swap.max": 1,
            f"{V2}/other/memory.max": 1,
        },
        4,
        5,
    ),
    "v1 unlimited": ({f"{V1}/memory.limit_in_bytes": 2**63 - 4096}, 64, 72),
    "v1 container": ({GROUPS: "4:memory:/docker/a", f"{V1}/memory.limit_in_bytes": 2}, 2, 10),
    "v1 nested with swap": (
        {
            GROUPS: "5:cpu,memory:/job/step\n4:pids:/other\n0::/",
            f"{V1}/job/memory.limit_in_bytes": 2,
            f"{V1}/job/step/memory.memsw.limit_in_bytes": 3,
        },
        2,
        3,
    ),
    "v1 hidden parent": (
        {f"{V1}/memory.stat": "rss 1\nhierarchical_memory_limit 5\nhierarchical_memsw_limit 6"},
        5,
        6,
    ),
    "subtree mounted elsewhere": (
        {
            GROUPS: "4:memory:/pod/app",
            "proc/self/mountinfo": "9 8 0:3 /pod /groups rw shared:1 - cgroup cgroup rw,memory",
            "groups/app/memory.limit_in_bytes": 3,
        },
        3,
        11,
    ),
}


@pytest.mark.parametrize(("files", "ram", "total"), MACHINES.values(), ids=MACHINES)
def test_the_lowest_limit_applies(tmp_path, monkeypatch, files, ram, total):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=64))
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(total=8))
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n", encoding="utf-8")
    assert (get_ram(tmp_path), get_ram_and_swap(tmp_path)) == (ram, total)


@pytest.mark.skipif(not hasattr(psutil, "RLIMIT_DATA"), reason="needs resource limits")
def test_ulimit_limits_allocations(monkeypatch):
    limits = {psutil.RLIMIT_DATA: (1000, -1), psutil.RLIMIT_AS: (-1, -1)}
    monkeypatch.setattr(psutil.Process, "rlimit", lambda _, kind: limits[kind])
    assert get_allocatable_memory() == 1000
