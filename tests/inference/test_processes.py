"""Several real processes, some of them killed, make and train what one does: torchrun, Ray, ..."""

import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from torch.distributed import HashStore

from demo_t2v.config import InferenceConfig
from demo_t2v.config import load as load_config
from demo_t2v.core.atomic_io import digest
from demo_t2v.inference.backends.processes import Coordinator
from demo_t2v.inference.backends.ray_data import with_absolute_paths
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.training.config import AnyTrainConfig, fit_device
from helpers import in_process
from helpers.processes import children, command_line, compiles, needs_proc, started
from helpers.program import (
    COMMAND,
    ENVIRONMENT,
    PYTHON,
    ROOT,
    TIMEOUT,
    assert_one_line,
    free_port,
    messages,
)
from helpers.stages import DENOISER, load, metrics, run

RUN = [PYTHON, "-m", "torch.distributed.run"]
TORCHRUN = [*RUN, "--nproc-per-node", "2", "--standalone", "-m", "demo_t2v"]
ACCELERATE = [PYTHON, "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes", "2"]
ACCELERATE += ["--num_machines", "1", "--mixed_precision", "no", "--dynamo_backend", "no"]
ACCELERATE += ["--main_process_port", "0", "-m", "demo_t2v"]
RAY = {
    "RAY_worker_niceness": "0",  # its workers would wait behind everything else on the machine
    "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": {"py_executable": PYTHON}}),
}

IN_WINDOWS = ("--prompts", "timeline.jsonl", "--window-frames", "1", "--format", "png")


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory, tiny_folder: Path) -> Path:
    """A folder with a model and six prompts, of which two videos each are asked for."""
    folder = tmp_path_factory.mktemp("processes")
    (folder / "model").symlink_to(tiny_folder)
    lines = [json.dumps({"id": f"p{number}", "prompt": f"a car {number}"}) for number in range(6)]
    (folder / "six.jsonl").write_text("\n".join(lines))
    return folder


def asked(out: str, *more: str) -> list[str]:
    words = ["generate", "--prompts", "six.jsonl", "--repeat", "2", "--model", "model"]
    words += ["--batch-size", "2", "--steps", "1", "--frames", "2", "--device", "cpu"]
    return [*words, "--out", out, *more]


def launch(
    *commands: Sequence[object], folders: Sequence[Path], **environment: str
) -> list[subprocess.CompletedProcess[str]]:
    """Run commands at the same time, each in its folder; each has its number as RANK."""

    def run_one(rank: int) -> subprocess.CompletedProcess[str]:
        words = [str(word) for word in commands[rank]]
        env = ENVIRONMENT | environment | {"RANK": str(rank)}
        return subprocess.run(
            words, cwd=folders[rank], env=env, capture_output=True, text=True, timeout=TIMEOUT
        )

    with ThreadPoolExecutor() as pool:
        return list(pool.map(run_one, range(len(commands))))


def manifest(folder: Path) -> list[dict[str, Any]]:
    """Its entries; none where there is no file yet."""
    file = folder / MANIFEST
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def hashes(folder: Path) -> dict[str, str]:
    """The hash of each video: twelve, each once, as the manifest says, and nothing else."""
    entries = {entry["file"]: entry["sha256"] for entry in manifest(folder)}
    assert len(entries) == len(manifest(folder)) == 12
    assert {path.name for path in folder.iterdir()} == {*entries, MANIFEST}
    assert {name: digest(folder / name) for name in entries} == entries
    return entries


@pytest.fixture(scope="module")
def alone(place: Path) -> dict[str, str]:
    """What one process makes: the hash of each file."""
    done = in_process.run(place, *asked("alone"))
    assert done.returncode == 0, done.stderr
    return hashes(place / "alone")


def test_two_processes_make_what_one_makes(place: Path, alone: dict[str, str]) -> None:
    (done,) = launch([*TORCHRUN, *asked("two", "--json")], folders=[place])
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)  # of the first process alone
    assert (report["skipped"], report["failed"]) == (0, 0)
    assert [video["id"] for video in report["videos"]] == [f"p{n // 2}" for n in range(12)]
    assert [video["repeat"] for video in report["videos"]] == [0, 1] * 6
    assert hashes(place / "two") == alone
    (again,) = launch([*TORCHRUN, *asked("two", "--json")], folders=[place])
    assert json.loads(again.stdout) == report | {"videos": [], "skipped": 12}


def test_two_nodes(place: Path, alone: dict[str, str]) -> None:
    """Two of torchrun's agents, as on two machines, meet at a rendezvous."""
    words = [*RUN, "--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d"]
    words += ["--rdzv-endpoint", f"127.0.0.1:{free_port()}", "-m", "demo_t2v", *asked("nodes")]
    nodes = launch(words, words, folders=[place, place])
    assert [node.returncode for node in nodes] == [0, 0], nodes
    assert hashes(place / "nodes") == alone


def test_accelerate_launch(place: Path, alone: dict[str, str]) -> None:
    words = [*ACCELERATE, *asked("accelerated")]
    (done,) = launch(words, folders=[place], ACCELERATE_USE_CPU="true")
    assert done.returncode == 0, done.stderr
    assert hashes(place / "accelerated") == alone


def by_deepspeed(command: str) -> list[object]:
    """The words before those of the program, for two processes."""
    words = ["bash", ROOT / f"scripts/{command}_deepspeed.sh", "--num_accelerators", "2"]
    return [*words, "--master_port", free_port(), "--"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher", [pytest.param("deepspeed", marks=compiles), "accelerate", "torchrun", "fsdp"]
)
def test_two_processes_have_the_losses_of_one(stages: Path, launcher: str) -> None:
    """In the DEMO stage."""
    words = {
        "deepspeed": [
            *by_deepspeed("train"),
            f"deepspeed_config={ROOT}/configs/deepspeed/train_zero2_offload.json",
        ],
        "accelerate": [*ACCELERATE, "train"],
        "torchrun": [*TORCHRUN, "train"],
        "fsdp": [*TORCHRUN, "train", "fsdp=true"],
    }[launcher]
    stage = DENOISER | {"batch_size": 4}
    stage["model"] = DENOISER["model"] | {"motion": True, "dropout": 0.0}
    # The text motion loss makes ten times as much of a rounding error in every step.
    stage["text_motion_weight"] = 0.1 if launcher == "torchrun" else 0
    latents = f"latents={stages}/launched"
    one, two = load(stages, stage, f"{launcher}-alone", latents), load(stages, stage, launcher)
    run(one)
    words += ["--config", f"{launcher}.yaml", latents]
    (done,) = launch(words, folders=[stages], ACCELERATE_USE_CPU="true")
    assert done.returncode == 0, done.stderr
    lines = metrics(two.log_dir)
    assert [line["step"] for line in lines] == [1, 2, 3, 4]
    for line, single in zip(lines, metrics(one.log_dir), strict=True):
        assert line["loss"] == pytest.approx(single["loss"], rel=1e-3), line["step"]


def kill_one(place: Path, out: str, rng: random.Random) -> bool:
    """Start two processes, and kill one of them at a random moment; whether it was in time."""
    wanted = len(manifest(place / out)) + rng.randrange(2)
    program = "import os, runpy; print(os.getpid(), flush=True); "
    program += "runpy.run_module('torch.distributed.run', run_name='__main__')"
    with subprocess.Popen(
        [PYTHON, "-c", program, *TORCHRUN[3:], *asked(out)],
        cwd=place,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as launcher:
        assert launcher.stdout
        pid, workers = int(launcher.stdout.readline()), list[int]()
        while launcher.poll() is None:
            workers = children(pid)
            if len(workers) == 2 and len(manifest(place / out)) >= wanted:
                break
            time.sleep(0.02)
        time.sleep(rng.random() * 0.3)
        if launcher.poll() is None and len(workers) == 2:
            with suppress(ProcessLookupError):  # it may have ended by itself
                os.kill(rng.choice(workers), signal.SIGKILL)
        return launcher.wait(TIMEOUT) != 0


@pytest.mark.slow
@needs_proc
def test_processes_that_are_killed_lose_nothing(place: Path, alone: dict[str, str]) -> None:
    rng, out = random.Random(10), "killed"
    killed = sum(kill_one(place, out, rng) for _ in range(3))
    assert killed >= 1
    for left in (place / out).glob(".*.partial"):  # the next run is after a day
        os.utime(left, (0, 0))
    (done,) = launch([*TORCHRUN, *asked(out)], folders=[place])
    assert done.returncode == 0, done.stderr
    if not done.stdout:  # all videos were there already, so the folder was left as it was
        for left in (place / out).glob(".*.partial"):
            left.unlink()
    assert hashes(place / out) == alone


def test_a_folder_that_one_process_does_not_see(place: Path) -> None:
    """The second process is elsewhere, as on a machine without the shared disk."""
    other = place / "other"
    other.mkdir()
    for name in ("model", "six.jsonl"):
        (other / name).symlink_to(place / name)
    words = [*COMMAND, *asked("apart")]
    where = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    first, second = launch(words, words, folders=[place, other], **where)
    assert (first.returncode, first.stdout, messages(first.stderr)) == (2, "", [])
    assert second.stdout == ""
    assert_one_line(second, 2, f"does not see the folder {other / 'apart'}")
    assert not list((place / "apart").iterdir())


def test_several_processes_write_no_bucket(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    line = f"out: file://{place}/bucket: several processes need a folder; or use engine=ray"
    in_process.assert_refused(place, line, *asked(f"file://{place}/bucket"))


def test_a_process_that_ends_early_is_missed(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other one takes a batch and leaves without a word, as after an error."""
    store = HashStore()
    other = Coordinator(store, 1, 2)
    store.set("ready/1", '""')
    assert next(other.assign(6)) == 0
    other.finish()
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(Coordinator, "join", lambda: Coordinator(store, 0, 2))
    done = in_process.run(place, *asked("early"))
    assert done.returncode == 1
    assert len(manifest(place / "early")) == len(done.stdout.splitlines()) == 10
    said = "demo-t2v: 2 of 12 videos were not made: another process ended early"
    assert messages(done.stderr)[-1] == said


def test_an_actor_finds_what_was_named_from_here(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(place)
    config = with_absolute_paths(InferenceConfig(pretrained="model", lora="six.jsonl"))
    model = str((place / "model").resolve())
    assert (config.model, config.lora) == (model, f"{place}/six.jsonl")
    on_the_hub = InferenceConfig(pretrained="org/name", lora="org/other")
    assert with_absolute_paths(on_the_hub) == on_the_hub
    (place / "sprites").mkdir()  # the built-in model goes before it
    assert with_absolute_paths(InferenceConfig()).model == "sprites"


@pytest.fixture(scope="module")
def pictures(place: Path) -> dict[str, np.ndarray[Any, Any]]:
    """The frames that one process makes, in two windows; the first prompt has a timeline."""
    lines = (place / "six.jsonl").read_text().splitlines()
    first = json.loads(lines[0]) | {"motion": "0: a car falls; 1: a car grows"}
    (place / "timeline.jsonl").write_text("\n".join([json.dumps(first), *lines[1:]]))
    done = in_process.run(place, *asked("pictures", *IN_WINDOWS))
    assert done.returncode == 0, done.stderr
    return read_pictures(place / "pictures")


def read_pictures(folder: Path) -> dict[str, np.ndarray[Any, Any]]:
    """Each frame of a folder of videos, by its path in there."""
    files = sorted(folder.glob("*/*.png"))
    return {
        str(file.relative_to(folder)): np.asarray(Image.open(file)).astype(int) for file in files
    }


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["inference", "inference_zero3_offload"])
def test_deepspeed(place: Path, pictures: dict[str, np.ndarray[Any, Any]], stage: str) -> None:
    more = [f"deepspeed_config={ROOT}/configs/deepspeed/{stage}.json", *IN_WINDOWS]
    # The script says `generate` itself.
    (done,) = launch([*by_deepspeed("inference"), *asked(stage, *more)[1:]], folders=[place])
    assert done.returncode == 0, done.stderr
    made = read_pictures(place / stage)
    assert list(made) == list(pictures)
    assert max(np.abs(made[name] - pictures[name]).max() for name in made) <= 1


@pytest.mark.slow
def test_ray_says_which_machine_does_not_see_the_folder(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("demo_t2v.inference.backends.ray_data._sees", lambda _: False)
    for name, value in RAY.items():
        monkeypatch.setenv(name, value)
    done = in_process.run(place, *asked("unseen", "--engine", "ray"))
    assert_one_line(done, 2, f"does not see the folder {place}/unseen; put it on")


@pytest.mark.slow
@needs_proc
def test_ray_replaces_a_process_that_dies(place: Path, alone: dict[str, str]) -> None:
    with started(
        [*COMMAND, *asked("ray", "--engine", "ray", "--json", "workers=2")],
        cwd=place,
        env=ENVIRONMENT | RAY,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        while process.poll() is None and not (place / "ray" / MANIFEST).exists():
            time.sleep(0.05)
        actors = [
            int(name.parent.name)
            for name in Path("/proc").glob("[0-9]*/cwd")
            if name.resolve() == place
            and re.match(r"ray::.*MapBatches\(Worker\)", command_line(int(name.parent.name)))
        ]
        assert actors
        os.kill(actors[0], signal.SIGKILL)
        stdout, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0, stderr
    assert len(json.loads(stdout)["videos"]) == 12
    assert hashes(place / "ray") == alone


without_gpu = pytest.mark.skipif(torch.cuda.is_available(), reason="the machine has a GPU")
PROGRAM = """
import atexit
from demo_t2v.core.launch import exit_process

atexit.register(print, "finalized")
print("done", end=" ")
exit_process(3)
"""


@pytest.mark.parametrize(("processes", "output"), [("1", "done finalized\n"), ("2", "done ")])
def test_one_of_several_processes_ends_before_the_interpreter_is_finalized(
    tmp_path: Path, processes: str, output: str
) -> None:
    command = [sys.executable, "-c", PROGRAM]
    (done,) = launch(command, folders=[tmp_path], WORLD_SIZE=processes)
    assert (done.returncode, done.stdout, done.stderr) == (3, output, "")


@without_gpu
def test_launched_generation_without_a_gpu(
    tmp_path: Path, tiny_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RANK", "0")
    done = in_process.run(tmp_path, "generate", "a car", "--model", tiny_folder, "--steps", 1)
    assert done.returncode == 0, done.stderr
    assert "no GPU here: the videos are made on the CPU\n" in done.stderr


@without_gpu
def test_launched_training_without_a_gpu(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    words = ["task=clip", "log_dir=a", "num_steps=1", "batch_size=1", "lr=1"]
    plain = load_config(AnyTrainConfig, None, words)
    halved = plain.model_copy(update={"mixed_precision": "fp16"})
    assert fit_device(plain) is plain
    assert not caplog.records
    assert fit_device(halved) == plain.model_copy(update={"mixed_precision": "no"})
    monkeypatch.setenv("RANK", "0")
    assert fit_device(plain) is plain
    monkeypatch.setenv("RANK", "1")
    fit_device(halved)
    assert [record.getMessage() for record in caplog.records] == [
        "no GPU here: the training runs on the CPU, in float32 instead of float16",
        "no GPU here: the training runs on the CPU",
    ]
