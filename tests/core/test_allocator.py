"""Only the CLI changes glibc's allocator, and its memory does not grow from video to video."""

import json
import subprocess
import sys
from unittest import mock

import pytest

from demo_t2v.core import allocator
from demo_t2v.core.operating_system import HAS_GLIBC
from helpers.systems import needs_package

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
IDLE_PROGRAM = """
import builtins, sys
from pathlib import Path
import torch
from demo_t2v import cli
from demo_t2v.inference.runner import Runner

def get_mib():
    return int(Path("/proc/self/statm").read_text().split()[1]) // 256

def denoise(*arguments, original=Runner.denoise, **options):
    sizes.append(get_mib())
    [torch.ones(1 << 23, dtype=torch.uint8) for _ in range(128)]
    return original(*arguments, **options)

def report():
    Path("growth").write_text(str(get_mib() - sizes[0]))
    return "quit"

entry, model = sys.argv[1:]
Runner.denoise, sizes = denoise, []
if entry == "web":
    from demo_t2v.config import InferenceConfig
    from demo_t2v.web.request import BASIC_FIELDS, GenerationRequest
    from demo_t2v.web.server import open_session

    cli.allow_allocator_changes()
    session = open_session(InferenceConfig(model=model, device="cpu"), Path.cwd())
    options = dict(zip(BASIC_FIELDS, (7, 1, 2, 4, 32, 32, 8, 2.5)))
    list(session.generate(GenerationRequest("generate", "a car", "", options)))
    session.close()
    report()
else:
    sys.stdin.isatty = sys.stdout.isatty = lambda: True
    builtins.input = lambda _: report() if sizes else "a car"
    sys.argv[1:] = ["generate", "--model", model, "--steps=1", "--device=cpu"]
    cli.main()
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


@needs_glibc
@pytest.mark.parametrize(
    "entry", ["interactive", pytest.param("web", marks=needs_package("gradio"))]
)
def test_idle_process_returns_the_gib_that_a_video_needed(flat_folder, tmp_path, entry):
    command = [sys.executable, "-c", IDLE_PROGRAM, entry, flat_folder]
    subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    assert int((tmp_path / "growth").read_text("utf-8")) < 300


def test_nothing_is_called_without_glibc(monkeypatch):
    monkeypatch.setattr(allocator, "HAS_GLIBC", False)
    monkeypatch.setattr(allocator, "_is_allowed", None)
    with mock.patch("ctypes.CDLL") as library:
        allocator.allow_allocator_changes()
        allocator.keep_freed_memory()
        allocator.release_freed_memory()
    assert not library.called
