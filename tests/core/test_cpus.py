"""Tests for the number of usable CPU cores."""

import os

import pytest

from demo_t2v.core import host_resources


@pytest.fixture(autouse=True)
def _job_on_a_large_node(tmp_path, monkeypatch):
    monkeypatch.setattr(host_resources, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(os, "cpu_count", lambda: 128)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {4, 5, 6, 7}, raising=False)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 4),
        ({"cpu.max": "max 100000"}, 4),
        ({"cpu.max": "150000 100000"}, 2),
        ({"cpu.max": "900000 100000"}, 4),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 4),
        ({"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
    ],
)
def test_affinity_and_quota_limit_the_cores(tmp_path, files, expected):
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(f"{text}\n", encoding="ascii")
    assert host_resources.count_cpus() == expected


def test_all_cores_are_used_on_systems_without_affinity(monkeypatch):
    monkeypatch.delattr(os, "sched_getaffinity")
    assert host_resources.count_cpus() == 128
