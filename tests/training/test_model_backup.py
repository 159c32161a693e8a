"""Extending, rewinding or restarting a run keeps its earlier model."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.training.run import train_stage
from helpers.run_files import read_files
from helpers.short_runs import UNET, make_config
from helpers.systems import needs_symlinks
from helpers.tiny_task import run
from helpers.tiny_training import checkpointed

RUN = Path("run")
FINAL = RUN / "final"
WEIGHTS = Path("model.safetensors")


def configure(**keys):
    return checkpointed(Path(), **keys)


@pytest.fixture(autouse=True)
def finished(tmp_path, monkeypatch):
    """The files of a finished model in `FINAL`."""
    monkeypatch.chdir(tmp_path)
    run(configure())
    (FINAL / "notes").mkdir()
    (FINAL / "notes/README.md").write_bytes(b"the best one")
    return read_files(FINAL)


COMMANDS = {
    "start over": ({"lr": 0.1}, "none", "previous-1/final"),
    "rewind": ({"lr": 0.1}, RUN / "checkpoints/00000002", "previous-1/final"),
    "extend": ({"num_steps": 8}, "auto", "final-previous-1"),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_earlier_model_is_kept_with_the_users_files(finished, caplog, name):
    keys, resume, kept = COMMANDS[name]
    run(configure(**keys), resume=resume)
    assert read_files(RUN / kept) == finished
    assert read_files(FINAL)[WEIGHTS] != finished[WEIGHTS]
    (message,) = caplog.messages
    assert str(RUN / Path(kept).parts[0]) in message


@pytest.mark.parametrize("name", COMMANDS)
def test_kill_at_any_file_operation_loses_no_work(monkeypatch, name):
    """A copy of the folder before an operation is what a kill at that time would leave."""
    keys, resume, _ = COMMANDS[name]
    work = {data for file, data in read_files(RUN).items() if file.suffix != ".jsonl"}
    metrics, states = (RUN / "metrics.jsonl").read_bytes(), []

    def record(operation):
        def call(*arguments, **options):
            if (state := read_files(RUN)) not in states:
                states.append(state)
            return operation(*arguments, **options)

        return call

    with monkeypatch.context() as patch:
        for operation in ("replace", "rename", "unlink", "rmdir", "mkdir"):
            patch.setattr(os, operation, record(getattr(os, operation)))
        run(configure(**keys), resume=resume)
    expected = read_files(FINAL)[WEIGHTS]
    assert len(states) > 5
    for state in states:
        shutil.rmtree(RUN)
        for file, data in state.items():
            if not file.name.endswith(".lock.partial"):  # waiting for it would take 10 s
                (RUN / file).parent.mkdir(parents=True, exist_ok=True)
                (RUN / file).write_bytes(data)
        run(configure(**keys), resume=resume)
        for files in (state, read_files(RUN)):
            visible = {data for file, data in files.items() if ".partial" not in str(file)}
            assert work <= visible
            assert any(data.startswith(metrics) for data in visible)
        assert read_files(FINAL)[WEIGHTS] == expected


def test_every_model_without_checkpoints_is_kept(finished):
    shutil.rmtree(RUN / "checkpoints")
    run(configure(lr=0.1))
    second = read_files(FINAL)
    shutil.rmtree(RUN / "checkpoints")
    run(configure(lr=0.2))
    assert [*map(read_files, sorted(RUN.glob("previous-*/final")))] == [finished, second]


def test_full_disk_does_not_prevent_keeping_the_model(finished, monkeypatch):
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(shutil, "copyfile", Mock(side_effect=full))
    run(configure(lr=0.1), resume="none")
    assert read_files(RUN / "previous-1/final") == finished


@pytest.mark.parametrize("other", ["other", "run/previous-1"])
def test_checkpoint_of_another_run_keeps_this_run(finished, other):
    shutil.copytree(RUN, "other")
    run(configure(lr=0.1), resume="none")
    second = read_files(FINAL)
    records = run(configure(num_steps=7), resume=Path(other, "checkpoints/00000006"))
    assert [record["step"] for record in records] == [7]
    assert [*map(read_files, sorted(RUN.glob("previous-*/final")))] == [finished, second]


def test_repeated_command_moves_nothing(finished):
    run(configure())
    run(configure(), resume=(RUN / "checkpoints/00000006").resolve())
    assert read_files(FINAL) == finished
    assert not [*RUN.glob("*previous*")]


@needs_symlinks
@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize("linked", ["final", "final/model.safetensors", "final/notes"])
def test_kept_model_still_reaches_the_targets_of_its_links(finished, linked, name):
    keys, resume, kept = COMMANDS[name]
    link = RUN / linked
    target = link.rename("archive")
    link.symlink_to(os.path.relpath(target, link.parent), target_is_directory=target.is_dir())
    run(configure(**keys), resume=resume)
    assert {file: (RUN / kept / file).read_bytes() for file in finished} == finished


@pytest.mark.slow
@pytest.mark.usefixtures("quick_models")
def test_lora_without_checkpoints_is_kept(flat_folder):
    keys = UNET | {"base": str(flat_folder), "lora.target": "network", "tensorboard": None}
    for _ in range(2):
        shutil.rmtree(RUN / "checkpoints")
        list(train_stage(make_config(keys, flat_folder, RUN), "none"))
    assert (RUN / "previous-1/final" / WEIGHTS).is_file()
    assert (RUN / "previous-2/final" / LORA_WEIGHTS).is_file()
