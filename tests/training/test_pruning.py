"""Pruning keeps the checkpoints and LoRAs that the user asked for."""

import errno
import json
import random
import shutil
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.config import load
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.checkpointing import validate_checkpoint
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.config_record import (
    prepare_recorded_config,
    record_config,
    warn_about_keep_every,
)
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.pruning import select_kept_steps
from demo_t2v.training.trainer import train
from helpers.program import ROOT
from helpers.systems import needs_symlinks
from helpers.tiny_task import TinyConfig, TinyTask
from helpers.tiny_training import config

NOTICE = "Earlier checkpoints in"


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

    def list_names(self):
        return sorted(path.name.lstrip("0") for path in self.folder.iterdir())

    def get(self, step):
        return self.folder / f"{step:08d}"

    def keep_only_lora(self, step):
        """Free disk space as a file manager does, which may leave a hidden file."""
        for file in [file for file in self.get(step).iterdir() if file.name != WEIGHT_NAME]:
            file.unlink()
        (self.get(step) / ".DS_Store").touch()

    def edit_states(self, change):
        for file in self.folder.glob("*/state.json"):
            file.write_text(json.dumps(change(json.loads(file.read_bytes()))), encoding="utf-8")


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.fixture
def with_lora(monkeypatch):
    """Add a LoRA file to every checkpoint."""

    def write(_, folder):
        (folder / WEIGHT_NAME).write_text(folder.name, encoding="utf-8")

    monkeypatch.setattr(Engine, "save_extra_state", write)


def list_notices(caplog):
    notices = [message for message in caplog.messages if message.startswith(NOTICE)]
    caplog.clear()
    return notices


@pytest.mark.parametrize(
    ("steps", "loras", "rules", "kept"),
    [
        (range(15, 141, 15), [], {"keep_every": (50, 135)}, {60, 105, 135}),
        (range(10, 71, 10), [], {"keep_every": (20, 70)}, {20, 40, 60, 70}),
        ([171, 342, 513, 684], [], {"keep_every": (100, 684)}, {171, 342, 513, 684}),
        ([10, 20, 30], [], {"keep_every": (100, 30), "keep_last": (2, 30)}, {20, 30}),
        ([5, 6, 7], [2, 4], {"keep_every": (2, 7)}, {6, 7}),
        ([1, 2, 5], [3, 4], {"keep_last": (2, 5)}, {2, 5}),
        (range(1, 10), [], {"keep_last": (2, 5), "keep_every": (2, 3)}, {2, 4, 5, 9}),
        ([], [], {"keep_last": (3, 1)}, set()),
    ],
)
def test_kept_steps(steps, loras, rules, kept):
    assert select_kept_steps(steps, loras, rules) == kept


def test_a_long_run_keeps_one_checkpoint_per_period():
    saved = set()
    for step in range(171, 100_000, 171):
        rules = {"keep_last": (2, step), "keep_every": (10_000, step)}
        saved = select_kept_steps(saved | {step}, (), rules)
    periodic = [10089, 20007, 30096, 40014, 50103, 60021, 70110, 80028, 90117]
    assert sorted(saved) == [*periodic, 99693, 99864]


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.usefixtures("with_lora")
def test_random_histories_keep_what_the_settings_ask_for(run, monkeypatch, seed):
    """Each command has random settings, and stops at a random step, often between two saves."""
    rng = random.Random(seed)
    usage = Mock()
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    remembered = {}  # the latest explicit value of each key, and the last step that it reached
    step = 0
    for _ in range(6):
        choices = {"keep_last": [1, 2, 5, 100], "keep_every": [None, 1, 4, 5, 12]}
        given = {key: rng.choice(values) for key, values in choices.items() if rng.random() < 0.5}
        last, every = given.get("keep_last", 3), given.get("keep_every")
        is_full = rng.random() < 0.2
        usage.free = 0 if is_full else 10**12
        interval = rng.choice([1, 2, 3, 7])
        start, step = step, step + rng.randint(1, 12)
        before = run.list_steps()
        new = sorted({*(s for s in range(start + 1, step) if s % interval == 0), step})
        started = []
        run_config = config(run.root, num_steps=step, save_ckp_interval=interval, **given)
        list(train(TinyTask(run_config), run_config, on_start=started.append))
        after = run.list_steps()

        assert started == [start]
        assert after[-1] == step
        assert validate_checkpoint(run.get(step)) is None

        kept_by_0_23 = {*(before + new)[-1 if is_full else -last :]}
        kept_by_0_23 |= {s for s in before + new if every and s % every == 0}
        assert kept_by_0_23 <= {*after}

        earlier = {key: rule for key, rule in remembered.items() if key not in given}
        bound = last + (step // every if every else 0)
        for key, (value, reached) in earlier.items():
            if value and key == "keep_every":
                bound += reached // value
                assert {s for s in before if s <= reached and s % value == 0} <= {*after}
            elif value and value > last and not is_full:
                bound += value
                assert {*[s for s in before if s <= reached][-value:]} <= {*after}
        assert len(after) <= bound
        remembered |= {key: (value, step) for key, value in given.items()}


@pytest.mark.parametrize(("key", "value", "advice"), [("keep_every", 1, None), ("keep_last", 5, 3)])
def test_a_forgotten_setting_still_protects_its_checkpoints(run, caplog, key, value, advice):
    assert run.train(10, **{key: value}) == [2, 4, 6, 8, 10]
    assert not list_notices(caplog)
    for end in (20, 30):
        assert run.train(end) == [2, 4, 6, 8, 10, end - 4, end - 2, end]
        (notice,) = list_notices(caplog)
        assert f"`{key}={value}`" in notice
        assert f"pass `{key}={advice or 'null'}`" in notice
    assert run.train(32, **{key: advice}) == [28, 30, 32]
    assert run.train(38) == [34, 36, 38]
    assert not list_notices(caplog)


def test_a_later_setting_also_protects_the_checkpoints_that_it_found(run):
    assert run.train(6) == [2, 4, 6]
    assert run.train(7, keep_every=4, keep_last=1) == [4, 7]
    assert run.train(16) == [4, 12, 14, 16]


@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("is_overridden", [False, True])
@pytest.mark.parametrize(("key", "default"), [("keep_every", "null"), ("keep_last", 3)])
def test_defaults_in_a_config_record_do_not_count_as_settings(
    run, key, default, is_overridden, encoding
):
    overrides = [f"{key}={default}"] * is_overridden
    run.train(4, **{key: 1 if key == "keep_every" else 5})
    later = config(run.root, num_steps=12, batch_size=1, save_ckp_interval=2)
    record_config(later, later, "auto", step=4)
    file = run.root / "run/effective_config.yaml"
    if encoding:  # the user edits the record
        text = file.read_text("utf-8").replace("num_steps: 12", "num_steps: 14")
        file.write_text(f"# Train longer.\n{text}", encoding=encoding)
    recorded = load(TinyConfig, file, overrides)
    prepare_recorded_config(recorded, file, overrides)
    list(train(TinyTask(recorded), recorded))
    latest = [10, 12, 14] if encoding else [8, 10, 12]
    assert run.list_steps() == [*([] if overrides else [2, 4]), *latest]


def test_a_forgotten_setting_that_kept_less_has_no_effect(run, caplog):
    run.train(6, keep_last=2)
    assert run.train(12) == [8, 10, 12]
    assert not list_notices(caplog)


@pytest.mark.parametrize(("key", "kept"), [("keep_last", [8, 10]), ("keep_every", [4, 8, 10])])
def test_a_full_disk_overrides_only_keep_last(run, monkeypatch, key, kept):
    run.train(6, **{key: 4})
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=0))
    assert run.train(10) == kept


def test_checkpoints_without_a_record_are_pruned(run, caplog):
    run.train(10, keep_every=1)
    run.edit_states(lambda state: {key: state[key] for key in state.keys() - {"keeps"}})
    assert run.train(12) == [8, 10, 12]
    assert not list_notices(caplog)


@pytest.mark.parametrize(
    "record",
    [None, "all", [1], {"keep_every": 1}, {"keep_every": [0, 9]}, {"keep_last": ["x", None]}],
)
def test_an_invalid_record_is_ignored(run, record):
    run.train(10, keep_every=1)
    run.edit_states(lambda state: state | {"keeps": record})
    assert run.train(12) == [8, 10, 12]


@pytest.mark.parametrize("content", [None, b"", b"\xff\x00", b"[]", b'{"keeps": 1}'])
@pytest.mark.parametrize("step", [2, 10])
def test_a_corrupt_state_file_does_not_cost_other_checkpoints(run, step, content):
    run.train(10, keep_every=1)
    (run.get(step) / "state.json").unlink()
    if content is not None:
        (run.get(step) / "state.json").write_bytes(content)
    assert run.train(20)[-3:] == [16, 18, 20]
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
    assert (run.get(4) / WEIGHT_NAME).read_text("utf-8") == ".00000004.partial"


@pytest.mark.parametrize("is_rollback", [False, True])
@pytest.mark.usefixtures("with_lora")
def test_starting_over_renames_only_the_users_loras(run, is_rollback):
    assert run.train(12, keep_last=2, keep_every=5) == [6, 10, 12]
    run.keep_only_lora(10)
    assert (run.get(8) / WEIGHT_NAME).exists()
    run.train(8, resume=run.get(6) if is_rollback else "none", save_ckp_interval=8)
    assert run.list_names() == ["10.old", "12.old", "6" if is_rollback else "6.old", "8"]
    run.keep_only_lora(8)  # the new checkpoint must not inherit the marker of the pruned one
    run.train(4, resume="none")
    assert "8.old" in run.list_names()


@pytest.mark.usefixtures("with_lora")
def test_loras_after_the_latest_checkpoint_are_renamed_with_a_warning(run, caplog):
    run.train(6)
    run.keep_only_lora(6)
    run.train(6)
    assert run.list_names() == ["2", "4", "6", "6.old"]
    assert f"from step 4, so the LoRAs up to {run.get(6)} are renamed" in caplog.text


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
    assert {file.exists() for file in (*files, run.get(2) / WEIGHT_NAME)} == {stays}


@needs_symlinks
@pytest.mark.parametrize("target", ["archive", "gone", "run/checkpoints/00000002.old"])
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
    assert run.list_names() == ["2", "2.old", "4", "4.old"]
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
    assert ("`keep_every` counts optimizer steps" in caplog.text) == has_notice
    assert loaded.keep_every == 10000 or not has_notice


@pytest.mark.parametrize(
    ("line", "value", "warns"),
    [
        ("keep_every: 4", 2, True),
        ("keep-every: 4", 6, True),
        ("keep_every: null", 2, True),
        ("keep_every: 5e3", 1000, True),
        ("keep_every: 5e3", 5000, False),
        ("keep_every: 4", 4, False),
        ("keep_every: 4", 8, False),
        ("keep_every: 4", "null", False),
        ("keep_every: 0", 2, False),
        ("", 2, False),
    ],
)
def test_a_temporary_keep_every_is_reported(tmp_path, caplog, line, value, warns):
    file = tmp_path / "mine.yaml"
    file.write_text(f"log_dir: run\nnum_steps: 2\nbatch_size: 1\nlr: 0.1\n{line}", encoding="utf-8")
    warn_about_keep_every(load(TinyConfig, file, [f"keep_every={value}"]), file)
    assert [f"Set it in {file}" in message for message in caplog.messages] == [True] * warns


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("recorded", [None, 4])
def test_keep_every_is_temporary_only_in_an_edited_record(run, caplog, recorded, is_edited):
    run.train(2, keep_every=recorded)
    file = run.root / "run/effective_config.yaml"
    first = config(run.root, num_steps=8, batch_size=1, keep_every=recorded)
    record_config(first, first, "auto", step=2)
    if is_edited:
        file.write_bytes(b"# Mine.\n" + file.read_bytes())
    warn_about_keep_every(load(TinyConfig, file, ["keep_every=2"]), file)
    assert ("applies only to this command" in caplog.text) == bool(is_edited and recorded)
