"""Trainings that end early leave what they learned, and say what to change."""

import json
import os
import pty
import re
import shlex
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
from helpers.tiny_task import TinyConfig, TinyTask, run
from helpers.tiny_training import checkpointed as config
from helpers.tiny_training import start_two, two_workers

RUINOUS = {"lr": 1e30, "warmup_steps": 0, "save_ckp_interval": 1, "lr_schedule": "constant"}


def saved(wanted: TinyConfig) -> list[str]:
    return sorted(folder.name for folder in wanted.log_dir.glob("checkpoints/*"))


def test_ruined_weights_are_neither_saved_nor_exported(tmp_path: Path) -> None:
    """Those of the last step, too, after which no other loss shows it."""
    for num_steps, problem in (
        (1, "the loss is not finite after step 1"),
        (6, "loss or gradient was not finite in steps 2 to 6"),
        (60, r"loss or gradient was not finite in steps 2 to 11 \(max_bad_steps\)"),
    ):
        wanted = config(tmp_path, **RUINOUS, num_steps=num_steps)
        remedy = r"; with a smaller lr than 1e\+30, the same command starts over"
        with pytest.raises(TrainingStopped, match=f"^{problem}{remedy}$") as stopped:
            run(wanted)
        assert stopped.value.code == 1
        assert saved(wanted) == []
        assert not (wanted.log_dir / "final").exists()


def test_a_smaller_rate_continues_from_the_last_good_checkpoint(tmp_path: Path) -> None:
    run(config(tmp_path, num_steps=4))
    wanted = config(tmp_path, **RUINOUS, num_steps=30)
    good = wanted.log_dir / "checkpoints/00000004"
    with pytest.raises(TrainingStopped, match=f"the same command continues from {good}, with"):
        run(wanted)
    lines = run(wanted.model_copy(update={"lr": 1e-2}))
    assert [line["step"] for line in lines] == list(range(5, 31))
    assert (wanted.log_dir / "final").is_dir()


def test_a_loss_that_rises_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Not all ruined weights have an infinite loss."""
    wanted = config(tmp_path, warmup_steps=0, save_ckp_interval=9, lr=10)
    run(wanted)
    (line,) = caplog.messages
    assert re.match("step 6: the loss of the first samples has risen from .*; lr 10 may be", line)


def test_after_damaged_clips_the_same_command_goes_on(tmp_path: Path) -> None:
    wanted = config(tmp_path, poison=range(12, 32, 4), num_steps=20, max_bad_steps=3)
    problem = "in steps 4 to 6 (max_bad_steps); with other clips it is finite, and the same command"
    with pytest.raises(TrainingStopped, match=f"{re.escape(problem)} continues from there$"):
        run(wanted)
    assert [line["step"] for line in run(wanted)] == list(range(7, 21))


def test_without_a_good_step_the_clips_are_to_blame(tmp_path: Path) -> None:
    wanted = config(tmp_path, poison=range(100), num_steps=3)
    with pytest.raises(TrainingStopped, match="in steps 1 to 3: the clips are damaged, or the wei"):
        run(wanted)


def test_most_steps_should_be_taken(tmp_path: Path) -> None:
    """Also of a run that is resumed after its last step."""
    wanted = config(tmp_path, poison=(0, 4, 12, 16), num_steps=6)
    for _ in range(2):
        with pytest.raises(TrainingStopped, match=r"^4 of 6 steps were skipped, .*00000006, and"):
            run(wanted)
        assert not (wanted.log_dir / "final").exists()


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> TinyConfig:
    """A run of eight steps with a checkpoint after the last one, not to be changed."""
    wanted = config(tmp_path_factory.mktemp("whole"), num_steps=8, save_ckp_interval=100)
    run(wanted)
    return wanted


class Failing(TinyTask):
    """Has no memory for the sixth step, the seventh loss: the first one is computed twice."""

    count = 0

    def loss(self, batch: Any) -> Any:
        self.count += 1
        if self.count == 7:
            activations = torch.zeros(9)
            self.activations = weakref.ref(activations)
            raise MemoryError("out of memory")
        assert self.count < 7 or self.activations() is None  # there is memory for the checkpoint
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
def test_an_error_keeps_the_last_step(
    kind: type[TinyTask], keys: dict[str, Any], error: Exception, whole: TinyConfig, tmp_path: Path
) -> None:
    wanted = whole.model_copy(update={"log_dir": tmp_path / "run"})
    broken = wanted.model_copy(update=keys)

    def read() -> None:
        for line in train(kind(broken), broken):
            if line["step"] == 5 and isinstance(error, LookupError):
                raise error

    with pytest.raises(type(error), match=str(error)):
        read()
    assert saved(wanted) == ["00000005"]
    run(wanted)
    assert metrics(wanted.log_dir) == metrics(whole.log_dir)
    assert_same_weights(wanted.log_dir / "final", whole.log_dir / "final")


def test_an_error_of_one_process_keeps_the_last_step_of_both(tmp_path: Path) -> None:
    """Sample 45 is the second process's, in the second micro-batch of the sixth step."""
    wanted = config(tmp_path, batch_size=8, gradient_accumulation=2, num_steps=8, missing=45)
    done = start_two(wanted)
    assert done.returncode != 0
    assert "ValueError: sample 45: cannot be read" in done.stderr
    assert saved(wanted) == ["00000002", "00000004", "00000005"]
    message = "stopped after step 5, as another process failed; the same command continues from"
    assert f"{message} there" in done.stderr
    lines = run(wanted.model_copy(update={"missing": None}))
    assert [line["step"] for line in lines] == [6, 7, 8]


def test_the_end_of_the_caller_ends_all_processes_after_a_checkpoint(tmp_path: Path) -> None:
    """Here it cannot print its lines any more."""
    wanted = config(tmp_path, num_steps=10_000, save_ckp_interval=10_000, pause=0.01)
    with two_workers(wanted) as workers:
        workers[0].stdout.close()
        codes = [worker.wait(TIMEOUT) for worker in workers]
        assert "BrokenPipeError" in workers[0].stderr.read()
    assert codes[0] != 0
    assert saved(wanted) == [f"{metrics(wanted.log_dir)[-1]['step']:08}"]


def test_a_training_needs_no_reader(tmp_path: Path) -> None:
    """`--json | head -1`."""
    piped = load(tmp_path, AUTOENCODER, "run", "num_steps=4")
    command = shlex.join([*COMMAND, "train", "--config", "run.yaml", "--json"])
    head = f"{command} | head -1"
    line = subprocess.check_output(head, shell=True, cwd=tmp_path, env=ENVIRONMENT, text=True)
    assert json.loads(line)["step"] == 1
    assert (piped.log_dir / "final").is_dir()


PROGRAM = """
import sys
from demo_t2v.cli.terminal import keep_streams, only_reports_on_stdout

keep_streams()
with only_reports_on_stdout() as report:
    print("begun", file=sys.stderr)
    input()
    for stream in (sys.stderr, sys.stdout, report):
        print("lost", file=stream, flush=True)
"""


def test_a_terminal_may_be_closed(tmp_path: Path) -> None:
    """Behind `nohup` or `disown`, which keep its signal away."""
    terminal, end = pty.openpty()
    streams = {"stdin": subprocess.PIPE, "stdout": end, "stderr": end}
    with started([sys.executable, "-c", PROGRAM], cwd=tmp_path, **streams) as process:
        os.close(end)
        assert os.read(terminal, 9) == b"begun\r\n"
        os.close(terminal)
        process.communicate("\n", timeout=TIMEOUT)
    assert process.returncode == 0
