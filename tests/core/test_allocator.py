"""Only the CLI changes glibc's allocator, and its memory does not grow from video to video."""

import json
import subprocess
import sys
from dataclasses import replace
from unittest import mock

import psutil
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core import allocator, host_resources
from demo_t2v.core.operating_system import HAS_GLIBC
from demo_t2v.inference import placement
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers.backbone_runs import save_wan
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
SWITCH_PROGRAM = """
from pathlib import Path
from demo_t2v.core import allocator

def get_mib():
    return int(Path("/proc/self/statm").read_text().split()[1]) // 256

start = get_mib()
allocator.allow_allocator_changes()
for switch in (allocator.keep_freed_memory, allocator.stop_keeping_freed_memory):
    switch()
    print(get_mib() - start)
    b"x" * (256 << 20)
    print(get_mib() - start)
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


@pytest.mark.extended
@needs_glibc
def test_a_host_program_keeps_its_allocator(flat_folder, tmp_path):
    _, kept, _ = generate(tmp_path, "app", flat_folder, 1)
    assert kept < 100


@needs_glibc
@pytest.mark.parametrize(
    "entry",
    ["interactive", pytest.param("web", marks=[needs_package("gradio"), pytest.mark.extended])],
)
def test_idle_process_returns_the_gib_that_a_video_needed(flat_folder, tmp_path, entry):
    command = [sys.executable, "-c", IDLE_PROGRAM, entry, flat_folder]
    subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    assert int((tmp_path / "growth").read_text("utf-8")) < 300


@needs_glibc
def test_setting_can_be_undone():
    output = subprocess.check_output([sys.executable, "-c", SWITCH_PROGRAM], text=True)
    assert [int(growth) > 100 for growth in output.split()] == [False, True, False, False]


@pytest.mark.parametrize("limit", ["max_memory", "container", "other programs"])
def test_memory_is_kept_only_for_batches_that_leave_room(flat_folder, monkeypatch, limit):
    model = resolve(str(flat_folder))
    small = model.resolve_config(InferenceConfig(device="cpu", num_inference_steps=1))
    large = small.model_copy(update={"height": 64, "width": 64})
    components = memory.collect_component_infos(model)
    batch = memory.build_batch_spec(model, large, 1)
    budget = memory.estimate_peak_memory(components, batch, memory.MemoryPlan(16), "cpu") - 1
    if limit == "max_memory":
        small, large = (c.model_copy(update={"max_memory": budget}) for c in (small, large))
    elif limit == "container":
        monkeypatch.setattr(host_resources, "_read_limits", lambda *_: [budget])
    else:
        ram = psutil.virtual_memory()._replace(available=budget - 1000)
        monkeypatch.setattr(psutil, "virtual_memory", lambda: ram)
        monkeypatch.setattr(psutil.Process, "memory_info", lambda _: mock.Mock(rss=1000))
    kept = []
    monkeypatch.setattr(placement, "keep_freed_memory", lambda: kept.append(True))
    monkeypatch.setattr(placement, "stop_keeping_freed_memory", lambda: kept.append(False))
    runner = plan_and_load(model, small)
    for config in (small, large, small):  # as the web UI does with one loaded model
        replace(runner, config=config).denoise(make_jobs([("1", "a car")], 1, 0))
    assert kept == [True, False, True]


def test_wan_needs_room_beyond_its_estimate(tmp_path):
    save_wan(tmp_path, experts=1)
    model = resolve(str(tmp_path))
    config = model.resolve_config(InferenceConfig(device="cpu", height=64, width=64, num_frames=9))
    components = memory.collect_component_infos(model)
    batch = memory.build_batch_spec(model, config, 1)
    plan = memory.MemoryPlan(config.decode_chunk_size)
    estimate = memory.estimate_peak_memory(components, batch, plan, "cpu")
    for budget, has_room in ((estimate, False), (2 * estimate, True)):
        limited = config.model_copy(update={"max_memory": budget})
        assert memory.has_room_for_freed_memory(components, batch, limited) == has_room


def test_nothing_is_called_without_glibc(monkeypatch):
    monkeypatch.setattr(allocator, "HAS_GLIBC", False)
    monkeypatch.setattr(allocator, "_is_allowed", None)
    with mock.patch("ctypes.CDLL") as library:
        allocator.allow_allocator_changes()
        allocator.keep_freed_memory()
        allocator.stop_keeping_freed_memory()
        allocator.release_freed_memory()
    assert not library.called
