"""Only the CLI changes glibc's allocator, and its memory does not grow from video to video."""

import json
import subprocess
import sys
from unittest import mock

import pytest

from demo_t2v.core import allocator
from demo_t2v.core.operating_system import HAS_GLIBC

PROGRAM = """
import json, sys
from pathlib import Path
import torch
from demo_t2v import cli
from demo_t2v.core.devices import free_memory
from demo_t2v.inference.runner import Runner

def get_mib():
    return int(Path("/proc/self/statm").read_text().split()[1]) // 256

def denoise(*arguments, original=Runner.denoise, **options):
    sizes.append(get_mib())
    if len(sizes) == count:
        torch.ones(1 << 30, dtype=torch.uint8)
        kept = get_mib() - sizes[-1]
        free_memory()
        Path("seen.json").write_text(json.dumps([sizes, kept, get_mib() - sizes[-1]]))
    return original(*arguments, **options)

entry, model, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
Runner.denoise, sizes = denoise, []
sys.argv[1:] = ["generate", "a car", "--model", model, "--repeat", str(count), "--steps", "1"]
sys.argv += ["--batch-size", "1", "--device", "cpu"]
getattr(cli, entry)()
"""
needs_glibc = pytest.mark.skipif(not HAS_GLIBC, reason="other allocators are left unchanged")


def generate(folder, *words):
    """Return the RSS in MiB per video, and its growth from a freed GiB before and after a trim."""
    subprocess.run([sys.executable, "-c", PROGRAM, *map(str, words)], cwd=folder, check=True)
    return json.loads((folder / "seen.json").read_text(encoding="utf-8"))


@needs_glibc
def test_cli_reuses_freed_memory_and_stays_flat_over_100_videos(flat_folder, tmp_path):
    sizes, kept, after_trim = generate(tmp_path, "main", flat_folder, 100)
    assert max(sizes[50:]) - max(sizes[:20]) < 20
    assert kept > 800
    assert after_trim < 100


@needs_glibc
def test_a_host_program_keeps_its_allocator(flat_folder, tmp_path):
    _, kept, _ = generate(tmp_path, "app", flat_folder, 1)
    assert kept < 100


def test_nothing_is_called_without_glibc(monkeypatch):
    monkeypatch.setattr(allocator, "HAS_GLIBC", False)
    monkeypatch.setattr(allocator, "_is_allowed", None)
    with mock.patch("ctypes.CDLL") as library:
        allocator.allow_allocator_changes()
        allocator.keep_freed_memory()
        allocator.release_freed_memory()
    assert not library.called
