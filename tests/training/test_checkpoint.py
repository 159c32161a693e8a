"""Tests for atomic checkpoints and bit-exact resumption."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import pytest
import torch

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.training.checkpoint_validation import validate_checkpoint
from demo_t2v.training.trainer import train
from helpers import in_process
from helpers.disks import use_poor_disk
from helpers.processes import started
from helpers.program import ENVIRONMENT, PYTHON, TIMEOUT, assert_one_line
from helpers.reference_packages import FOLDER as REFERENCES
from helpers.run_files import CHECKPOINT, list_warnings, on_rename, refused
from helpers.stages import AUTOENCODER, assert_same_weights, interrupt, load, metrics
from helpers.stages import run as run_stage
from helpers.systems import link_or_copy, needs_fork, needs_posix, needs_signals
from helpers.tiny_task import TinyConfig, TinyTask, run
from helpers.tiny_training import WORKER
from helpers.tiny_training import checkpointed as config

BITSANDBYTES = REFERENCES / "bitsandbytes"
FILES = {"weights.safetensors", "optimizer.safetensors", "average.safetensors", "state.json"}
GROUP = """
import os, signal
from demo_t2v.cli import main
os.setsid()
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # `nohup` may have started the tests
print(os.getpid(), flush=True)
main()
"""
"""Runs the CLI in a new process group and prints the group's id."""


def saved(run_config: Any) -> list[str]:
    return sorted(place.name for place in (run_config.log_dir / "checkpoints").iterdir())


def assert_same_run(one: Any, other: Any) -> None:
    assert metrics(one.log_dir) == metrics(other.log_dir)
    assert_same_weights(one.log_dir / "final", other.log_dir / "final")


@pytest.mark.slow
def test_a_run_killed_at_random_moments_resumes_bit_exactly(tmp_path: Path) -> None:
    """The kill may also happen while a checkpoint is being written."""
    reference, interrupted = (config(tmp_path / name, num_steps=40) for name in ("whole", "parts"))
    run(reference)
    interrupted.log_dir.parent.mkdir()
    file = tmp_path / "parts.json"
    file.write_text(interrupted.model_copy(update={"pause": 0.005}).model_dump_json())
    rng = random.Random(0)
    for _ in range(3):
        with started([PYTHON, WORKER, file], env=ENVIRONMENT, stdout=subprocess.PIPE) as process:
            assert len(list(islice(process.stdout, rng.randint(1, 9)))) > 0
            time.sleep(rng.random() / 20)
            process.kill()
            process.communicate(timeout=TIMEOUT)
        assert process.returncode != 0
        assert not (interrupted.log_dir / "final").exists()
        for place in (interrupted.log_dir / "checkpoints").glob("[0-9]*"):
            assert {file.name for file in place.iterdir()} == FILES
    run(interrupted)
    assert_same_run(interrupted, reference)


@needs_fork
def test_log_dir_allows_one_run_at_a_time(tmp_path: Path) -> None:
    """The lock is released when the process dies, even if a worker outlives it."""
    first = load(tmp_path, AUTOENCODER | {"num_steps": 100_000, "num_workers": 1}, "run")
    words = ("train", "--config", "run.yaml")
    command = [PYTHON, "-c", GROUP, *words, "--json"]
    with started(command, cwd=tmp_path, env=ENVIRONMENT, stdout=subprocess.PIPE) as process:
        program = int(process.stdout.readline())
        assert process.stdout.readline()
        refused = in_process.run(tmp_path, *words)
        assert_one_line(refused, 2, f"Another training run is using {first.log_dir}")
        with pytest.raises(ConfigError, match="Another training run is using"):
            run(config(tmp_path))
        assert process.stdout.readline()  # the first run continues
        os.kill(program, signal.SIGKILL)
        process.wait(TIMEOUT)
        done = in_process.run(tmp_path, *words, "num_steps=1", "warmup_steps=0", "--resume", "none")
        assert done.returncode == 0, done.stderr
    assert not (first.log_dir / ".lock").exists()


@needs_signals
@pytest.mark.parametrize(
    "name",
    [
        "SIGTERM",
        "SIGINT",
        pytest.param("SIGHUP", marks=pytest.mark.slow),
        pytest.param("SIGUSR1", marks=pytest.mark.slow),
    ],
)
def test_signal_to_the_process_group_saves_a_checkpoint_and_exits(
    tmp_path: Path, name: str
) -> None:
    """Stdout only closes once all processes, including the workers, have exited."""
    kind = signal.Signals[name]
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
        if kind == signal.SIGTERM:  # a launcher forwards the signal a second time
            time.sleep(0.05)
            with suppress(ProcessLookupError):
                os.killpg(group, kind)
        steps += [json.loads(line)["step"] for line in process.stdout]
        code = process.wait(TIMEOUT)
    stderr = (tmp_path / "errors").read_text("utf-8")
    assert code == 128 + kind, stderr
    assert stderr.splitlines()[-1].startswith(f"demo-t2v: {kind.name}: Training stopped after step")
    assert stderr.count("demo-t2v: ") == 1
    (last,) = (endless.log_dir / "checkpoints").iterdir()
    assert {file.name for file in last.iterdir()} == FILES
    assert steps == list(range(1, int(last.name) + 1))


@needs_posix("file size limits")
def test_full_disk_leaves_earlier_checkpoints_intact(tmp_path: Path) -> None:
    """A file size limit simulates a full disk: the write starts and then fails."""
    import resource

    full = load(tmp_path, AUTOENCODER, "full", "num_steps=1", "warmup_steps=0")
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
        r"Resuming after step 1 of 2\.\n.*optimizer\.safetensors.*File too large.*\n\Z", done.stderr
    )
    assert saved(full) == ["00000001"]
    assert {file.name: file.read_bytes() for file in place.iterdir()} == before


def test_checkpoints_work_on_a_limited_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_poor_disk(monkeypatch)
    first = config(tmp_path, num_steps=4)
    run(first)
    assert saved(first) == ["00000002", "00000004"]
    run(config(tmp_path))
    assert saved(first) == ["00000002", "00000004", "00000006"]
    assert [line["step"] for line in metrics(first.log_dir)] == [1, 2, 3, 4, 5, 6]


def test_failed_checkpoint_is_fatal_only_at_the_last_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The second and third checkpoints fail. `test_recovery.py` covers several processes."""
    run_config = config(tmp_path, keep_last=1, log_interval=9)
    writes = Mock(side_effect=[None, OSError("No space"), OSError("No space")])
    on_rename(monkeypatch, CHECKPOINT, writes)
    with pytest.raises(OSError, match="No space"):
        run(run_config)
    (warning,) = list_warnings(caplog)
    assert "No space" in warning
    assert saved(run_config) == ["00000002"]
    monkeypatch.undo()
    run(run_config)
    assert saved(run_config) == ["00000006"]


def test_failed_checkpoint_is_retried_if_the_run_stops_at_that_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_config = config(tmp_path, missing=8)
    on_rename(monkeypatch, CHECKPOINT, Mock(side_effect=[OSError("No space"), None]))
    with pytest.raises(ValueError, match="sample 8"):
        run(run_config)
    assert saved(run_config) == ["00000002"]


def test_old_checkpoints_are_deleted_when_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_config = config(tmp_path, num_steps=10, keep_every=4)
    run_config.model_fields_set.remove("keep_last")  # a value that the user has set always applies
    spaces = iter([10**9] * 3 + [1000] * 9)  # checked before every save but the first
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=next(spaces)))
    run(run_config)
    assert saved(run_config) == ["00000004", "00000008", "00000010"]


def test_checkpoints_are_kept_on_a_mount_without_sizes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._make((0, 0, 0))
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    run_config = config(tmp_path)
    run(run_config)
    assert saved(run_config) == ["00000002", "00000004", "00000006"]


def test_log_record_is_yielded_after_its_checkpoint(tmp_path: Path) -> None:
    """An error in the caller therefore cannot lose the checkpoint."""
    run_config = config(tmp_path, log_interval=2)
    for line in train(TinyTask(run_config), run_config):
        assert saved(run_config)[-1] == f"{line['step']:08d}"


def test_export_is_atomic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def cut(_: TinyTask, folder: Path) -> None:
        folder.mkdir(parents=True)
        (folder / "part").touch()
        raise KeyboardInterrupt

    run_config = config(tmp_path)
    final = run_config.log_dir / "final"
    with monkeypatch.context() as patch:
        patch.setattr(TinyTask, "export", cut)
        with pytest.raises(KeyboardInterrupt):
            run(run_config)
    assert [path.name for path in run_config.log_dir.glob("*final*")] == []
    run(run_config)
    (final / "README.md").write_text("a model card")
    run(run_config)
    names = {file.name for file in final.iterdir()}
    assert names == {"model.safetensors", "export.json", "README.md"}


def test_keep_last_and_keep_every(tmp_path: Path) -> None:
    """Partial checkpoints from an interrupted run are deleted too, but no other folder."""
    run_config = config(tmp_path, num_steps=12, keep_last=2, keep_every=4)
    foreign = run_config.log_dir / "checkpoints/.backup.partial"
    foreign.mkdir(parents=True)
    left = run_config.log_dir / "checkpoints/.00000008.partial"
    left.mkdir(parents=True)
    (left / "weights.safetensors").write_bytes(b"half")
    run(run_config)
    foreign.rmdir()
    assert saved(run_config) == ["00000004", "00000008", "00000010", "00000012"]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> TinyConfig:
    """A shared, read-only run of six steps with a checkpoint every two."""
    run_config = config(tmp_path_factory.mktemp("whole"))
    run(run_config)
    return run_config


@pytest.fixture
def copy(reference: TinyConfig, tmp_path: Path) -> TinyConfig:
    shutil.copytree(reference.log_dir, tmp_path / "run")
    return config(tmp_path)


@pytest.fixture
def broken(copy: TinyConfig) -> Path:
    """The copy's latest checkpoint, at step 4, for tests to corrupt."""
    shutil.rmtree(copy.log_dir / "checkpoints/00000006")
    return copy.log_dir / "checkpoints/00000004"


def test_checkpoints_after_the_resume_point_are_moved_aside(
    reference: TinyConfig, copy: TinyConfig
) -> None:
    lines = run(copy, resume=copy.log_dir / "checkpoints/00000002")
    assert [line["step"] for line in lines] == [3, 4, 5, 6]
    assert saved(copy) == ["00000002", "00000004", "00000006"]
    assert [*RunFolder(copy.log_dir / "previous-1").checkpoints.glob("*2")] == []
    assert len(RunFolder(copy.log_dir / "previous-1").list_checkpoints()) == 2
    assert_same_run(copy, reference)
    assert len(run(copy, resume="none")) == 6
    assert len(RunFolder(copy.log_dir / "previous-2").list_checkpoints()) == 3
    assert_same_run(copy, reference)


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
def test_resumed_run_matches_an_uninterrupted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, optimizer: str, stop: int
) -> None:
    """Covers skipped steps, EMA, gradient accumulation and checkpoints between log records."""
    settings = {"optimizer": optimizer, "poison": (9, 23), "log_interval": 3, "num_steps": 10}
    settings |= {"gradient_accumulation": 2}
    if optimizer == "adamw8bit":
        link_or_copy(tmp_path / "bitsandbytes", BITSANDBYTES)  # expose only this package
        monkeypatch.syspath_prepend(tmp_path)
        settings["width"] = 1024  # smaller weights keep 32-bit state
    reference, interrupted = (config(tmp_path / name, **settings) for name in ("whole", "parts"))
    for run_config in (reference, interrupted):
        run_config.log_dir.parent.mkdir()
    run(reference)
    stopped = train(TinyTask(interrupted), interrupted)
    list(islice(stopped, stop // 3))
    interrupt(stopped)
    with (interrupted.log_dir / "metrics.jsonl").open("a") as stream:
        stream.write('{"step": 4, "lo')  # a truncated record
    torch.manual_seed(99)  # the global RNG state must not matter
    run(interrupted)
    assert_same_run(interrupted, reference)
    assert sum(line["skipped"] for line in metrics(reference.log_dir)) == 2


class Streaming(TinyTask):
    """A task that acts as its own sample stream and ignores the requested indices."""

    def __init__(self, run_config: TinyConfig) -> None:
        super().__init__(run_config)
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
    """The prefetched micro-batch is not skipped, and the stream does not restart."""
    run_config = config(tmp_path, num_steps=4, gradient_accumulation=2)
    list(train(Streaming(run_config), run_config))
    data = run_config.log_dir / "checkpoints/00000002/data-0.json"
    assert json.loads(data.read_text("utf-8")) == {"place": 8}
    task = Streaming(run_config)
    list(train(task, run_config, data.parent))
    assert [place for place in task.seen if place < 16] == [8, 10, 12, 14]


def test_changed_batch_size_resumes_at_the_next_sample(copy: TinyConfig) -> None:
    bigger = copy.model_copy(update={"num_steps": 8, "batch_size": 6})
    task = TinyTask(bigger)
    task.batch = Mock(wraps=task.batch)
    list(train(task, bigger))
    assert task.batch.call_args_list == [call(range(24, 30)), call(range(30, 36))]


def test_next_batch_is_prefetched_during_a_step(tmp_path: Path) -> None:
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

    run_config = config(tmp_path, num_steps=3)
    list(train(Waiting(run_config), run_config))
    assert all(waits)


def cut(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-10])


@pytest.mark.parametrize(("kind", "damage"), [("missing", Path.unlink), ("corrupt", cut)])
@pytest.mark.parametrize("name", sorted(FILES))
def test_corrupt_checkpoint_is_skipped_unless_requested(
    name: str,
    kind: str,
    damage: Callable[[Path], None],
    reference: TinyConfig,
    broken: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    damage(broken / name)
    copy, before = config(broken.parents[2]), broken.with_name("00000002")
    with refused(copy.log_dir, broken / name, f"is {kind}", before, error=ConfigError):
        run(copy, resume=broken)
    run(copy)
    (warning,) = list_warnings(caplog)
    assert all(str(path) in warning for path in (broken / name, before))
    assert_same_run(copy, reference)
    assert (copy.log_dir / "previous-1/checkpoints" / broken.name).is_dir()  # it is kept


@pytest.mark.parametrize(
    ("changes", "names"),
    [
        ({"width": 20}, ["0.weight", "(16, 4)", "(20, 4)"]),
        ({"optimizer": "muon"}, ["optimizer: adamw", "optimizer: muon"]),
        ({"frozen": True}, ["0.bias", "frozen"]),
    ],
)
def test_incompatible_checkpoint_is_refused(
    copy: TinyConfig, broken: Path, changes: dict[str, Any], names: list[str]
) -> None:
    with refused(copy.log_dir, broken, *names, error=ConfigError):
        run(copy.model_copy(update=changes))


@pytest.mark.parametrize(
    ("resume", "names"),
    [
        ("auto", ["00000002/optimizer.safetensors", "00000004/optimizer.safetensors"]),
        ("checkpoints/00000004", ["00000004/optimizer.safetensors", "No other"]),
        (".", ["--resume"]),
    ],
)
def test_run_without_an_intact_checkpoint_is_refused(
    copy: TinyConfig, broken: Path, resume: str, names: list[str]
) -> None:
    for file in broken.parent.glob("*/optimizer.safetensors"):
        file.write_bytes(bytes(file.stat().st_size))
    with refused(copy.log_dir, *map(Path, names), error=ConfigError):
        run(copy, resume=resume if resume == "auto" else copy.log_dir / resume)


def test_missing_files_of_other_ranks_are_detected(broken: Path) -> None:
    state = json.loads((broken / "state.json").read_text("utf-8"))
    assert state["files"] == sorted(FILES - {"state.json"})
    for file in ("data-1.json", "deepspeed/bf16_zero_pp_rank_0.pt"):
        name = file.partition("/")[0]
        (broken / "state.json").write_text(json.dumps(state | {"files": [name]}))
        (broken / file).parent.mkdir(exist_ok=True)
        assert str(broken / name) in validate_checkpoint(broken)
        (broken / file).write_text("{}")
        assert validate_checkpoint(broken) is None


@pytest.mark.parametrize("line", [b'{"step": 4, "lo', b"\0\0\0", b"\xff\xfe", b"", b"12", b"{}"])
def test_corrupt_line_in_the_metrics_is_dropped(
    reference: TinyConfig, broken: Path, line: bytes
) -> None:
    """A full disk leaves such a line in the middle, because training continues."""
    copy = config(broken.parents[2])
    file = copy.log_dir / "metrics.jsonl"
    first, *others = file.read_bytes().splitlines(keepends=True)
    file.write_bytes(b"".join([first, line, b"\n", *others]))
    run(copy)
    assert_same_run(copy, reference)


def test_a_checkpoint_of_version_2_resumes(reference: TinyConfig, broken: Path) -> None:
    """Version 2 does not store the total number of skipped steps."""
    file = broken / "state.json"
    state = json.loads(file.read_text("utf-8")) | {"version": 2}
    del state["progress"]["all_skipped"]
    file.write_text(json.dumps(state))
    copy = config(broken.parents[2])
    assert len(run(copy)) == 2
    assert_same_run(copy, reference)


def test_a_finished_run_is_only_exported_again(reference: TinyConfig, copy: TinyConfig) -> None:
    shutil.rmtree(copy.log_dir / "final")
    assert run(copy) == []
    assert_same_run(copy, reference)
