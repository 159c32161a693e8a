"""Checkpoints: complete or absent, and runs that resume from one bit-exactly."""

import json
import os
import random
import re
import resource
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import pytest
import torch

from demo_t2v.config import ConfigError
from demo_t2v.training.checkpointing import validate_checkpoint
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.trainer import train
from helpers import in_process
from helpers.disks import use_poor_disk
from helpers.processes import started
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT, assert_one_line
from helpers.reference_packages import FOLDER as REFERENCES
from helpers.stages import AUTOENCODER, assert_same_weights, interrupt, load, metrics
from helpers.stages import run as run_stage
from helpers.tiny_task import TinyConfig, TinyTask, run
from helpers.tiny_training import WORKER
from helpers.tiny_training import checkpointed as config

BITSANDBYTES = REFERENCES / "bitsandbytes"
FILES = {
    "weights.safetensors": "the weights",
    "optimizer.safetensors": "the optimizer's state",
    "average.safetensors": "the averaged weights",
    "state.json": "the state of the run",
}
GROUP = """
import os, signal
from demo_t2v.cli import main
os.setsid()
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # `nohup` may have started the tests
print(os.getpid(), flush=True)
main()
"""
"""The program, in a process group that has its number and that it prints."""


def saved(wanted: Any) -> list[str]:
    return sorted(place.name for place in (wanted.log_dir / "checkpoints").iterdir())


def assert_same_run(one: Any, other: Any) -> None:
    assert metrics(one.log_dir) == metrics(other.log_dir)
    assert_same_weights(one.log_dir / "final", other.log_dir / "final")


@pytest.mark.slow
def test_a_run_killed_at_random_moments_resumes_bit_exactly(tmp_path: Path) -> None:
    """Also in the middle of writing a checkpoint."""
    whole, parts = (config(tmp_path / name, num_steps=80) for name in ("whole", "parts"))
    run(whole)
    parts.log_dir.parent.mkdir()
    file = tmp_path / "parts.json"
    file.write_text(parts.model_copy(update={"pause": 0.005}).model_dump_json())
    rng = random.Random(0)
    for _ in range(3):
        with started([PYTHON, WORKER, file], env=ENVIRONMENT, stdout=subprocess.PIPE) as process:
            assert len(list(islice(process.stdout, rng.randint(1, 9)))) > 0
            time.sleep(rng.random() / 20)
            process.kill()
            process.communicate(timeout=TIMEOUT)
        assert process.returncode == -signal.SIGKILL
        assert not (parts.log_dir / "final").exists()
        for place in (parts.log_dir / "checkpoints").glob("[0-9]*"):
            assert {file.name for file in place.iterdir()} == FILES.keys()
    run(parts)
    assert_same_run(parts, whole)


def test_a_folder_has_one_training_at_a_time(tmp_path: Path) -> None:
    """Until its process ends, also where a worker process outlives it."""
    first = load(tmp_path, AUTOENCODER | {"num_steps": 100_000, "num_workers": 1}, "run")
    words = ("train", "--config", "run.yaml")
    command = [PYTHON, "-c", GROUP, *words, "--json"]
    with started(command, cwd=tmp_path, env=ENVIRONMENT, stdout=subprocess.PIPE) as process:
        program = int(process.stdout.readline())
        assert process.stdout.readline()
        refused = in_process.run(tmp_path, *words)
        assert_one_line(refused, 2, f"{first.log_dir}: another training runs in this folder")
        with pytest.raises(ConfigError, match="another training runs"):
            run(config(tmp_path))
        assert process.stdout.readline()  # it goes on
        os.kill(program, signal.SIGKILL)
        process.wait(TIMEOUT)
        done = in_process.run(tmp_path, *words, "num_steps=1", "--resume", "none")
        assert done.returncode == 0, done.stderr
    assert not (first.log_dir / ".lock").exists()


@pytest.mark.parametrize("kind", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1])
def test_a_signal_to_all_processes_ends_the_program_after_a_checkpoint(
    tmp_path: Path, kind: signal.Signals
) -> None:
    """The program has ended when all processes that hold its output have: workers, too."""
    endless = load(tmp_path, AUTOENCODER | {"num_steps": 100_000, "num_workers": 2}, "endless")
    command = [PYTHON, "-c", GROUP, "train", "--config", "endless.yaml", "--json"]
    place = {"cwd": tmp_path, "env": ENVIRONMENT}
    with (
        (tmp_path / "errors").open("w") as errors,
        started(command, **place, stdout=subprocess.PIPE, stderr=errors) as process,
    ):
        group = int(process.stdout.readline())
        steps = [json.loads(process.stdout.readline())["step"]]
        os.killpg(group, kind)
        if kind == signal.SIGTERM:  # a launcher passes on what the whole group has had
            time.sleep(0.05)
            with suppress(ProcessLookupError):
                os.killpg(group, kind)
        steps += [json.loads(line)["step"] for line in process.stdout]
        code = process.wait(TIMEOUT)
    said = (tmp_path / "errors").read_text()
    assert code == 128 + kind, said
    assert said.splitlines()[-1].startswith(f"demo-t2v: {kind.name}: stopped after step")
    assert said.count("demo-t2v: ") == 1
    (last,) = (endless.log_dir / "checkpoints").iterdir()
    assert {file.name for file in last.iterdir()} == FILES.keys()
    assert steps == list(range(1, int(last.name) + 1))


def test_a_full_disk_leaves_earlier_checkpoints_whole(tmp_path: Path) -> None:
    """As a full disk, a limit on the size of files lets a write begin and then fail."""
    full = load(tmp_path, AUTOENCODER, "full", "num_steps=1")
    run_stage(full)
    place = full.log_dir / "checkpoints/00000001"
    before = {file.name: file.read_bytes() for file in place.iterdir()}
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    size = len(before["optimizer.safetensors"]) - 1000
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        done = in_process.run(tmp_path, "train", "--config", "full.yaml", "num_steps=2")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert done.returncode == 1
    assert re.search(
        r"resumes after step 1 of 2\n.*optimizer\.safetensors.*File too large.*\n\Z", done.stderr
    )
    assert saved(full) == ["00000001"]
    assert {file.name: file.read_bytes() for file in place.iterdir()} == before


def test_a_poor_disk_keeps_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_poor_disk(monkeypatch)
    first = config(tmp_path, num_steps=4)
    run(first)
    assert saved(first) == ["00000002", "00000004"]
    run(config(tmp_path))
    assert saved(first) == ["00000002", "00000004", "00000006"]
    assert [line["step"] for line in metrics(first.log_dir)] == [1, 2, 3, 4, 5, 6]


def test_a_checkpoint_that_cannot_be_written_ends_no_training_before_its_last_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Here another process cannot write the second and the third one."""
    wanted = config(tmp_path, keep_last=1, log_interval=9)
    anywhere, calls = Engine.any, count(1)
    # Two agreements for each checkpoint.
    monkeypatch.setattr(Engine, "any", lambda self, flag: anywhere(self, flag) or next(calls) > 3)
    with pytest.raises(OSError, match=r"00000006.*: a process could not write its position"):
        run(wanted)
    (warning,) = caplog.messages
    assert warning.endswith("its position; the training goes on without this checkpoint")
    assert saved(wanted) == ["00000002"]
    monkeypatch.undo()
    run(wanted)
    assert saved(wanted) == ["00000006"]


def test_old_checkpoints_make_room_for_a_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = config(tmp_path, num_steps=10, keep_every=4)
    spaces = iter([10**9] * 3 + [1000] * 9)  # before each but the first one
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=next(spaces)))
    run(wanted)
    assert saved(wanted) == ["00000004", "00000008", "00000010"]


def test_a_line_comes_after_the_checkpoint_of_its_step(tmp_path: Path) -> None:
    """So an error of its reader does not lose the checkpoint."""
    wanted = config(tmp_path, log_interval=2)
    for line in train(TinyTask(wanted), wanted):
        assert saved(wanted)[-1] == f"{line['step']:08d}"


def test_the_trained_model_is_complete_or_absent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut(_: TinyTask, folder: Path) -> None:
        folder.mkdir(parents=True)
        (folder / "part").touch()
        raise KeyboardInterrupt

    wanted = config(tmp_path)
    final = wanted.log_dir / "final"
    with monkeypatch.context() as patch:
        patch.setattr(TinyTask, "export", cut)
        with pytest.raises(KeyboardInterrupt):
            run(wanted)
    assert [path.name for path in wanted.log_dir.glob("*final*")] == []
    run(wanted)
    (final / "README.md").write_text("a model card")
    run(wanted)
    assert {file.name for file in final.iterdir()} == {"model.safetensors", "README.md"}


def test_the_last_ones_and_every_so_many_are_kept(tmp_path: Path) -> None:
    """What an interruption left is cleared away."""
    wanted = config(tmp_path, num_steps=12, keep_last=2, keep_every=4)
    left = wanted.log_dir / "checkpoints/.00000008.partial"
    left.mkdir(parents=True)
    (left / "weights.safetensors").write_bytes(b"half")
    run(wanted)
    assert saved(wanted) == ["00000004", "00000008", "00000010", "00000012"]


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> TinyConfig:
    """A run of six steps with checkpoints after two, four and six, not to be changed."""
    wanted = config(tmp_path_factory.mktemp("whole"))
    run(wanted)
    return wanted


@pytest.fixture
def copy(whole: TinyConfig, tmp_path: Path) -> TinyConfig:
    shutil.copytree(whole.log_dir, tmp_path / "run")
    return config(tmp_path)


@pytest.fixture
def broken(copy: TinyConfig) -> Path:
    """The last of the copy's checkpoints, after four steps, to be damaged."""
    shutil.rmtree(copy.log_dir / "checkpoints/00000006")
    return copy.log_dir / "checkpoints/00000004"


def test_later_checkpoints_than_the_given_one_or_none_are_put_aside(
    whole: TinyConfig, copy: TinyConfig
) -> None:
    lines = run(copy, resume=copy.log_dir / "checkpoints/00000002")
    assert [line["step"] for line in lines] == [3, 4, 5, 6]
    later = ["00000004", "00000004.old", "00000006", "00000006.old"]
    assert saved(copy) == ["00000002", *later]
    assert_same_run(copy, whole)
    assert len(run(copy, resume="none")) == 6
    assert "00000002.old" in saved(copy)
    assert_same_run(copy, whole)


def test_a_checkpoint_of_another_training_is_refused(whole: TinyConfig) -> None:
    message = r"00000006: holds another architecture: 0.weight is \(16, 4\), .* \(20, 4\)"
    with pytest.raises(ConfigError, match=message):
        run(whole.model_copy(update={"width": 20}))
    with pytest.raises(ConfigError, match="was made with optimizer adamw, not muon"):
        run(whole.model_copy(update={"optimizer": "muon"}))


@pytest.mark.parametrize(
    ("optimizer", "stop"),
    [
        ("adamw", 3),
        ("muon", 6),
        ("adamw", 9),
        pytest.param(
            "adamw8bit",
            6,
            marks=pytest.mark.skipif(not BITSANDBYTES.is_dir(), reason="`make slow` installs it"),
        ),
    ],
)
def test_a_resumed_run_has_the_losses_of_an_uninterrupted_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, optimizer: str, stop: int
) -> None:
    """With bad steps, averaging and accumulation; checkpoints lie between the log lines."""
    settings = {"optimizer": optimizer, "poison": (9, 23), "log_interval": 3, "num_steps": 10}
    settings |= {"gradient_accumulation": 2}
    if optimizer == "adamw8bit":
        (tmp_path / "bitsandbytes").symlink_to(BITSANDBYTES)  # without the packages beside it
        monkeypatch.syspath_prepend(tmp_path)
        settings["width"] = 1024  # smaller weights have a state of 32 bits
    whole, parts = (config(tmp_path / name, **settings) for name in ("whole", "parts"))
    for wanted in (whole, parts):
        wanted.log_dir.parent.mkdir()
    run(whole)
    stopped = train(TinyTask(parts), parts)
    list(islice(stopped, stop // 3))
    interrupt(stopped)
    with (parts.log_dir / "metrics.jsonl").open("a") as stream:
        stream.write('{"step": 4, "lo')  # a line that was cut short
    torch.manual_seed(99)  # whatever was drawn in between
    run(parts)
    assert_same_run(parts, whole)
    assert sum(line["skipped"] for line in metrics(whole.log_dir)) == 2


class Streaming(TinyTask):
    """Reads its samples from a stream, whatever it is asked for; the stream is the task itself."""

    def __init__(self, wanted: TinyConfig) -> None:
        super().__init__(wanted)
        self.samples, self.place, self.seen = self, 0, list[int]()

    def state_dict(self) -> dict[str, int]:
        return {"place": self.place}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.place = state["place"]

    def batch(self, places: range) -> Any:
        first, self.place = self.place, self.place + len(places)
        self.seen.append(first)
        return super().batch(range(first, self.place))


def test_a_stream_resumes_after_the_last_trained_sample(tmp_path: Path) -> None:
    """Not behind the micro-batch that was made ahead, nor from the beginning."""
    wanted = config(tmp_path, num_steps=4, gradient_accumulation=2)
    list(train(Streaming(wanted), wanted))
    data = wanted.log_dir / "checkpoints/00000002/data-0.json"
    assert json.loads(data.read_text()) == {"place": 8}
    task = Streaming(wanted)
    list(train(task, wanted, data.parent))
    assert [place for place in task.seen if place < 16] == [8, 10, 12, 14]


def test_another_batch_size_goes_on_with_the_next_sample(copy: TinyConfig) -> None:
    bigger = copy.model_copy(update={"num_steps": 8, "batch_size": 6})
    task = TinyTask(bigger)
    task.batch = Mock(wraps=task.batch)
    list(train(task, bigger))
    assert task.batch.call_args_list == [call(range(24, 30)), call(range(30, 36))]


def test_the_next_batch_is_made_while_a_step_is_taken(tmp_path: Path) -> None:
    made = [threading.Event() for _ in range(3)]
    waits: list[bool] = []

    class Waiting(TinyTask):
        def batch(self, places: range) -> Any:
            number = places.start // 4
            made[number].set()
            return number, super().batch(places)

        def loss(self, batch: Any) -> Any:
            number, samples = batch
            waits.append(made[min(number + 1, 2)].wait(TIMEOUT))
            return super().loss(samples)

    wanted = config(tmp_path, num_steps=3)
    list(train(Waiting(wanted), wanted))
    assert all(waits)


def cut(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-10])


@pytest.mark.parametrize(("kind", "damage"), [("missing", Path.unlink), ("damaged", cut)])
@pytest.mark.parametrize("name", FILES)
def test_the_last_whole_checkpoint_is_taken_and_a_given_one_should_be_whole(
    name: str,
    kind: str,
    damage: Callable[[Path], None],
    whole: TinyConfig,
    broken: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    damage(broken / name)
    copy, before = config(broken.parents[2]), broken.with_name("00000002")
    flaw = f"{broken / name}: is {kind}; it holds {FILES[name]}"
    with pytest.raises(ConfigError, match=re.escape(f"{flaw}; the last complete one is {before}")):
        run(copy, resume=broken)
    run(copy)
    assert caplog.messages == [f"{flaw}; the steps after {before} are repeated"]
    assert_same_run(copy, whole)
    assert broken.with_name("00000004.old").is_dir()  # what is left of it


def test_no_checkpoint_is_whole(copy: TinyConfig, broken: Path) -> None:
    for place in broken.parent.iterdir():
        file = place / "optimizer.safetensors"
        file.write_bytes(b"\0" * file.stat().st_size)
    line = f"{broken}/optimizer.safetensors: is damaged; it holds the optimizer's state; no"
    with pytest.raises(ConfigError, match=f"{re.escape(line)}.*--resume none starts over"):
        run(copy)
    with pytest.raises(ConfigError, match="no other one is complete"):
        run(copy, resume=broken)
    with pytest.raises(ConfigError, match=f"{copy.log_dir}: is no checkpoint"):
        run(copy, resume=copy.log_dir)


def test_what_other_processes_write_is_missed_too(broken: Path) -> None:
    state = json.loads((broken / "state.json").read_text())
    assert state["files"] == sorted(FILES.keys() - {"state.json"})
    for name, what, file in (
        ("data-1.json", "the position in the data", "data-1.json"),
        ("deepspeed", "DeepSpeed's optimizer state", "deepspeed/bf16_zero_pp_rank_0.pt"),
    ):
        (broken / "state.json").write_text(json.dumps(state | {"files": [name]}))
        (broken / file).parent.mkdir(exist_ok=True)
        assert validate_checkpoint(broken) == f"{broken / name}: is missing; it holds {what}"
        (broken / file).write_text("{}")
        assert validate_checkpoint(broken) is None


def test_a_checkpoint_of_version_2_resumes(whole: TinyConfig, broken: Path) -> None:
    """It does not say how many steps were skipped in all."""
    file = broken / "state.json"
    state = json.loads(file.read_text()) | {"version": 2}
    del state["progress"]["all_skipped"]
    file.write_text(json.dumps(state))
    copy = config(broken.parents[2])
    assert len(run(copy)) == 2
    assert_same_run(copy, whole)


def test_a_finished_run_is_only_exported_again(
    whole: TinyConfig, copy: TinyConfig, caplog: pytest.LogCaptureFixture
) -> None:
    shutil.rmtree(copy.log_dir / "final")
    assert run(copy) == []
    assert_same_run(copy, whole)
    assert run(copy.model_copy(update={"num_steps": 4})) == []
    finished, shorter = caplog.messages
    assert finished == (
        f"{copy.log_dir}/checkpoints/00000006: has taken all 6 steps (num_steps), there is "
        "nothing to train, and final/ is written from it; a larger num_steps continues, "
        "--resume none starts over"
    )
    assert "00000006: is at step 6, beyond num_steps 4; nothing is trained" in shorter
