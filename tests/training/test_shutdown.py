"""Tests that runs which stop early keep their progress and report a fix."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

from demo_t2v.training.trainer import TrainingStopped, train
from helpers.processes import started
from helpers.program import COMMAND, ENVIRONMENT, TIMEOUT
from helpers.stages import AUTOENCODER, assert_same_weights, load, metrics
from helpers.systems import needs_bash, needs_launcher, needs_posix, path_pattern
from helpers.tiny_task import TinyConfig, TinyTask, run
from helpers.tiny_training import checkpointed as config
from helpers.tiny_training import start_two, two_workers

DIVERGING = {"lr": 1e30, "warmup_steps": 0, "save_ckp_interval": 1, "lr_schedule": "constant"}


def saved(run_config: TinyConfig) -> list[str]:
    return sorted(folder.name for folder in run_config.log_dir.glob("checkpoints/*"))


@pytest.mark.parametrize(
    ("num_steps", "names"),
    [(1, "after step 1"), (6, "steps 2 to 6"), (60, "steps 2 to 11 .max_bad_steps")],
)
def test_diverged_weights_are_neither_saved_nor_exported(
    tmp_path: Path, num_steps: int, names: str
) -> None:
    """This includes divergence in the last step, where no later loss would reveal it."""
    run_config = config(tmp_path, **DIVERGING, num_steps=num_steps)
    with pytest.raises(TrainingStopped, match=rf"{names}.*`lr` below 1e\+30.*start over") as stop:
        run(run_config)
    assert stop.value.code == 1
    assert saved(run_config) == []
    assert not (run_config.log_dir / "final").exists()


def test_lower_lr_resumes_from_the_last_good_checkpoint(tmp_path: Path) -> None:
    run(config(tmp_path, num_steps=4))
    run_config = config(tmp_path, **DIVERGING, num_steps=30)
    good = run_config.log_dir / "checkpoints/00000004"
    with pytest.raises(
        TrainingStopped, match=path_pattern(f"same command to resume from {good} (loss")
    ):
        run(run_config)
    lines = run(run_config.model_copy(update={"lr": 1e-2}))
    assert [line["step"] for line in lines] == list(range(5, 31))
    assert (run_config.log_dir / "final").is_dir()


def test_rising_loss_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Diverged weights do not always produce a non-finite loss."""
    run_config = config(tmp_path, warmup_steps=0, save_ckp_interval=9, lr=10)
    run(run_config)
    (line,) = caplog.messages
    assert re.match(r"Step 6: .* rose .*lr: 10\b", line)


def test_run_resumes_after_corrupt_clips(tmp_path: Path) -> None:
    run_config = config(tmp_path, poison=range(12, 32, 4), num_steps=20, max_bad_steps=3)
    with pytest.raises(TrainingStopped, match=r"steps 4 to 6 .max_bad_steps.*other clips.*resume"):
        run(run_config)
    assert [line["step"] for line in run(run_config)] == list(range(7, 21))


def test_run_without_a_finite_step_blames_the_inputs(tmp_path: Path) -> None:
    run_config = config(tmp_path, poison=range(100), num_steps=3)
    with pytest.raises(TrainingStopped, match=r"steps 1 to 3.* clips .*initial weights"):
        run(run_config)


@pytest.mark.parametrize("resumed_step", [4, 6])
def test_skipped_last_steps_do_not_fail_a_resumed_run(tmp_path: Path, resumed_step: int) -> None:
    run_config = config(tmp_path, poison=(16, 20))
    run(run_config)
    final = run_config.log_dir / "final/model.safetensors"
    expected = final.read_bytes()
    run(run_config, resume=run_config.log_dir / f"checkpoints/{resumed_step:08}")
    assert final.read_bytes() == expected


def test_run_fails_if_most_steps_are_skipped(tmp_path: Path) -> None:
    """The run also fails if it is resumed after its last step."""
    run_config = config(tmp_path, poison=(0, 4, 12, 16), num_steps=6)
    for _ in range(2):
        with pytest.raises(TrainingStopped, match=r"^4 of 6 steps were skipped .*00000006\. To"):
            run(run_config)
        assert not (run_config.log_dir / "final").exists()


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> TinyConfig:
    """A shared, read-only run of eight steps with one final checkpoint."""
    run_config = config(tmp_path_factory.mktemp("whole"), num_steps=8, save_ckp_interval=100)
    run(run_config)
    return run_config


class Failing(TinyTask):
    """Runs out of memory in step 6, which is the seventh loss call because of the probe batch."""

    count = 0

    def loss(self, batch: Any) -> Any:
        self.count += 1
        if self.count == 7:
            activations = torch.zeros(9)
            self.activations = weakref.ref(activations)
            raise MemoryError("out of memory")
        assert self.count < 7 or self.activations() is None  # freed before the checkpoint is saved
        return super().loss(batch)


@pytest.mark.parametrize(
    ("kind", "keys", "error"),
    [
        (TinyTask, {"missing": 21}, ValueError("sample 21: cannot be read")),
        (Failing, {}, MemoryError("out of memory")),
        (TinyTask, {}, LookupError("of the caller")),
    ],
    ids=["data", "memory", "caller"],
)
def test_error_saves_the_last_completed_step(
    kind: type[TinyTask],
    keys: dict[str, Any],
    error: Exception,
    reference: TinyConfig,
    tmp_path: Path,
) -> None:
    run_config = reference.model_copy(update={"log_dir": tmp_path / "run"})
    broken = run_config.model_copy(update=keys)

    def read() -> None:
        for line in train(kind(broken), broken):
            if line["step"] == 5 and isinstance(error, LookupError):
                raise error

    with pytest.raises(type(error), match=str(error)):
        read()
    assert saved(run_config) == ["00000005"]
    run(run_config)
    assert metrics(run_config.log_dir) == metrics(reference.log_dir)
    assert_same_weights(run_config.log_dir / "final", reference.log_dir / "final")


@needs_launcher
def test_error_on_one_rank_saves_the_last_completed_step(tmp_path: Path) -> None:
    """Sample 45 belongs to rank 1, in the second micro-batch of step 6."""
    run_config = config(tmp_path, batch_size=8, gradient_accumulation=2, num_steps=8, missing=45)
    done = start_two(run_config)
    assert done.returncode != 0
    assert "ValueError: sample 45: cannot be read" in done.stderr
    assert saved(run_config) == ["00000002", "00000004", "00000005"]
    assert re.search("after step 5 .*another process.* resume", done.stderr)
    lines = run(run_config.model_copy(update={"missing": None}))
    assert [line["step"] for line in lines] == [6, 7, 8]


@needs_launcher
def test_caller_exit_stops_all_ranks_after_a_checkpoint(tmp_path: Path) -> None:
    """The caller fails here because its stdout is closed."""
    run_config = config(tmp_path, num_steps=10_000, save_ckp_interval=10_000, pause=0.01)
    with two_workers(run_config) as workers:
        workers[0].stdout.close()
        codes = [worker.wait(TIMEOUT) for worker in workers]
        assert "BrokenPipeError" in workers[0].stderr.read()
    assert codes[0] != 0
    assert saved(run_config) == [f"{metrics(run_config.log_dir)[-1]['step']:08}"]


@needs_bash
def test_training_continues_after_output_pipe_closes(tmp_path: Path) -> None:
    """Runs `demo-t2v train --json | head -1`."""
    piped = load(tmp_path, AUTOENCODER, "run", "num_steps=4")
    command = shlex.join([*COMMAND, "train", "--config", "run.yaml", "--json"])
    head = f"{command} | head -1"
    line = subprocess.check_output(head, shell=True, cwd=tmp_path, env=ENVIRONMENT, text=True)
    assert json.loads(line)["step"] == 1
    assert (piped.log_dir / "final").is_dir()


PROGRAM = """
import sys
from demo_t2v.cli.streams import protect_standard_streams, reserve_stdout

protect_standard_streams()
with reserve_stdout() as report:
    print("begun", file=sys.stderr)
    input()
    for stream in (sys.stderr, sys.stdout, report):
        print("lost", file=stream, flush=True)
"""


@needs_posix("pseudo-terminals")
def test_program_survives_a_closed_terminal(tmp_path: Path) -> None:
    """This happens with `nohup` or `disown`, which suppress SIGHUP."""
    terminal, end = os.openpty()
    streams = {"stdin": subprocess.PIPE, "stdout": end, "stderr": end}
    with started([sys.executable, "-c", PROGRAM], cwd=tmp_path, **streams) as process:
        os.close(end)
        assert os.read(terminal, 9) == b"begun\r\n"
        os.close(terminal)
        process.communicate("\n", timeout=TIMEOUT)
    assert process.returncode == 0


@needs_posix("signals")
def test_signal_is_not_lost_when_the_caller_closes_the_run(tmp_path: Path) -> None:
    """A time budget closes a run to change its schedule, and would otherwise start the next one."""
    run_config = config(tmp_path)
    records = train(TinyTask(run_config), run_config)
    next(records)
    signal.raise_signal(signal.SIGUSR1)
    with pytest.raises(TrainingStopped, match="SIGUSR1: Training stopped after step 1"):
        records.close()
    assert saved(run_config) == ["00000001"]
