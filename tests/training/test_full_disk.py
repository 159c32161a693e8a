"""A run survives a full disk or an outage, and names only the settings that would make room."""

import errno
import os
import re
import shutil
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.run_files import CHECKPOINT, list_warnings, on_rename
from helpers.systems import needs_linux, needs_symlinks
from helpers.tiny_task import TinyTask
from helpers.tiny_training import config

ADVICE = {"keep_every": "null"}
NO_ERRNO = OSError("Cannot write the optimizer state (unexpected pos)")
OVER_QUOTA = OSError(errno.EDQUOT, "Over quota")


def run(root, num_steps, on_step=None, **settings):
    settings |= {"num_steps": num_steps, "save_ckp_interval": 2, "batch_size": 1}
    run_config = config(root, **settings)
    list(train(TinyTask(run_config), run_config, on_step=on_step))
    return sorted(int(path.name) for path in root.glob("run/checkpoints/0*"))


def read_advice(caplog):
    """Return the overrides that the warnings suggest."""
    return dict(re.findall(r"(keep_\w+)=(\w+)", " ".join(list_warnings(caplog))))


def fail_saves(monkeypatch, error):
    on_rename(monkeypatch, CHECKPOINT, Mock(side_effect=error))


def set_free_space(monkeypatch, free):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free))


def measure(folder):
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def limit_disk(monkeypatch, root, room, quota_error=None):
    """Leave room for `room` more checkpoints. A quota does not show in the free space."""
    folder = root / "run/checkpoints"
    capacity = measure(folder) + room * measure(max(folder.iterdir()))

    def save(_):
        if measure(folder) > capacity:
            raise quota_error or OSError(errno.ENOSPC, "No space left on device")

    size = 10**12 if quota_error else capacity
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=size - measure(folder)))
    on_rename(monkeypatch, CHECKPOINT, save)


def test_the_advice_comes_before_the_first_step_and_works(tmp_path, monkeypatch, caplog):
    run(tmp_path, 8, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5)
    with pytest.raises(ConfigError, match="keep_every=null"):
        run(tmp_path, 12, pytest.fail, keep_every=1)
    assert run(tmp_path, 8) == [2, 4, 6, 8]
    caplog.clear()
    assert run(tmp_path, 12, keep_every=None) == [8, 10, 12]
    assert (tmp_path / "run/final").is_dir()
    assert not read_advice(caplog)


@pytest.mark.parametrize("leftover", ["checkpoints/.00000004.partial", ".final.partial"])
def test_leftovers_of_a_kill_do_not_block_the_rerun(tmp_path, monkeypatch, leftover):
    run(tmp_path, 2)
    folder, first = tmp_path / "run", tmp_path / "run/checkpoints/00000002"
    capacity = measure(folder) + 1.7 * measure(first)
    shutil.copytree(first, folder / leftover)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=capacity - measure(folder)))
    assert run(tmp_path, 4) == [2, 4]


@pytest.mark.parametrize("reason", ["corrupt", pytest.param("linked", marks=needs_symlinks)])
def test_checkpoints_that_stay_on_the_disk_do_not_count_as_free(tmp_path, monkeypatch, reason):
    run(tmp_path, 4)
    folder = tmp_path / "run/checkpoints"
    if reason == "corrupt":  # the run resumes from step 2, and moves step 4 aside
        (folder / "00000004/weights.safetensors").write_bytes(b"")
    else:
        for file in [*folder.glob("00000002/*.safetensors")]:
            file.symlink_to(file.rename(tmp_path / file.name))
    set_free_space(monkeypatch, measure(folder / "00000002") // 10)
    with pytest.raises(ConfigError, match="disk space"):
        run(tmp_path, 6, pytest.fail)


def test_the_advice_works_under_a_quota_that_the_free_space_hides(tmp_path, monkeypatch):
    run(tmp_path, 10, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=10**12))
    with pytest.raises(OSError, match="No space left"):
        run(tmp_path, 14, keep_every=1)
    assert run(tmp_path, 10) == [2, 4, 6, 8, 10]
    assert run(tmp_path, 14, keep_every=None) == [8, 10, 14]  # the failed save at 12 makes room


@pytest.mark.parametrize(
    ("settings", "room", "num_steps"),
    [
        ({"keep_every": 1}, 1.05, 10),  # it fits
        ({"keep_every": 4}, 0.5, 10),  # it fits once step 6 is pruned
        ({}, 0.5, 10),
        ({"keep_every": 1}, 0, 8),  # finished
    ],
)
def test_a_run_that_can_save_is_silent(tmp_path, monkeypatch, caplog, settings, room, num_steps):
    run(tmp_path, 8, **settings)
    limit_disk(monkeypatch, tmp_path, room)
    assert run(tmp_path, num_steps)[-1] == num_steps
    assert not read_advice(caplog)


@pytest.mark.parametrize("is_linked", [False, pytest.param(True, marks=needs_symlinks)])
def test_no_advice_if_it_would_free_nothing(tmp_path, monkeypatch, is_linked):
    run(tmp_path, 4 if is_linked else 2, keep_every=1)
    if is_linked:
        first = tmp_path / "run/checkpoints/00000002"
        first.symlink_to(first.rename(tmp_path / "archive"), target_is_directory=True)
    limit_disk(monkeypatch, tmp_path, 0.5)
    with pytest.raises(ConfigError, match="disk space") as refusal:
        run(tmp_path, 6, keep_every=1)
    assert "keep_" not in refusal.value.problem.rpartition("is free")[2]


@pytest.mark.parametrize(
    ("error", "free", "has_advice"),
    [
        (OVER_QUOTA, 10**12, True),
        (OSError("Rank 1 could not save its state: No space left on device"), 10**12, True),
        (NO_ERRNO, 0, True),
        (NO_ERRNO, 10**12, False),
        (PermissionError(errno.EACCES, "Permission denied"), 0, False),
    ],
)
def test_only_a_lack_of_space_gets_the_advice(
    tmp_path, monkeypatch, caplog, error, free, has_advice
):
    run(tmp_path, 4, keep_every=1)
    fail_saves(monkeypatch, error)
    with pytest.raises(type(error)):
        run(tmp_path, 6, lambda _: set_free_space(monkeypatch, free), keep_every=1, keep_last=1)
    assert read_advice(caplog) == (ADVICE if has_advice else {})


@pytest.mark.parametrize("usage", [Mock(side_effect=OSError), Mock(return_value=(0, 0, 0))])
def test_unknown_free_space_stops_no_run(tmp_path, monkeypatch, caplog, usage):
    monkeypatch.setattr(shutil, "disk_usage", usage)
    run(tmp_path, 4, keep_every=1)
    assert run(tmp_path, 8, keep_every=1) == [2, 4, 6, 8]
    assert not read_advice(caplog)


@pytest.mark.parametrize(("num_steps", "expected"), [(14, [8, 10, 14]), (11, [8, 10, 11])])
def test_a_failure_without_an_errno_prunes(tmp_path, monkeypatch, caplog, num_steps, expected):
    run(tmp_path, 10, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5, NO_ERRNO)
    assert run(tmp_path, num_steps, keep_every=None) == expected
    assert not read_advice(caplog)


@pytest.mark.parametrize("num_steps", [8, 12])  # at 8, the first save is also the last one
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"keep_every": 1}, {"keep_every": "null", "keep_last": "1"}),
        ({}, {"keep_last": "1"}),
        ({"keep_last": 9}, {"keep_last": "1"}),
        ({"keep_every": 1, "keep_last": 1}, {"keep_every": "null"}),
    ],
)
def test_the_advice_works_under_a_small_quota(
    tmp_path, monkeypatch, caplog, settings, advice, num_steps
):
    assert run(tmp_path, 6, **settings) == [2, 4, 6]
    shutil.rmtree(tmp_path / "run/final")
    limit_disk(monkeypatch, tmp_path, 0.5, OVER_QUOTA)
    with pytest.raises(OSError, match="Over quota"):
        run(tmp_path, num_steps, **settings)
    assert read_advice(caplog) == advice
    overrides = {key: None if value == "null" else int(value) for key, value in advice.items()}
    assert run(tmp_path, num_steps, **settings | overrides) == [num_steps]
    assert (tmp_path / "run/final").is_dir()


def test_keep_last_is_not_advised_if_the_full_disk_overrides_it(tmp_path, monkeypatch):
    run(tmp_path, 6, keep_every=1)
    limit_disk(monkeypatch, tmp_path, 0.5)
    with pytest.raises(ConfigError, match="`keep_every=null`"):
        run(tmp_path, 8, keep_every=1)


@pytest.mark.parametrize("error", [NO_ERRNO, OVER_QUOTA])
def test_a_failed_save_keeps_the_last_intact_checkpoint(tmp_path, monkeypatch, error):
    run(tmp_path, 6)
    weights = tmp_path / "run/checkpoints/00000006/weights.safetensors"
    fail_saves(monkeypatch, error)
    with pytest.raises(OSError, match=re.escape(str(error))):
        run(tmp_path, 8, lambda _: weights.write_bytes(b"cut"), keep_last=1)
    assert sorted(int(path.name) for path in weights.parents[1].iterdir()) == [4, 6]


@pytest.mark.parametrize("error", [NO_ERRNO, OVER_QUOTA])
def test_a_read_error_in_every_checkpoint_deletes_nothing(tmp_path, monkeypatch, error):
    run(tmp_path, 10, keep_every=1)
    read_text = Path.read_text

    def read(path, **options):
        if path.name == "state.json":
            raise OSError(errno.EIO, "Input/output error")
        return read_text(path, **options)

    def fail(_):
        monkeypatch.setattr(Path, "read_text", read)
        raise error

    on_rename(monkeypatch, CHECKPOINT, fail)
    with pytest.raises(OSError, match=re.escape(str(error))):
        run(tmp_path, 12)
    assert len([*tmp_path.glob("run/checkpoints/0*")]) == 5


@pytest.mark.parametrize("code", [errno.EACCES, errno.ENOENT, errno.EIO])
def test_a_listing_that_fails_once_deletes_nothing(tmp_path, monkeypatch, code):
    run(tmp_path, 10, keep_every=1)
    failure = Mock(side_effect=OSError(code, os.strerror(code)))

    def fail_once(function):
        return lambda *args: function(*args) if failure.called else failure()

    def fail_during_pruning(_):
        for name in ("scandir", "listdir"):
            monkeypatch.setattr(os, name, fail_once(getattr(os, name)))

    on_rename(monkeypatch, CHECKPOINT, after=fail_during_pruning)
    assert run(tmp_path, 12, keep_every=1) == [2, 4, 6, 8, 10, 12]
    assert failure.called


def test_a_read_error_during_a_save_deletes_no_protected_checkpoint(tmp_path, monkeypatch):
    run(tmp_path, 10, keep_every=4)

    def fail_at_step_12(step):
        monkeypatch.undo()
        if step == 12:
            monkeypatch.setattr(Path, "read_text", Mock(side_effect=OSError(errno.EIO, "Error")))

    assert run(tmp_path, 20, fail_at_step_12, keep_every=4) == [4, 8, 12, 16, 18, 20]


@pytest.mark.parametrize(("settings", "kept"), [({}, [8, 10]), ({"keep_last": 3}, [6, 8, 10])])
def test_a_full_disk_overrides_only_the_default_keep_last(tmp_path, monkeypatch, settings, kept):
    run(tmp_path, 6, **settings)
    assert run(tmp_path, 10, lambda _: set_free_space(monkeypatch, 0), **settings) == kept


@pytest.mark.parametrize(
    ("failing", "last_step", "kept"),
    [
        ({4, 6, 10, 12}, 16, [8, 14, 16]),  # a successful save resets the clock
        ({4, 6, 8, 10}, 8, [2]),
    ],
)
def test_saves_that_fail_for_over_an_hour_stop_the_run(
    tmp_path, monkeypatch, failing, last_step, kept
):
    """Each step takes about 17 minutes."""
    steps = []

    def save(_):
        if steps[-1] in failing:
            raise OSError(errno.EIO, "Input/output error")

    on_rename(monkeypatch, CHECKPOINT, save)
    monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 1000 * len(steps))
    with nullcontext() if last_step == 16 else pytest.raises(TrainingStopped) as stop:
        run(tmp_path, 16, steps.append)
    assert stop is None or (stop.value.code, "00000002" in str(stop.value)) == (1, True)
    assert steps[-1] == last_step
    assert sorted(int(path.name) for path in tmp_path.glob("run/checkpoints/*")) == kept


def test_a_file_named_like_a_step_changes_no_pruning(tmp_path):
    def add_file(step):
        if step == 5:
            (tmp_path / "run/checkpoints/20270104").touch()

    assert run(tmp_path, 20, add_file, keep_every=8) == [8, 16, 18, 20]
    assert run(tmp_path, 30, keep_every=8) == [8, 16, 24, 26, 28, 30]


def test_the_last_save_uses_the_space_of_a_pruned_lora(tmp_path, monkeypatch):
    run(tmp_path, 4)
    limit_disk(monkeypatch, tmp_path, 1.2, OVER_QUOTA)
    pruned = tmp_path / "run/checkpoints/00000001"
    pruned.mkdir()
    (pruned / ".pruned").touch()
    size = measure(pruned.with_name("00000004"))
    (pruned / "pytorch_lora_weights.safetensors").write_bytes(bytes(size))
    assert run(tmp_path, 6) == [2, 4, 6]


@pytest.mark.parametrize(
    ("moment", "error", "expected"),
    [
        ("before", NO_ERRNO, [2, 4, 8]),
        ("before", OVER_QUOTA, [2, 4, 8]),
        ("after", None, [4, 6, 8]),  # the outage starts once the checkpoint is saved
    ],
)
def test_training_continues_after_an_outage(tmp_path, monkeypatch, moment, error, expected):
    run(tmp_path, 4)
    down = Mock(side_effect=OSError(errno.EIO, "Input/output error"))

    def start_outage(_):
        for name in ("stat", "lstat", "scandir", "listdir"):
            monkeypatch.setattr(os, name, down)
        if error:
            raise error

    on_rename(monkeypatch, CHECKPOINT, **{moment: start_outage})
    run_config = config(tmp_path, num_steps=8, save_ckp_interval=2, batch_size=1)
    try:
        for _ in train(TinyTask(run_config), run_config):
            if down.called:
                monkeypatch.undo()
    finally:
        monkeypatch.undo()  # pytest needs the file system to report a failure
    assert down.called
    assert sorted(int(path.name) for path in tmp_path.glob("run/checkpoints/0*")) == expected


@needs_linux("the list of memory-mapped files")
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_resumed_run_releases_its_checkpoint(tmp_path, optimizer):
    run(tmp_path, 2, optimizer=optimizer)
    maps = []
    read_maps = Path("/proc/self/maps").read_bytes
    run(tmp_path, 4, lambda _: maps.append(read_maps()), optimizer=optimizer)
    assert [bytes(tmp_path) in mapped for mapped in maps] == [False, False]
