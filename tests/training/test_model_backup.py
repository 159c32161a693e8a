"""A run that does not continue its finished model keeps it, or warns before replacing it."""

import errno
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.run import train_stage
from demo_t2v.training.trainer import train
from helpers.short_runs import UNET, make_config
from helpers.systems import needs_symlinks
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import checkpointed

RUN = Path("run")
FINAL = RUN / "final"
BACKUP = RUN / "final-previous-1"
NOTICE = f"will replace the model in {FINAL}"


def configure(**keys):
    return checkpointed(Path(), **keys)


def read_files(folder):
    files = filter(Path.is_file, folder.rglob("*"))
    return {file.relative_to(folder): file.read_bytes() for file in files}


def list_backups():
    return sorted(RUN.glob("*final-previous*"))


def stop_before_training():
    config = configure()
    with pytest.raises(KeyboardInterrupt):
        next(train(TinyTask(config), config, on_start=Mock(side_effect=KeyboardInterrupt)))


@pytest.fixture(autouse=True)
def finished(tmp_path, monkeypatch):
    """The files of a finished model in `FINAL`."""
    monkeypatch.chdir(tmp_path)
    run(configure())
    (FINAL / "notes").mkdir()
    (FINAL / "notes/README.md").write_bytes(b"the best one")
    return read_files(FINAL)


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_model_without_checkpoints_is_kept(finished, monkeypatch, caplog, has_hard_links):
    if not has_hard_links:
        monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=PermissionError))
    shutil.rmtree(RUN / "checkpoints")
    stop_before_training()
    assert read_files(FINAL) == read_files(BACKUP) == finished
    assert f"{NOTICE}, because the checkpoints are gone. That model is kept in {BACKUP}." in (
        caplog.text
    )

    (FINAL / "notes/README.md").write_bytes(b"edited in place")
    assert read_files(BACKUP) == finished
    run(configure(lr=0.1))
    assert read_files(BACKUP) == finished
    assert (FINAL / "model.safetensors").read_bytes() != finished[Path("model.safetensors")]


def test_only_a_different_model_gets_another_backup(finished):
    shutil.rmtree(RUN / "checkpoints")
    stop_before_training()
    run(configure(lr=0.1))
    assert list_backups() == [BACKUP]

    second = read_files(FINAL)
    shutil.rmtree(RUN / "checkpoints")
    run(configure(lr=0.2))
    assert [*map(read_files, list_backups())] == [finished, second]


def test_failed_backup_is_reported_and_training_continues(monkeypatch, caplog):
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(shutil, "copyfile", Mock(side_effect=full))
    shutil.rmtree(RUN / "checkpoints")
    assert run(configure())[-1]["step"] == 6
    (warning,) = caplog.messages
    assert NOTICE in warning
    assert "The backup failed (No space left on device)" in warning
    assert list_backups() == []


@pytest.mark.parametrize("resume", ["none", RUN / "checkpoints/00000002"], ids=["none", "earlier"])
def test_explicit_restart_only_warns(caplog, resume):
    run(configure(), resume=resume)
    assert NOTICE in caplog.text
    assert list_backups() == []
    assert run(configure(num_steps=7), resume=RUN / "checkpoints/00000006.old")[0]["step"] == 7


def test_checkpoint_of_another_run_gets_a_warning(caplog):
    shutil.copytree(RUN, "other")
    run(configure(num_steps=8), resume=Path("other/checkpoints/00000006"))
    assert NOTICE in caplog.text


def test_repeated_and_continued_runs_get_no_warning(caplog):
    run(configure())
    run(configure(num_steps=8))
    run(configure(num_steps=10), resume=(RUN / "checkpoints/00000008").resolve())
    assert NOTICE not in caplog.text
    assert list_backups() == []


@needs_symlinks
def test_backup_holds_the_targets_of_symlinks(finished):
    for name in ("notes", "model.safetensors"):
        (FINAL / name).rename(name)
        (FINAL / name).symlink_to(Path("../..", name), target_is_directory=name == "notes")
    shutil.rmtree(RUN / "checkpoints")
    stop_before_training()
    shutil.rmtree("notes")
    Path("model.safetensors").unlink()
    assert read_files(BACKUP) == finished


@pytest.mark.slow
@pytest.mark.usefixtures("quick_models")
def test_lora_run_backs_up_only_an_earlier_lora(flat_folder):
    keys = UNET | {"base": str(flat_folder), "lora.target": "network", "tensorboard": None}
    config = make_config(keys, flat_folder, RUN)
    for backups in ([], [BACKUP]):
        shutil.rmtree(RUN / "checkpoints")
        list(train_stage(config))
        assert list_backups() == backups
    assert (BACKUP / WEIGHT_NAME).is_file()
