"""Pruning keeps the checkpoints and LoRAs that the user asked for."""

import errno
import json
import shutil
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.config import load
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.training.checkpoint_validation import validate_checkpoint
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.pruning import select_kept_steps
from demo_t2v.training.trainer import train
from helpers.program import ROOT
from helpers.run_files import CHECKPOINT, on_rename
from helpers.systems import needs_symlinks
from helpers.tiny_task import TinyTask
from helpers.tiny_training import config


class Run:
    """A run folder of the tiny task. Each call of `train` is one command."""

    def __init__(self, root):
        self.root = root
        self.folder = root / "run/checkpoints"

    def train(self, num_steps, resume="auto", **settings):
        """Train, and return the steps of the checkpoints that have a state file."""
        settings = {"save_ckp_interval": 2, "batch_size": 1} | settings
        run_config = config(self.root, num_steps=num_steps, **settings)
        list(train(TinyTask(run_config), run_config, resume=resume))
        return self.list_steps()

    def list_steps(self):
        return sorted(int(file.parent.name) for file in self.folder.glob("????????/state.json"))

    def list_names(self, previous=""):
        folder = self.root / "run" / previous / "checkpoints"
        return sorted(path.name.lstrip("0") for path in folder.iterdir())

    def get(self, step):
        return self.folder / f"{step:08d}"

    def keep_only_lora(self, step):
        """Free disk space as a file manager does, which may leave a hidden file."""
        for file in [file for file in self.get(step).iterdir() if file.name != LORA_WEIGHTS]:
            file.unlink()
        (self.get(step) / ".DS_Store").touch()


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.fixture
def with_lora(monkeypatch):
    """Add a LoRA file to every checkpoint."""

    def write(folder):
        (folder / LORA_WEIGHTS).write_text(folder.name, encoding="utf-8")

    on_rename(monkeypatch, CHECKPOINT, write)


@pytest.mark.parametrize(
    ("steps", "loras", "keep_last", "keep_every", "kept"),
    [
        (range(15, 141, 15), [], 1, 50, {60, 105, 135}),
        (range(10, 71, 10), [], 1, 20, {20, 40, 60, 70}),
        ([171, 342, 513, 684], [], 1, 100, {171, 342, 513, 684}),
        ([10, 20, 30], [], 2, 100, {20, 30}),
        ([5, 6, 7], [2, 4], 1, 2, {6, 7}),
        ([1, 2, 5], [3, 4], 2, None, {2, 5}),
        ([], [], 3, None, set()),
    ],
)
def test_kept_steps(steps, loras, keep_last, keep_every, kept):
    assert select_kept_steps(steps, loras, keep_last, keep_every) == kept


def test_a_long_run_keeps_one_checkpoint_per_period():
    saved = set()
    for step in range(171, 100_000, 171):
        saved = select_kept_steps(saved | {step}, (), 2, 10_000)
    periodic = [10089, 20007, 30096, 40014, 50103, 60021, 70110, 80028, 90117]
    assert sorted(saved) == [*periodic, 99693, 99864]


@pytest.mark.parametrize("content", [None, b"", b"\xff\x00", b"[]", b'{"keeps": 1}'])
@pytest.mark.parametrize("step", [2, 10])
def test_a_corrupt_state_file_does_not_cost_other_checkpoints(run, step, content):
    run.train(10, keep_every=1)
    (run.get(step) / "state.json").unlink()
    if content is not None:
        (run.get(step) / "state.json").write_bytes(content)
    assert run.train(20, keep_every=1)[-3:] == [16, 18, 20]
    assert all((run.get(kept) / "weights.safetensors").is_file() for kept in (2, 4, 6, 8))


@pytest.mark.parametrize("free", [0, 10**12])
@pytest.mark.usefixtures("with_lora")
def test_only_the_loras_that_the_run_pruned_are_deleted(run, monkeypatch, free):
    run.train(8, keep_last=3)
    run.keep_only_lora(4)
    assert run.list_names() == ["2", "4", "6", "8"]
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=free))
    run.train(12, keep_last=1)
    assert run.list_names() == ["10", "12", "4"]
    assert (run.get(4) / LORA_WEIGHTS).read_text("utf-8") == ".00000004.partial"


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.usefixtures("with_lora")
def test_starting_over_keeps_only_the_users_loras(run, is_rollback):
    assert run.train(12, keep_last=2, keep_every=5) == [6, 10, 12]
    run.keep_only_lora(10)
    assert (run.get(8) / LORA_WEIGHTS).exists()
    run.train(8, resume=run.get(6) if is_rollback else "none", save_ckp_interval=8)
    assert run.list_names() == ["6"] * is_rollback + ["8"]
    assert run.list_names("previous-1") == ["10", "12"] + ["6"] * (not is_rollback)
    run.keep_only_lora(8)  # the new checkpoint must not inherit the marker of the pruned one
    run.train(4, resume="none")
    assert "8" in run.list_names("previous-2")


@pytest.mark.usefixtures("with_lora")
def test_loras_after_the_latest_checkpoint_are_moved_to_a_named_folder(run, caplog):
    run.train(6)
    run.keep_only_lora(6)
    run.train(6)
    assert run.list_names() == ["2", "4", "6"]
    assert run.list_names("previous-1") == ["6"]
    assert "previous-1" in caplog.text


@needs_symlinks
@pytest.mark.parametrize("has_lora", [False, True])
def test_a_linked_checkpoint_is_never_pruned(run, request, has_lora):
    if has_lora:
        request.getfixturevalue("with_lora")
    run.train(4)
    target = run.get(2).rename(run.root / "archive")
    files = {*target.iterdir()}
    run.get(2).symlink_to(target)
    assert run.train(10, keep_last=1) == [2, 10]
    assert {*target.iterdir()} == files


@pytest.mark.parametrize(
    ("others", "stays"),
    [
        (["sample.mp4"], True),
        (["data-notes.json", "videos/state.json"], True),
        (["sample.mp4", "state.json"], False),
        (["weights.safetensors"], False),
        (["average.safetensors"], False),
        (["optimizer.safetensors"], False),
        (["deepspeed/rank.pt"], False),
        (["data-1.json"], False),
        ([".pruned", "zero_to_fp32.py"], False),
    ],
)
@pytest.mark.usefixtures("with_lora")
def test_a_lora_stays_with_the_users_files_but_not_with_a_damaged_state(run, others, stays):
    run.train(4)
    run.keep_only_lora(2)
    files = [run.get(2) / name for name in others]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    run.train(8, keep_last=1)
    assert {file.exists() for file in (*files, run.get(2) / LORA_WEIGHTS)} == {stays}


@needs_symlinks
@pytest.mark.parametrize("target", ["archive", "gone"])
def test_starting_over_twice_spares_the_target_of_a_link(run, target):
    run.train(4)
    archive = run.get(2).rename(run.root / target)
    run.get(2).symlink_to(archive, target_is_directory=True)
    files = {file: file.read_bytes() for file in archive.iterdir()}
    run.train(4, resume="none", seed=2)
    assert files == {file: file.read_bytes() for file in archive.iterdir()}
    if target == "gone":
        shutil.rmtree(archive)
    assert run.train(4, resume="none", seed=3) == [2, 4]
    assert run.list_names() == run.list_names("previous-1") == ["2", "4"]
    assert target != "archive" or files == {file: file.read_bytes() for file in archive.iterdir()}


@needs_symlinks
def test_a_linked_run_folder_is_pruned(run):
    (run.root / "scratch").mkdir()
    (run.root / "run").symlink_to(run.root / "scratch")
    assert run.train(10) == [6, 8, 10]


@pytest.mark.parametrize("error", [SystemExit(9), OSError(errno.ENOSPC, "No space left")])
@pytest.mark.parametrize("survived", range(6))
@pytest.mark.usefixtures("with_lora")
def test_interrupted_pruning_keeps_the_latest_checkpoint(run, monkeypatch, survived, error):
    """After `survived` operations on the pruned checkpoint, all others fail."""
    run.train(2)
    calls = []

    def guard(operation):
        def call(path, *arguments, **options):
            if "00000002" in str(path):
                calls.append(path)
                if len(calls) > survived:
                    raise error
            return operation(path, *arguments, **options)

        return call

    with monkeypatch.context() as patch, suppress(SystemExit):
        patch.setattr(Path, "touch", guard(Path.touch))
        patch.setattr(Path, "rename", guard(Path.rename))
        patch.setattr(shutil, "rmtree", guard(shutil.rmtree))
        run.train(4, keep_last=1)
    assert len(calls) > survived
    assert validate_checkpoint(run.get(4)) is None
    run.train(8, keep_last=1)
    assert run.list_names() == ["6", "8"]


@pytest.mark.parametrize(
    ("line", "overrides", "has_notice"),
    [
        ("", ["keep_every=10000"], True),
        ("keep_every: 10000", [], True),
        ("", [], False),
        ("keep_every: 1", [], False),
        ("keep_every: 10000", ["keep_every=1"], False),
        ("keep_every: 10000", ["keep_every=null"], False),
        ("", ["keep_every=10000", "save_ckp_interval=500"], True),
        ("", ["keep_every=10000", "deepspeed_config={json}"], False),
    ],
)
def test_official_config_names_the_unit_of_keep_every(
    tmp_path, monkeypatch, caplog, line, overrides, has_notice
):
    monkeypatch.chdir(ROOT)
    text = Path("configs/t2v_train_deepspeed.yaml").read_text("utf-8")
    (tmp_path / "a.yaml").write_text(f"{text}\n{line}\n", encoding="utf-8")
    single = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
    (tmp_path / "a.json").write_text(json.dumps(single), encoding="utf-8")
    overrides = [item.format(json=tmp_path / "a.json") for item in overrides]
    loaded = load(AnyTrainConfig, tmp_path / "a.yaml", overrides)
    assert ("`keep_every`" in caplog.text) == has_notice
    assert loaded.keep_every == 10000 or not has_notice
