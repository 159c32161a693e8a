"""`stall_timeout` ends a command whose steps have stopped, and nothing else."""

import json
import re
import shutil
import signal
import socket
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.config import load
from demo_t2v.core.signals import stop_on_signals
from demo_t2v.training import shutdown, trainer
from demo_t2v.training.config import AnyTrainConfig, MotionTokenTrainConfig
from demo_t2v.training.motion_tokens import has_interrupted_run
from helpers import in_process, program
from helpers.forked_jobs import start_job
from helpers.program import ROOT, assert_one_line
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import checkpointed, zero

CONFIG = {
    "task": "denoiser",
    "log_dir": "run",
    "num_steps": 100_000,
    "batch_size": 2,
    "lr": 1e-4,
    "num_frames": 2,
    "resolution": 32,
    "text_motion_weight": 0,
    "regularization_weight": 0,
    "log_interval": 1,
    "save_ckp_interval": 2,
    "tensorboard": None,
    "train_dataset": {"type": "custom", "class": "blocking_clips:Clips"},
}
DATASET = """
import threading
from pathlib import Path
import numpy as np
from demo_t2v.data.clips import CaptionedClip

class Clips:
    def __init__(self, sampling):
        pass

    def __len__(self):
        return 100_000

    def clip(self, index, seed):
        if Path("block").exists() and Path("run/checkpoints/00000002").exists():
            threading.Event().wait()
        return CaptionedClip(np.full((2, 32, 32, 3), index % 256, np.uint8), "a frog", str(index))
"""
TRAIN = ("train", "--config", "train.yaml")


@pytest.fixture
def folder(flat_folder, tmp_path):
    (tmp_path / "train.yaml").write_text(json.dumps(CONFIG | {"base": str(flat_folder)}), "utf-8")
    (tmp_path / "blocking_clips.py").write_text(DATASET, "utf-8")
    return tmp_path


class Ticks(threading.Event):
    """Replaces the watchdog's event, so that time passes only when a test calls `advance`."""

    def __init__(self):
        super().__init__()
        self.changed = threading.Condition()
        self.pending = 0
        self.is_watching = False

    def wait(self, timeout):
        with self.changed:
            self.pending -= self.is_watching * timeout
            self.is_watching = True
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.pending > 0 or self.is_set())
            return self.is_set()

    def set(self):
        with self.changed:
            super().set()
            self.changed.notify_all()

    def advance(self, seconds):
        with self.changed:
            self.pending += seconds
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.pending <= 0 or self.is_set())


@pytest.fixture
def ticks(monkeypatch):
    ticks = Ticks()
    fake = Mock(wraps=threading, Event=lambda: ticks)
    monkeypatch.setattr(shutdown, "threading", fake)
    return ticks


@pytest.fixture
def exits(ticks, monkeypatch):
    """The watchdog's calls to `exit_by_force`."""
    exit_by_force = Mock(side_effect=lambda *_: ticks.set())
    monkeypatch.setattr(shutdown, "exit_by_force", exit_by_force)
    return exit_by_force.call_args_list


def test_slow_work_between_steps_ends_the_command(tmp_path, ticks, exits):
    config = checkpointed(tmp_path, stall_timeout=60)
    with stop_on_signals():
        for record in trainer.train(TinyTask(config), config):
            ticks.advance(61 if record["step"] == 5 else 59)
    ((code, message),) = [call.args for call in exits]
    assert code == 1
    checkpoint = tmp_path / "run/checkpoints/00000004"
    for part in (f"rank 0 on {socket.gethostname()}", "60 s", "step 5", str(checkpoint)):
        assert part in message
    assert "in test_slow_work_between_steps_ends_the_command" in message


def test_resumed_run_names_the_checkpoint_that_it_started_from(tmp_path, ticks, exits):
    run(checkpointed(tmp_path, num_steps=2))
    ticks.clear()
    with stop_on_signals():
        run(checkpointed(tmp_path, stall_timeout=60), on_step=lambda _: ticks.advance(61))
    assert f"checkpoint is {tmp_path / 'run/checkpoints/00000002'}." in exits[0].args[1]


def test_time_before_the_first_and_after_the_last_step_does_not_count(
    tmp_path, ticks, exits, monkeypatch
):
    class SlowTask(TinyTask):
        def loss(self, batch):
            ticks.advance(600)
            self.loss = super().loss
            return self.loss(batch)

    monkeypatch.setattr(trainer, "compute_validation_loss", lambda _: ticks.advance(600) or {})
    config = checkpointed(tmp_path, stall_timeout=60, log_interval=100)
    with stop_on_signals():
        list(trainer.train(SlowTask(config), config))
    assert ticks.is_watching
    assert exits == []


def test_python_program_is_never_ended(tmp_path, ticks):
    run(checkpointed(tmp_path, stall_timeout=60))
    assert not ticks.is_watching


@pytest.mark.slow
@pytest.mark.usefixtures("quick_models")
def test_key_can_be_added_to_a_run_and_spares_a_program_that_hosts_the_cli(folder, ticks):
    words = (*TRAIN, "train_dataset={type: sprites, clips: 2}")
    in_process.run(folder, *words, "num_steps=1")
    done = in_process.run(folder, *words, "num_steps=2", "stall_timeout=60")
    assert "Resuming after step 1" in done.stderr
    assert "stall_timeout" not in done.stderr
    assert not ticks.is_watching


@pytest.mark.parametrize("value", ["0", "-5", "soon", "nan"])
def test_invalid_timeout_is_refused(folder, value):
    done = in_process.run(folder, *TRAIN, f"stall_timeout={value}")
    assert_one_line(done, 2, "stall_timeout", value)


@pytest.mark.parametrize("file", ["train.yaml", ROOT / "configs/t2v_train_deepspeed.yaml"])
def test_ddp_timeout_gets_a_hint(folder, file):
    shutil.copytree(ROOT / "ds_configs", folder / "ds_configs")
    done = in_process.run(folder, "train", "--config", file, "ddp_timeout=1800")
    assert done.returncode == 2
    assert "did you mean stall_timeout?" in done.stderr


def test_official_config_accepts_the_key(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    official = Path("configs/t2v_train_deepspeed.yaml")
    assert load(AnyTrainConfig, official, ["stall_timeout=1800"]).stall_timeout == 1800
    edited = tmp_path / "edited.yaml"
    edited.write_text(f"{official.read_text('utf-8')}\nstall_timeout: 1800\n", "utf-8")
    assert load(AnyTrainConfig, edited).stall_timeout == 1800


def test_interrupted_motion_token_run_of_0_20_keeps_its_name(tmp_path, monkeypatch):
    reader = "demo_t2v.training.motion_tokens.read_motion_clip"
    monkeypatch.setattr(reader, lambda *_: memoryview(b""))  # the clip adds nothing to the hash
    (tmp_path / "95a79b275bc7b6e4").mkdir()
    config = MotionTokenTrainConfig(name="hop", log_dir=tmp_path)
    assert has_interrupted_run(config, Mock(fingerprint="a"), [tmp_path / "clip.mp4"])


def assert_resumes(folder, log):
    step = int(re.findall(r"The last checkpoint is run.checkpoints.(\d+)\.", log)[0])
    done = program.run(folder, *TRAIN, f"num_steps={step + 1}")
    assert done.returncode == 0, done.stderr
    assert f"Resuming after step {step} " in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("workers", [pytest.param(0, marks=pytest.mark.extended), 1])
def test_blocked_dataset_ends_the_process_without_saving(folder, workers):
    (folder / "block").touch()
    done = program.run(folder, *TRAIN, "stall_timeout=10", f"num_workers={workers}")
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].startswith("demo-t2v: Training stalled: rank 0")
    assert "in _wait_for_load" in done.stderr
    assert all(int(path.name) % 2 == 0 for path in folder.glob("run/checkpoints/*"))
    (folder / "block").unlink()
    assert_resumes(folder, done.stderr)


@needs_launcher
@needs_deepspeed
@pytest.mark.extended
def test_frozen_rank_ends_the_job(folder):
    script = (ROOT / "scripts/launch.py", "train", "train.yaml", "--num_gpus=2", "--")
    with start_job(folder, *script, f"deepspeed_config={zero(folder)}", "stall_timeout=15") as job:
        job.wait_until((folder / "run/checkpoints/00000002").exists)
        frozen = max(job.list_alive(), key=lambda process: (process.create_time(), process.pid))
        frozen.send_signal(signal.SIGSTOP)
        job.wait_until(lambda: "Another rank" in job.read_log())
        frozen.kill()  # the launcher would wait for 30 seconds
        assert job.wait() != 0
    assert_resumes(folder, job.read_log())
