"""A run names `keep_every=null` only if that setting would make room on a full disk."""

import errno
import shutil
from unittest.mock import Mock

import pytest

from demo_t2v.training import checkpointing
from demo_t2v.training.trainer import train
from helpers.systems import needs_symlinks
from helpers.tiny_task import TinyTask
from helpers.tiny_training import config

ADVICE = (
    "Free other disk space first. If you cannot, resume with `keep_every=null`, which deletes "
    "older checkpoints and their LoRAs."
)


def run(root, num_steps, on_step=None, **settings):
    settings |= {"num_steps": num_steps, "save_ckp_interval": 2, "batch_size": 1}
    run_config = config(root, **settings)
    list(train(TinyTask(run_config), run_config, on_step=on_step))
    return sorted(int(path.name) for path in root.glob("run/checkpoints/0*"))


def measure(folder):
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def limit_disk(monkeypatch, root, room):
    """Leave room for `room` more checkpoints."""
    folder = root / "run/checkpoints"
    capacity = measure(folder) + room * measure(max(folder.iterdir()))

    def sync(_):
        if measure(folder) > capacity:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=capacity - measure(folder)))
    monkeypatch.setattr(checkpointing, "sync_tree", sync)


@pytest.mark.parametrize("settings", [{}, {"keep_every": 1}])
def test_the_advice_comes_before_the_first_step_and_works(tmp_path, monkeypatch, caplog, settings):
    run(tmp_path, 8, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5)
    counts = []
    with pytest.raises(OSError, match="No space left"):
        run(tmp_path, 12, lambda _: counts.append(caplog.text.count(ADVICE)), **settings)
    assert counts == [1, 1, 2, 2]  # the save at step 10 repeats the advice
    assert run(tmp_path, 8) == [2, 4, 6, 8]
    caplog.clear()
    assert run(tmp_path, 12, keep_every=None) == [8, 10, 12]
    assert (tmp_path / "run/final").is_dir()
    assert not caplog.messages


def test_the_advice_works_under_a_quota_that_the_free_space_hides(tmp_path, monkeypatch):
    run(tmp_path, 10, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=10**12))
    with pytest.raises(OSError, match="No space left"):
        run(tmp_path, 14)
    assert run(tmp_path, 10) == [2, 4, 6, 8, 10]
    assert run(tmp_path, 14, keep_every=None) == [8, 10, 14]  # the failed save at 12 makes room


@pytest.mark.parametrize(
    ("settings", "room", "num_steps"),
    [
        ({"keep_every": 1}, 1.05, 10),  # it fits
        ({"keep_every": 4}, 0.5, 10),  # it fits once step 6 is pruned
        ({"keep_last": 9}, 0.5, 10),
        ({"keep_every": 1}, 0, 8),  # finished
    ],
)
def test_a_run_that_can_save_is_silent(tmp_path, monkeypatch, caplog, settings, room, num_steps):
    run(tmp_path, 8, **settings)
    limit_disk(monkeypatch, tmp_path, room)
    assert run(tmp_path, num_steps)[-1] == num_steps
    assert ADVICE not in caplog.text


@pytest.mark.parametrize("is_linked", [False, pytest.param(True, marks=needs_symlinks)])
def test_no_advice_if_it_would_free_nothing(tmp_path, monkeypatch, caplog, is_linked):
    run(tmp_path, 4 if is_linked else 2, keep_every=1)
    if is_linked:
        first = tmp_path / "run/checkpoints/00000002"
        first.symlink_to(first.rename(tmp_path / "archive"), target_is_directory=True)
    limit_disk(monkeypatch, tmp_path, 0.5)
    with pytest.raises(OSError, match="No space left"):
        run(tmp_path, 6)
    assert ADVICE not in caplog.text


@pytest.mark.parametrize(
    ("error", "free", "has_advice"),
    [
        (OSError(errno.EDQUOT, "Over quota"), 10**12, True),
        (OSError("Rank 1 could not save its state: No space left on device"), 10**12, True),
        (OSError("Cannot write the optimizer state (unexpected pos)"), 0, True),
        (OSError("Cannot write the optimizer state (unexpected pos)"), 10**12, False),
        (PermissionError(errno.EACCES, "Permission denied"), 0, False),
    ],
)
def test_only_a_lack_of_space_gets_the_advice(
    tmp_path, monkeypatch, caplog, error, free, has_advice
):
    run(tmp_path, 4, keep_every=1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free))
    monkeypatch.setattr(checkpointing, "sync_tree", Mock(side_effect=error))
    with pytest.raises(type(error)):
        run(tmp_path, 6, lambda _: caplog.clear())
    assert (ADVICE in caplog.text) == has_advice


@pytest.mark.parametrize("usage", [Mock(side_effect=OSError), Mock(return_value=(0, 0, 0))])
def test_unknown_free_space_stops_no_run(tmp_path, monkeypatch, caplog, usage):
    monkeypatch.setattr(shutil, "disk_usage", usage)
    run(tmp_path, 4, keep_every=1)
    assert run(tmp_path, 8, keep_every=1) == [2, 4, 6, 8]
    assert not caplog.messages
