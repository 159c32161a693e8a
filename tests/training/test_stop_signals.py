"""Tests that a job saves its work and ends all of its processes, however it is signaled."""

import json
import os
import signal
import socket
import time
from itertools import product

import psutil
import pytest
import yaml

from demo_t2v.core.signals import DUPLICATE_SECONDS
from demo_t2v.training.checkpoint_validation import validate_checkpoint
from helpers.datasets import configure
from helpers.forked_jobs import start_job
from helpers.pdsh import install_pdsh
from helpers.program import ROOT, free_port
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_training import zero

pytestmark = [needs_launcher, needs_deepspeed, pytest.mark.slow]
extended = pytest.mark.extended

SCRIPT = (ROOT / "scripts/launch.py", "train", "train.yaml")
TRAIN = ("-m", "demo_t2v", "train", "--config", "train.yaml")
SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1")
TORCHRUN = ("-m", "torch.distributed.run", "--nproc-per-node=2")
NODES = ("--hostfile", "hosts", "--master_addr", "127.0.0.1")
DATASET = """
import ctypes, os, time
from pathlib import Path
import numpy as np
from demo_t2v.data.clips import CaptionedClip
from demo_t2v.training import checkpointing
from demo_t2v.training.data import samples

def hang(place):
    '''Block in native code, like a collective operation, if the file `hang-PLACE` exists.'''
    if Path(f"hang-{place}").exists():
        Path("hanging").touch()
        mutex = ctypes.create_string_buffer(64)
        for _ in range(2):
            ctypes.CDLL(None).pthread_mutex_lock(mutex)

def save(_):
    hang("save")
    time.sleep(float(os.environ.get("SAVE_SECONDS", 0)))

checkpointing.sync_tree = save
samples.get_process_device = lambda: "cuda:0"  # the workers only decode, as with a GPU
hang("import")

class Clips:
    def __init__(self, sampling):
        hang("setup")

    def __len__(self):
        return 100_000

    def clip(self, index, seed):
        hang("data")
        return CaptionedClip(np.full((4, 32, 32, 3), index % 256, np.uint8), "a frog", str(index))
"""


@pytest.fixture
def folder(world, tmp_path):
    """A working directory with the config of an endless run that has one data worker per rank."""
    configure(world, tmp_path, {"type": "custom", "class": "hanging_clips:Clips"})
    file = tmp_path / "train.yaml"
    config = yaml.safe_load(file.read_text("utf-8"))
    config["model"] |= {"motion": False, "temporal": False}
    config |= {"stills": True, "encode_text": False}
    config |= {"num_steps": 100_000, "save_ckp_interval": 100_000, "num_workers": 1}
    file.write_text(yaml.safe_dump(config | {"latents": None, "tensorboard": None}))
    (tmp_path / "hanging_clips.py").write_text(DATASET)
    (tmp_path / "hosts").write_text("localhost slots=1\n127.0.0.1 slots=1\n")
    return tmp_path


def start(folder, launcher, *words, **variables):
    forwarded = f"--signals-to-handle={','.join(SIGNALS)}"
    command = {
        "train": TRAIN,
        "script": (*SCRIPT, "--num_gpus=2"),
        "torchrun": (*TORCHRUN, f"--master-port={free_port()}", forwarded, *TRAIN),
    }[launcher]
    return start_job(folder, *command, *words, **variables)


def count_lines(file):
    return file.read_text("utf-8").count("\n") if file.exists() else 0


def wait_for_steps(job, folder, steps=2):
    file = folder / "train/metrics.jsonl"
    wanted = count_lines(file) + steps
    job.wait_until(lambda: count_lines(file) >= wanted)


def hang(job, folder, place):
    (folder / f"hang-{place}").touch()
    job.wait_until((folder / "hanging").exists)


def assert_saved(folder):
    (checkpoint,) = folder.glob("train/checkpoints/*")
    assert int(checkpoint.name) == count_lines(folder / "train/metrics.jsonl")
    assert validate_checkpoint(checkpoint) is None


def assert_stops(job, folder, code):
    """Assert that the last step is saved by the time the job exits, and that nothing is left."""
    job.wait_until(lambda: job.client.poll() is not None, may_exit=True)
    assert job.client.returncode == code, job.read_log()
    assert_saved(folder)
    job.wait()
    assert job.read_log().count("Training stopped after step") == 1, job.read_log()
    assert code == 1 or "Traceback" not in job.read_log(), job.read_log()


IN_CI = {
    ("script", "SIGINT", "group", 1),
    ("script", "SIGTERM", "script", 0),
    ("script", "SIGUSR1", "all", 1),
    ("torchrun", "SIGTERM", "all", 1),
}
MATRIX = product(("script", "train", "torchrun"), SIGNALS, ("script", "group", "all"), (0, 1))


@pytest.mark.parametrize(
    ("launcher", "name", "target", "workers"),
    [pytest.param(*row, marks=() if row in IN_CI else extended) for row in MATRIX],
)
def test_signal_saves_a_checkpoint(folder, launcher, name, target, workers):
    signum = signal.Signals[name]
    with start(folder, launcher, f"num_workers={workers}") as job:
        wait_for_steps(job, folder)
        assert len(job.list_alive()) == (1 + workers if launcher == "train" else 3 + 2 * workers)
        job.send(signum, target)
        assert_stops(job, folder, 1 if launcher == "torchrun" else 128 + signum)


@extended
def test_slow_zero_checkpoint_is_not_cut_short(folder):
    with start(folder, "script", f"deepspeed_config={zero(folder)}", SAVE_SECONDS="35") as job:
        wait_for_steps(job, folder)
        job.send(signal.SIGTERM, "all")
        assert_stops(job, folder, 143)


both = pytest.mark.parametrize("launcher", ["train", pytest.param("script", marks=extended)])


@both
def test_ctrl_c_that_arrives_twice_counts_once(folder, launcher):
    with start(folder, launcher, SAVE_SECONDS="2") as job:
        wait_for_steps(job, folder)
        for _ in range(2):
            os.killpg(job.pid, signal.SIGINT)
            time.sleep(0.1)
        assert_stops(job, folder, 130)


@both
def test_second_ctrl_c_ends_a_stuck_run(folder, launcher):
    (folder / "hang-save").touch()
    with start(folder, launcher) as job:
        wait_for_steps(job, folder)
        job.send(signal.SIGINT)
        hang(job, folder, "save")
        time.sleep(3 * DUPLICATE_SECONDS)
        job.send(signal.SIGINT)
        assert job.wait() == 130


@both
@pytest.mark.parametrize("workers", [1, pytest.param(0, marks=extended)])
def test_stuck_loader_does_not_prevent_the_checkpoint(folder, launcher, workers):
    with start(folder, launcher, f"num_workers={workers}") as job:
        wait_for_steps(job, folder)
        hang(job, folder, "data")
        time.sleep(1)  # uses up the prefetched batches
        job.send(signal.SIGTERM)
        assert_stops(job, folder, 143)


@extended
def test_frozen_worker_of_one_rank_does_not_prevent_a_zero_checkpoint(folder):
    with start(folder, "script", f"deepspeed_config={zero(folder)}") as job:
        wait_for_steps(job, folder)
        psutil.Process(job.pid).children()[1].children()[0].suspend()
        time.sleep(2)
        job.send(signal.SIGTERM)
        assert_stops(job, folder, 143)


@both
@pytest.mark.parametrize(
    "place", ["data", *(pytest.param(name, marks=extended) for name in ("import", "setup"))]
)
def test_signal_before_the_first_step_saves_nothing(folder, launcher, place):
    (folder / f"hang-{place}").touch()
    with start(folder, launcher) as job:
        hang(job, folder, place)
        job.send(signal.SIGUSR1)
        assert job.wait() == 128 + signal.SIGUSR1
        assert "Traceback" not in job.read_log()
    assert not (folder / "train/checkpoints").exists()


def test_job_survives_sighup_under_nohup_but_not_sigkill(folder):
    with start(folder, "script", NOHUP="1") as job:
        wait_for_steps(job, folder)
        job.send(signal.SIGHUP, "all")
        wait_for_steps(job, folder, 5)
        hang(job, folder, "data")
        job.send(signal.SIGKILL, "group")
        assert job.wait() == -signal.SIGKILL


@extended
def test_killed_rank_ends_the_job(folder):
    with start(folder, "script") as job:
        wait_for_steps(job, folder)
        job.list_alive()
        psutil.Process(job.pid).children()[1].kill()
        assert job.wait() == 137
        assert "was killed by signal 9" in job.read_log()


@pytest.mark.parametrize("fault", ["config", pytest.param("killed", marks=extended)])
def test_failure_of_one_node_stops_both_without_ssh(folder, fault):
    words = (*SCRIPT, *NODES, "--no_ssh", "--master_port", free_port(), "--node_rank")
    own = ["autoencoder=./not-mounted"] * (fault == "config")
    with start_job(folder, *words, 0) as first, start_job(folder, *words, 1, *own) as second:
        if fault == "killed":
            wait_for_steps(first, folder)
            psutil.Process(second.pid).children()[0].kill()
        assert (first.wait(), second.wait()) == (1, 2 if own else 137)
        assert f"rank 1 on {socket.gethostname()}".lower() in second.read_log().lower()


@extended
def test_signal_to_one_node_stops_both_without_ssh(folder):
    words = (*SCRIPT, *NODES, "--no_ssh", "--master_port", free_port(), "--node_rank")
    with start_job(folder, *words, 0) as first, start_job(folder, *words, 1) as second:
        wait_for_steps(first, folder)
        first.list_alive()
        second.send(signal.SIGTERM)
        assert_stops(first, folder, 143)
        assert second.wait() == 143


@pytest.mark.parametrize(
    "name", ["SIGINT", *(pytest.param(name, marks=extended) for name in ("SIGUSR1", "SIGKILL"))]
)
def test_nodes_of_a_hostfile_save_and_stop(folder, name):
    with start_job(folder, *SCRIPT, *NODES, PATH=install_pdsh(folder)) as job:
        wait_for_steps(job, folder)
        job.send(signal.Signals[name], "group")
        if name == "SIGKILL":
            job.wait()
            assert_saved(folder)
        else:
            assert_stops(job, folder, 128 + signal.Signals[name])


def test_recipe_stops_its_processes_and_resumes(folder):
    stages = [{"name": "train", "description": "DEMO", "minutes": 1}]
    recipe = {"out": str(folder), "stages": stages, "models": {"final": {"stage": "train"}}}
    (folder / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    program = """if True:
        import sys
        from pathlib import Path
        from demo_t2v.cli.errors import handle_cli_errors
        from demo_t2v.training.recipe.runner import Recipe, run_recipe
        with handle_cli_errors():
            list(run_recipe(Recipe.read(Path("recipe.yaml"), sys.argv[1:]), processes=2))
    """
    with start_job(folder, "-c", program) as job:
        wait_for_steps(job, folder)
        job.send(signal.SIGUSR1)
        assert_stops(job, folder, 128 + signal.SIGUSR1)
    steps = count_lines(folder / "train/metrics.jsonl") + 1
    with start_job(folder, "-c", program, f"num_steps={steps}") as job:
        assert job.wait() == 0, job.read_log()
    assert (folder / "final").is_dir()


@pytest.mark.parametrize(
    ("name", "target"), [("SIGTERM", "script"), pytest.param("SIGINT", "group", marks=extended)]
)
def test_generation_keeps_its_finished_videos(tmp_path, flat_folder, name, target):
    words = ("a car", "--model", flat_folder, "--steps", 1, "--frames", 2, "--repeat", 5000)
    manifest = tmp_path / "outputs/manifest.jsonl"
    with start_job(tmp_path, SCRIPT[0], "generate", "unused", "--num_gpus=2", "--", *words) as job:
        job.wait_until(lambda: count_lines(manifest) > 8)
        job.send(signal.Signals[name], target)
        assert job.wait() == 128 + signal.Signals[name]
        assert job.read_log().count("demo-t2v: ") == 1, job.read_log()
    recorded = {json.loads(line)["file"] for line in manifest.read_text("utf-8").splitlines()}
    assert {file.name for file in manifest.parent.iterdir()} == {*recorded, manifest.name}
