"""Tests for `benchmarks/gpu.py`: its scheduler, its arithmetic, and every side on the CPU."""

import json
import os
import subprocess
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from support.gpu import calls
from support.gpu.counters import check_kernels
from support.gpu.scheduler import Outcome, run_sides
from support.gpu.settings import Settings
from support.gpu.sides import SIDES, Side
from support.gpu.tables import format_report

from demo_t2v.models import fused_kernels
from demo_t2v.models.kernel_dispatch import Kernels
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT
from helpers.reference_packages import FOLDER as REFERENCES

FAKE_SIDES = """
import os, time
from pathlib import Path
import psutil

def crash(session):
    with session.turn():
        session.report("note", "before the crash")
        raise ValueError("broken side")

def hang(session):
    with session.turn():
        time.sleep(600)

def lack_package(session):
    session.require("no_such_package")

def keep_busy(session):
    file = Path(session.settings.folder, "pid")
    Path("pid").write_text(str(os.getpid()))
    Path("pid").rename(file)
    time.sleep(600)

def watch(session):
    file = Path(session.settings.folder, "pid")
    while not file.exists():
        time.sleep(0.01)
    other = psutil.Process(int(file.read_text()))
    with session.turn():
        while other.status() != psutil.STATUS_STOPPED:
            time.sleep(0.01)
    while other.status() == psutil.STATUS_STOPPED:
        time.sleep(0.01)
    other.kill()

def succeed(session):
    with session.turn():
        session.report("note", "result")

def alternate(session, delay):
    time.sleep(delay)
    for index in range(3):
        with session.turn(index):
            session.report("note", "round", time=time.time())

def compile_in_background(session):
    session.enter_background()
    Path(session.settings.folder, "compiling").touch()
    while not Path(session.settings.folder, "timing").exists():
        time.sleep(0.01)
    Path(session.settings.folder, "compiled").touch()

def await_compiler(session):
    while not Path(session.settings.folder, "compiling").exists():
        time.sleep(0.01)
    with session.turn():
        Path(session.settings.folder, "timing").touch()
        while not Path(session.settings.folder, "compiled").exists():
            time.sleep(0.01)
"""


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Make the module `fake_sides` importable for the sides' processes."""
    (tmp_path / "fake_sides.py").write_text(FAKE_SIDES, "utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    return Settings("cpu", str(tmp_path), None)


def make_side(name: str, **options: float) -> Side:
    return Side(name, f"fake_sides.{name}", **options)


def read_tables(report: str) -> list[list[str]]:
    lines = [line for line in report.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def run_benchmark(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [PYTHON, str(ROOT / "benchmarks/gpu.py"), *map(str, arguments)]
    return subprocess.run(
        command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )


def test_failing_sides_lose_no_results(settings: Settings) -> None:
    sides = [make_side("crash"), make_side("hang", timeout=0.5)]
    sides += [make_side("lack_package"), make_side("succeed")]
    saved = []

    def save(outcomes: list[Outcome]) -> None:
        saved.append((outcomes[0].status, len(outcomes[0].rows)))

    outcomes = run_sides(sides, settings, 400, 100, save)
    statuses = [outcome.status for outcome in outcomes]
    assert statuses == ["failed", "timed out", "skipped", "finished"]
    assert [len(outcome.rows) for outcome in outcomes] == [1, 0, 0, 1]
    assert next(status for status, rows in saved if rows) != "failed"  # saved on arrival
    report = format_report(outcomes, settings)
    assert "ValueError: broken side" in report
    assert "lack_package: skipped. Install no_such_package." in report


@pytest.mark.skipif(not psutil.LINUX, reason="other systems may hide the paused state")
def test_other_sides_are_paused_only_during_a_turn(settings: Settings) -> None:
    sides = [make_side("watch", timeout=60), make_side("keep_busy", timeout=60)]
    watcher, _ = run_sides(sides, settings, 400, 100, lambda _: None)
    assert watcher.status == "finished", watcher.detail


def list_turns(outcomes: list[Outcome]) -> str:
    turns = sorted((row["time"], outcome.side) for outcome in outcomes for row in outcome.rows)
    return "".join(side for _, side in turns)


def test_sides_of_a_group_alternate_although_one_is_late(settings: Settings) -> None:
    sides = [
        Side(name, "fake_sides.alternate", {"delay": delay}, group="both")
        for name, delay in (("a", 0), ("b", 0.5))
    ]
    turns = list_turns(run_sides(sides, settings, 400, 100, lambda _: None))
    assert [set(turns[start : start + 2]) for start in (0, 2, 4)] == [{"a", "b"}] * 3


def test_large_turn_waits_for_vram_or_is_skipped(settings: Settings) -> None:
    sides = [
        Side("a", "fake_sides.alternate", {"delay": 0}, turn_vram=70, group="a"),
        Side("b", "fake_sides.alternate", {"delay": 0.5}, vram=40, group="b"),
        make_side("succeed", turn_vram=101),
    ]
    outcomes = run_sides(sides, settings, 400, 100, lambda _: None)
    assert list_turns(outcomes) == "bbbaaa"
    assert outcomes[2].status == "skipped"


def test_compiling_side_runs_during_another_turn(settings: Settings) -> None:
    sides = [make_side("compile_in_background"), make_side("await_compiler", timeout=60)]
    outcomes = run_sides(sides, settings, 400, 100, lambda _: None)
    assert [outcome.status for outcome in outcomes] == ["finished"] * 2


@pytest.mark.parametrize("failures", [[], [None, "no compiler"]])
def test_side_fails_on_a_gpu_if_it_fell_back_to_pytorch(
    failures: list[str | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    device = torch.device("cpu")
    tested = {text: Kernels(device, torch.float16, failure=text) for text in failures}
    monkeypatch.setattr(fused_kernels, "_tested", tested)
    with pytest.raises(RuntimeError, match="measured PyTorch"):
        check_kernels(Settings("cuda", "", None))


def test_deadline_stops_a_side_and_small_gpu_starts_no_second(settings: Settings) -> None:
    outcomes = run_sides(
        [make_side("hang"), make_side("succeed")], settings, 0.5, 8, lambda _: None
    )
    assert [outcome.status for outcome in outcomes] == ["stopped", "not started"]


def test_projection_adds_median_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first step includes the text encoding, and the second a graph's capture."""
    intervals = [5.0, 3.0, *[1.0] * 8, 2.0]
    monkeypatch.setattr(calls.Clock, "read_intervals", lambda _: intervals)
    settings = Settings("meta", "", None)  # the full workload, without a GPU's clock
    result = calls.time_call(lambda *_: np.zeros(16), settings, 16, 10)
    assert (result["step"], result["decoding"], result["call"]) == (1, 2, 58)
    assert not calls.time_call(lambda *_: np.full(16, np.nan), settings, 16, 10)["is_finite"]


def test_tables_derive_ratios_and_the_fraction_of_the_ceiling() -> None:
    call = {"kind": "call", "model": "demo", "batch_size": 16, "decoding": 1, "is_projected": True}
    call |= {"kernels": 900, "replays": 0}
    single = call | {"batch_size": 1, "step": 0.05, "vram": 7, "is_projected": False}
    machine = {"kind": "machine", "device": "GPU", "torch": "2", "diffusers": "0"}
    rows = [
        machine | {"flops_per_second": 800e12, "flops": {"demo": 10e12}},
        call | {"name": "demo", "step": 0.4, "call": 21, "vram": 12},
        call | {"name": "official", "step": 1.6, "call": 84, "vram": 20, "is_finite": False},
        *(single | {"name": "demo", "call": seconds} for seconds in (2, 9, 3)),
        *(single | {"name": "official", "call": seconds} for seconds in (12, 11, 20)),
        {"kind": "first video", "name": "demo-plain", "seconds": 15},
        {"kind": "first video", "name": "demo-empty-cache", "seconds": 24},
    ]
    report = format_report([Outcome("all", "finished", rows=rows)], Settings("cuda", "", None))
    table = read_tables(report)
    one, batch = (row[1:] for row in table if row[0] == "DEMO, ours")
    assert one[4:6] == ["3.00 s", "2.00 to 9.00 s (3)"]
    assert batch == ["16", "400.0 ms", "50%", "1000 ms", "*21.00 s", "", "900", "0", "12.0 GiB"]
    assert ["Call at batch size 1: demo / official", "0.25", "0.20"] in table
    assert ["Call at batch size 16: demo / official", "0.25", "0.33"] in table
    assert ["Start to file, empty Triton cache: ours - plain", "+9.0 s", "+15 s"] in table
    assert "The frames contain NaN" in report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "PyTorch sees no NVIDIA GPU"),
        (["--cpu", "--official", "missing"], "missing is not a clone"),
        (["--cpu", "--seconds", "0"], "--seconds must be greater than 0"),
        (["--cpu", "--json", "missing/results.json"], "must be a file in an existing folder"),
        (["--cpu", "--part", "training", "--sides", "demo"], "None of --sides belongs to"),
    ],
)
def test_bad_input_exits_with_code_2(arguments: list[str], message: str) -> None:
    done = run_benchmark(*arguments)
    assert done.returncode == 2
    assert message in done.stderr.splitlines()[-1]


@pytest.mark.extended
def test_cpu_mode_fills_the_tables(tmp_path: Path) -> None:
    names = [side.name for side in SIDES if "compiled" not in side.name]
    file = tmp_path / "results.json"
    done = run_benchmark("--cpu", "--json", file, "--seconds", 2000, "--sides", *names)
    assert done.returncode == 0, done.stdout + done.stderr
    outcomes = json.loads(file.read_text("utf-8"))
    skipped = {outcome["side"] for outcome in outcomes if outcome["status"] == "skipped"}
    has_recipe = find_spec("deepspeed") and (REFERENCES.is_dir() or find_spec("torchvision"))
    recipes = [] if has_recipe else ["recipe", "recipe-unfused"]
    assert skipped == {"official", "recipe-official", *recipes}

    assert "NaN" not in done.stdout
    table = read_tables(done.stdout)
    sides = [row for row in table if row[0].startswith(("DEMO,", "Base model,"))]
    generation = [row for row in sides if len(row) > 2]
    assert [row[1] for row in generation] == ["1"] * 7 + ["2"] * 5
    assert all(all(row[2:6]) for row in generation)
    assert [row[5].startswith("*") for row in generation] == [False] * 7 + [True] * 5
    assert [row[6].endswith("(3)") for row in generation] == [True] * 7 + [False] * 5
    assert len(sides) - len(generation) == 5  # from process start to file
    training = {
        row[0]: row[1:5] for row in table if row[0].startswith("Base model LoRA") and len(row) > 5
    }
    for size in (8, 24, 80):  # the same batch and trained parameters
        ours = training[f"Base model LoRA for {size} GB, ours with fused_kernels"]
        assert ours == training[f"Base model LoRA for {size} GB, diffusers"]
        assert ours[-1] == "1 of 1"
    comparisons = [row for row in table if len(row) == 3][2:]
    # Calls, untuned, first videos, errors, LoRAs and the recipe.
    assert len(comparisons) == 8 + 4 + 2 + 3 + 5 + bool(has_recipe)


@pytest.mark.extended
def test_cpu_mode_compiles_diffusers() -> None:
    done = run_benchmark("--cpu", "--sides", "diffusers-compiled", "diffusers-compiled-batch")
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [row[:2] for row in read_tables(done.stdout)[2:]]
    assert rows == [["Base model, diffusers compiled", size] for size in "12"]
