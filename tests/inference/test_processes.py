"""Tests that multi-process runs match single-process runs, even when workers are killed."""

import json
import os
import random
import re
import shutil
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

from demo_t2v.config import InferenceConfig
from demo_t2v.config import load as load_config
from demo_t2v.core.devices import use_device
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.inference.backends.processes import Coordinator
from demo_t2v.inference.backends.ray_data import make_paths_absolute
from demo_t2v.inference.outputs import MANIFEST
from demo_t2v.training.config import AnyTrainConfig, adapt_config_to_device
from helpers import in_process
from helpers.processes import children, command_line, needs_proc, started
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
from helpers.sensitive_model import save_sensitive_model
from helpers.stages import DENOISER, load, metrics, run
from helpers.systems import link_or_copy, needs_deepspeed, needs_launcher, needs_package
from helpers.variations import extended

RUN = [PYTHON, "-m", "torch.distributed.run"]
TORCHRUN = [*RUN, "--nproc-per-node", "2", "--standalone", "-m", "demo_t2v"]
ACCELERATE = [PYTHON, "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes", "2"]
ACCELERATE += ["--num_machines", "1", "--mixed_precision", "no", "--dynamo_backend", "no"]
ACCELERATE += ["--main_process_port", "0", "-m", "demo_t2v"]
RAY = {
    "RAY_worker_niceness": "0",  # otherwise Ray's workers starve on a busy machine
    "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": {"py_executable": PYTHON}}),
}

IN_WINDOWS = ("--window-frames", "1", "--format", "png", "--model", "sensitive")
TIMELINES = ("--prompts", "timeline.jsonl")


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory, flat_folder: Path) -> Path:
    """A working directory with a model and a file of six prompts."""
    folder = tmp_path_factory.mktemp("processes")
    link_or_copy(folder / "model", flat_folder)
    lines = [json.dumps({"id": f"p{number}", "prompt": f"a car {number}"}) for number in range(6)]
    (folder / "six.jsonl").write_text("\n".join(lines))
    return folder


def generate_args(out: str, *more: str) -> list[str]:
    words = ["generate", "--repeat", "2"]
    for flag, default in (("--prompts", "six.jsonl"), ("--model", "model")):
        words += [] if flag in more else [flag, default]
    words += ["--batch-size", "2", "--steps", "1", "--frames", "2", "--device", "cpu"]
    return [*words, "--out", out, *more]


def launch(
    *commands: Sequence[object], folders: Sequence[Path], **environment: str
) -> list[subprocess.CompletedProcess[str]]:
    """Run commands concurrently, each in its own folder and with its index as RANK."""

    def run_one(rank: int) -> subprocess.CompletedProcess[str]:
        words = [str(word) for word in commands[rank]]
        env = ENVIRONMENT | environment | {"RANK": str(rank)}
        return subprocess.run(
            words, cwd=folders[rank], env=env, capture_output=True, text=True, timeout=TIMEOUT
        )

    with ThreadPoolExecutor() as pool:
        return list(pool.map(run_one, range(len(commands))))


def manifest(folder: Path) -> list[dict[str, Any]]:
    """Return the manifest records, or an empty list if there is no manifest yet."""
    file = folder / MANIFEST
    return (
        [json.loads(line) for line in file.read_text("utf-8").splitlines()] if file.exists() else []
    )


def hashes(folder: Path) -> dict[str, str]:
    """Check that the folder holds exactly the 12 videos in its manifest and return their hashes."""
    entries = {entry["file"]: entry["sha256"] for entry in manifest(folder)}
    assert len(set(entries.values())) == len(manifest(folder)) == 12
    assert {path.name for path in folder.iterdir()} == {*entries, MANIFEST}
    assert {name: hash_path(folder / name) for name in entries} == entries
    return entries


@pytest.fixture(scope="module")
def reference(workdir: Path) -> dict[str, str]:
    """The file hashes of a single-process run."""
    done = in_process.run(workdir, *generate_args("alone"))
    assert done.returncode == 0, done.stderr
    return hashes(workdir / "alone")


@pytest.mark.slow
@needs_launcher
def test_two_processes_match_one(workdir: Path, reference: dict[str, str]) -> None:
    (done,) = launch([*TORCHRUN, *generate_args("two", "--json")], folders=[workdir])
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)  # printed by rank 0 only
    assert (report["skipped"], report["failed"]) == (0, 0)
    assert [video["id"] for video in report["videos"]] == [f"p{n // 2}" for n in range(12)]
    assert [video["repeat"] for video in report["videos"]] == [0, 1] * 6
    assert hashes(workdir / "two") == reference
    (again,) = launch([*TORCHRUN, *generate_args("two", "--json")], folders=[workdir])
    assert json.loads(again.stdout) == report | {"videos": [], "skipped": 12}


@pytest.mark.slow
@needs_launcher
def test_two_nodes(workdir: Path, reference: dict[str, str]) -> None:
    """Two torchrun agents simulate two nodes that meet at a rendezvous."""
    words = [*RUN, "--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d"]
    words += [
        "--rdzv-endpoint",
        f"127.0.0.1:{free_port()}",
        "-m",
        "demo_t2v",
        *generate_args("nodes"),
    ]
    nodes = launch(words, words, folders=[workdir, workdir])
    assert [node.returncode for node in nodes] == [0, 0], nodes
    assert hashes(workdir / "nodes") == reference


@needs_launcher
def test_accelerate_launch(workdir: Path, reference: dict[str, str]) -> None:
    words = [*ACCELERATE, *generate_args("accelerated")]
    (done,) = launch(words, folders=[workdir], ACCELERATE_USE_CPU="true")
    assert done.returncode == 0, done.stderr
    assert hashes(workdir / "accelerated") == reference


def deepspeed_launcher(command: str) -> list[object]:
    """Return the launcher prefix that starts two processes with DeepSpeed."""
    words = ["bash", ROOT / f"scripts/{command}_deepspeed.sh", "--num_accelerators", "2"]
    return [*words, "--master_port", free_port(), "--"]


@needs_launcher
@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        "deepspeed",
        extended("torchrun"),
        pytest.param("accelerate", marks=pytest.mark.extended),
        pytest.param("fsdp", marks=pytest.mark.extended),
    ],
)
def test_two_process_losses_match_single_process(stages: Path, launcher: str) -> None:
    """Covers the training stage that adds the motion branch."""
    words = {
        "deepspeed": [
            *deepspeed_launcher("train"),
            f"deepspeed_config={ROOT}/configs/deepspeed/train_zero2_offload.json",
        ],
        "accelerate": [*ACCELERATE, "train"],
        "torchrun": [*TORCHRUN, "train"],
        "fsdp": [*TORCHRUN, "train", "fsdp=true"],
    }[launcher]
    stage = DENOISER | {"batch_size": 4}
    stage["model"] = DENOISER["model"] | {"motion": True, "dropout": 0.0}
    # The text-motion loss amplifies rounding errors tenfold per step.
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


def kill_one(workdir: Path, out: str, rng: random.Random) -> bool:
    """Start two workers, kill one at a random time, and return whether the run was interrupted."""
    wanted = len(manifest(workdir / out)) + rng.randrange(2)
    program = "import os, runpy; print(os.getpid(), flush=True); "
    # A worker that waits for the killed one would delay the launcher by 30 s.
    program += "from torch.distributed.elastic.multiprocessing import PContext; "
    program += "PContext.close.__defaults__ = (None, 2); "
    program += "runpy.run_module('torch.distributed.run', run_name='__main__')"
    with subprocess.Popen(
        [PYTHON, "-c", program, *TORCHRUN[3:], *generate_args(out)],
        cwd=workdir,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as launcher:
        assert launcher.stdout
        pid, workers = int(launcher.stdout.readline()), list[int]()
        while launcher.poll() is None:
            workers = children(pid)
            if len(workers) == 2 and len(manifest(workdir / out)) >= wanted:
                break
            time.sleep(0.02)
        time.sleep(rng.random() * 0.3)
        if launcher.poll() is None and len(workers) == 2:
            with suppress(ProcessLookupError):  # it may have exited already
                os.kill(rng.choice(workers), signal.SIGKILL)
        return launcher.wait(TIMEOUT) != 0


def find_unrecorded(folder: Path) -> set[str]:
    """Return the videos that the manifest lacks, which a rerun sets aside and generates again."""
    recorded = {entry["file"] for entry in manifest(folder)}
    return {video.name for video in folder.glob("p*.mp4")} - recorded


@needs_launcher
@pytest.mark.extended
@needs_proc
def test_run_resumes_after_workers_are_killed(workdir: Path, reference: dict[str, str]) -> None:
    rng, out = random.Random(10), "killed"
    killed, unrecorded = 0, set()
    for _ in range(3):
        killed += kill_one(workdir, out, rng)
        unrecorded |= find_unrecorded(workdir / out)
    assert killed >= 1
    # A kill between a video and its record is rare, so always leave one such video.
    if lines := manifest(workdir / out):
        kept = "".join(f"{json.dumps(line)}\n" for line in lines[:-1])
        (workdir / out / MANIFEST).write_text(kept, "utf-8")
    unrecorded |= find_unrecorded(workdir / out)
    for left in (workdir / out).glob(".*.partial"):  # make the leftovers look over a day old
        os.utime(left, (0, 0))
    (done,) = launch([*TORCHRUN, *generate_args(out)], folders=[workdir])
    assert done.returncode == 0, done.stderr
    backups = workdir / out / ".changed"
    assert {video.name for video in backups.glob("*/*.mp4")} == unrecorded
    shutil.rmtree(backups, ignore_errors=True)
    assert hashes(workdir / out) == reference


@needs_launcher
def test_unshared_output_folder_is_rejected(workdir: Path) -> None:
    """The second process runs in another directory, like a node without the shared disk."""
    other = workdir / "other"
    other.mkdir()
    for name in ("model", "six.jsonl"):
        link_or_copy(other / name, workdir / name)
    words = [*COMMAND, *generate_args("apart")]
    where = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    first, second = launch(words, words, folders=[workdir, other], **where)
    assert (first.returncode, first.stdout, messages(first.stderr)) == (2, "", [])
    assert second.stdout == ""
    assert_one_line(second, 2, f"cannot access the output folder {other / 'apart'}")
    assert not list((workdir / "apart").iterdir())


@pytest.mark.slow
@needs_deepspeed
@pytest.mark.extended
def test_zero3_generates_batches_of_different_sizes(workdir: Path) -> None:
    """At this size, the feed-forward layers split the two batches into different chunk counts."""
    (workdir / "three.txt").write_text("a car\na fish\na pear\n", "utf-8")
    words = generate_args("uneven", "--prompts", "three.txt", "--repeat", "1")
    words += [
        "height=128",
        "width=128",
        f"deepspeed_config={ROOT}/configs/deepspeed/inference_zero3.json",
    ]
    (done,) = launch([*TORCHRUN, *words], folders=[workdir])
    assert done.returncode == 0, done.stderr
    assert len(manifest(workdir / "uneven")) == 3


def test_multiple_processes_reject_bucket_output(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    in_process.assert_refused(workdir, "URL", *generate_args(f"file://{workdir}/bucket"))
    assert not (workdir / "bucket").exists()


@needs_launcher
def test_early_exit_of_a_rank_is_reported(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other rank claims a batch and exits without reporting it, as it would after an error."""
    store = torch.distributed.HashStore()
    other = Coordinator(store, 1, 2)
    store.set("ready/1", '""')
    assert next(other.iter_assigned_batches(6)) == 0
    other.finish()
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(Coordinator, "join", lambda: Coordinator(store, 0, 2))
    done = in_process.run(workdir, *generate_args("early"))
    assert done.returncode == 1
    assert len(manifest(workdir / "early")) == len(done.stdout.splitlines()) == 10
    assert messages(done.stderr)[-1].startswith("demo-t2v: 2 of 12 videos")


def test_actor_config_uses_absolute_paths(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(workdir)
    config = make_paths_absolute(InferenceConfig(pretrained="model", lora="six.jsonl"))
    model = str((workdir / "model").resolve())
    assert (config.model, config.lora) == (model, str(workdir / "six.jsonl"))
    on_the_hub = InferenceConfig(pretrained="org/name", lora="org/other")
    assert make_paths_absolute(on_the_hub) == on_the_hub
    (workdir / "sprites").mkdir()  # the built-in model takes precedence
    assert make_paths_absolute(InferenceConfig()).model == "sprites"


@pytest.fixture(scope="module")
def pictures(workdir: Path) -> dict[str, np.ndarray[Any, Any]]:
    """The frames of a single-process run with two windows and a timeline in the first prompt."""
    save_sensitive_model(workdir / "sensitive")
    lines = (workdir / "six.jsonl").read_text("utf-8").splitlines()
    first = json.loads(lines[0]) | {"motion": "0: a car falls; 1: a car grows"}
    (workdir / "timeline.jsonl").write_text("\n".join([json.dumps(first), *lines[1:]]))
    done = in_process.run(workdir, *generate_args("pictures", *IN_WINDOWS, *TIMELINES))
    assert done.returncode == 0, done.stderr
    frames = read_pictures(workdir / "pictures")
    in_process.run(workdir, *generate_args("plain", *IN_WINDOWS))
    plain = read_pictures(workdir / "plain")
    assert max(np.abs(plain[name] - frames[name]).max() for name in frames) > 2
    return frames


def read_pictures(folder: Path) -> dict[str, np.ndarray[Any, Any]]:
    """Read all frames in an output folder, keyed by relative path."""
    files = sorted(folder.glob("*/*.png"))
    return {
        str(file.relative_to(folder)): np.asarray(Image.open(file)).astype(int) for file in files
    }


@needs_deepspeed
@needs_launcher
@pytest.mark.slow
@pytest.mark.parametrize("stage", ["inference", "inference_zero3_offload"])
def test_deepspeed(workdir: Path, pictures: dict[str, np.ndarray[Any, Any]], stage: str) -> None:
    more = [f"deepspeed_config={ROOT}/configs/deepspeed/{stage}.json", *IN_WINDOWS, *TIMELINES]
    # The script adds the `generate` command itself.
    (done,) = launch(
        [*deepspeed_launcher("inference"), *generate_args(stage, *more)[1:]], folders=[workdir]
    )
    assert done.returncode == 0, done.stderr
    made = read_pictures(workdir / stage)
    assert list(made) == list(pictures)
    assert max(np.abs(made[name] - pictures[name]).max() for name in made) <= 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "options"),
    [
        pytest.param(TORCHRUN, (), id="torchrun", marks=needs_launcher),
        pytest.param(
            COMMAND,
            ("--engine", "ray", "workers=2"),
            id="ray",
            marks=needs_package("ray"),
        ),
    ],
)
@pytest.mark.usefixtures("ray_home")
def test_all_processes_keep_edited_videos(
    workdir: Path, tmp_path: Path, command: Sequence[object], options: Sequence[str]
) -> None:
    out = tmp_path / "out"
    assert in_process.run(workdir, *generate_args(str(out))).returncode == 0
    originals = hashes(out)
    for name in originals:
        (out / name).write_text(name, "utf-8")
    (done,) = launch([*command, *generate_args(str(out), *options)], folders=[workdir], **RAY)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("(12 in all") == 1
    assert {name: hash_path(out / name) for name in originals} == originals
    assert {file.read_text("utf-8") for file in out.glob(".changed/1/*")} == set(originals)


@needs_package("ray")
@pytest.mark.usefixtures("ray_home")
@pytest.mark.extended
@needs_proc
def test_ray_replaces_a_process_that_dies(workdir: Path, reference: dict[str, str]) -> None:
    with started(
        [*COMMAND, *generate_args("ray", "--engine", "ray", "--json", "workers=2")],
        cwd=workdir,
        env=ENVIRONMENT | RAY,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        while process.poll() is None and not (workdir / "ray" / MANIFEST).exists():
            time.sleep(0.05)
        actors = [
            int(name.parent.name)
            for name in Path("/proc").glob("[0-9]*/cwd")
            if name.resolve() == workdir
            and re.match(
                r"ray::.*MapBatches\(GenerationActor\)", command_line(int(name.parent.name))
            )
        ]
        assert actors
        os.kill(actors[0], signal.SIGKILL)
        stdout, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0, stderr
    assert len(json.loads(stdout)["videos"]) == 12
    for file in workdir.glob("ray/.*.partial"):  # the actor may have been killed during a write
        file.unlink()
    # Its successor sets aside what it had written without a record: a video, or only its name.
    for file in workdir.glob("ray/.changed/*/*"):
        assert not file.stat().st_size or hash_path(file) == reference[file.name]
    shutil.rmtree(workdir / "ray/.changed", ignore_errors=True)
    assert hashes(workdir / "ray") == reference


without_gpu = pytest.mark.skipif(torch.cuda.is_available(), reason="the machine has a GPU")
PROGRAM = """
import atexit
from demo_t2v.core.launch import exit_process

atexit.register(print, "finalized")
print("done", end=" ")
exit_process(3)
"""


@needs_launcher
@pytest.mark.parametrize(("processes", "output"), [("1", "done finalized\n"), ("2", "done ")])
def test_multi_process_exit_skips_interpreter_shutdown(
    tmp_path: Path, processes: str, output: str
) -> None:
    command = [sys.executable, "-c", PROGRAM]
    (done,) = launch(command, folders=[tmp_path], WORLD_SIZE=processes)
    assert (done.returncode, done.stdout, done.stderr) == (3, output, "")


@without_gpu
def test_launched_generation_without_a_gpu(
    tmp_path: Path, flat_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RANK", "0")
    done = in_process.run(tmp_path, "generate", "a car", "--model", flat_folder, "--steps", 1)
    assert done.returncode == 0, done.stderr
    assert "No GPU" in done.stderr


@without_gpu
@pytest.mark.usefixtures("auto_device")
def test_launched_training_without_a_gpu(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    words = ["task=clip", "log_dir=a", "num_steps=1", "batch_size=1", "lr=1"]
    plain = load_config(AnyTrainConfig, None, words)
    fp16 = plain.model_copy(update={"mixed_precision": "fp16"})
    assert adapt_config_to_device(plain) is plain
    assert not caplog.records
    assert adapt_config_to_device(fp16) == plain.model_copy(update={"mixed_precision": "no"})
    monkeypatch.setenv("RANK", "0")
    assert adapt_config_to_device(plain) is plain
    with use_device("cpu"):
        adapt_config_to_device(fp16)
    monkeypatch.setenv("RANK", "1")
    adapt_config_to_device(fp16)
    assert [record.getMessage() for record in caplog.records] == [
        "No GPU found. Training on the CPU in float32 instead of float16.",
        "No GPU found. Training on the CPU.",
        "Training on the CPU in float32 instead of float16.",
    ]
    assert {record.levelname for record in caplog.records} == {"INFO"}


@needs_launcher
@pytest.mark.slow
def test_single_batch_is_split_and_resumes_in_one_process(workdir: Path) -> None:
    words = generate_args("split", "--batch-size", "16", "--json")
    (done,) = launch([*TORCHRUN, *words], folders=[workdir])
    assert done.stderr.count("batch size of 6 instead of 16") == 1, done.stderr
    (workdir / "split" / min(hashes(workdir / "split"))).unlink()
    report = json.loads(in_process.run(workdir, *words).stdout)
    assert (report["skipped"], len(report["videos"])) == (11, 1)
