"""Cleaning up after a killed save keeps the files of running commands and the only copy."""

import errno
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.folder_lock import lock_folder
from demo_t2v.core.temporary_files import (
    list_temporary_paths,
    make_unique_suffix,
    remove_replaced_files,
    remove_stale_temp_files,
)
from demo_t2v.inference.planning import is_marker
from demo_t2v.loaders.fingerprint import get_cache_root, get_cached_folder
from demo_t2v.training.data.chunk_encoder import list_part_folders
from demo_t2v.training.export import export_model
from demo_t2v.training.recipe import runner
from demo_t2v.weights.convert.exporter import write_torch_file
from helpers.program import ENVIRONMENT, TIMEOUT
from helpers.systems import needs_posix


def leave_partial(path: Path, hours: float = 0, host: str = "", suffix: str = "") -> Path:
    """Create an old temporary folder whose weights were last written `hours` ago."""
    with patch.object(socket, "gethostname", return_value=host or socket.gethostname()):
        partial = path.with_name(f".{path.name}{make_unique_suffix()}{suffix}.partial")
    partial.mkdir(parents=True)
    (partial / "weights").touch()
    os.utime(partial / "weights", (time.time() - 3600 * hours,) * 2)
    os.utime(partial, (1e9, 1e9))
    return partial


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return get_cache_root()


def test_cache_keeps_only_what_another_node_may_be_writing(cache: Path) -> None:
    leave_partial(cache / "a")
    leave_partial(cache / "b")
    leave_partial(cache / "a", 2, "other-node")
    running = leave_partial(cache / "a", 0.5, "other-node")
    get_cached_folder("a", Path.mkdir)
    assert [*cache.glob(".*")] == [running]


@pytest.mark.usefixtures("cache")
def test_cache_keeps_a_running_save_of_any_age() -> None:
    def write(folder: Path) -> None:
        partial = leave_partial(folder, 48)
        get_cached_folder("b", Path.mkdir)
        partial.rename(folder)

    assert (get_cached_folder("a", write) / "weights").exists()


def test_cleanup_works_on_a_full_disk(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    killed = leave_partial(cache / "a", 2, "other-node")
    monkeypatch.setattr(Path, "touch", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    get_cached_folder("a", Path.mkdir)
    assert not killed.exists()


def test_output_folder_keeps_long_writes_and_weights_that_were_set_aside(tmp_path: Path) -> None:
    leave_partial(tmp_path / "video", 25)
    kept = {leave_partial(tmp_path / "shards"), leave_partial(tmp_path / "unet", 25, suffix=".old")}
    remove_stale_temp_files(tmp_path)
    assert {*tmp_path.iterdir()} == kept


def test_cleanup_keeps_the_hidden_files_of_other_tools(tmp_path: Path) -> None:
    names = [".backup.partial", ".a.mp4.partial", ".a.my-own-notes.partial"]
    names += [".a.my-own-notes.old.partial", ".notes.latents.parts", "a"]
    for name in names:
        (tmp_path / name).mkdir()
        os.utime(tmp_path / name, (1e9, 1e9))
    remove_stale_temp_files(tmp_path)
    remove_replaced_files(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted(names)
    assert not list_temporary_paths(tmp_path, "a")
    assert not list_part_folders(tmp_path)
    assert not is_marker(".overwrite-notes")


@pytest.mark.parametrize("content", [b"", b"1234\n"])
def test_lock_file_of_another_tool_stays(tmp_path: Path, content: bytes) -> None:
    (tmp_path / ".lock").write_bytes(content)
    with lock_folder(tmp_path, ""):
        pass
    assert (tmp_path / ".lock").read_bytes() == content


def test_lock_file_of_a_killed_command_is_removed(tmp_path: Path) -> None:
    code = (
        "import os, pathlib, sys; from demo_t2v.core.folder_lock import lock_folder\n"
        "with lock_folder(pathlib.Path(sys.argv[1]), ''): os._exit(0)"
    )
    command = [sys.executable, "-c", code, str(tmp_path)]
    subprocess.run(command, env=ENVIRONMENT, check=True, timeout=TIMEOUT)
    assert (tmp_path / ".lock").exists()
    with lock_folder(tmp_path, ""):
        pass
    assert not [*tmp_path.iterdir()]


def test_export_deletes_old_weights_only_after_replacing_them(tmp_path: Path) -> None:
    unet = leave_partial(tmp_path / "final/unet", suffix=".old")
    vae = leave_partial(tmp_path / "final/vae", suffix=".old")
    config = Mock(log_dir=tmp_path)
    with pytest.raises(MemoryError):
        export_model(Mock(export=Mock(side_effect=MemoryError)), config, 1, True)
    assert unet.exists()

    def export(folder: Path) -> None:
        (folder / "unet").mkdir(parents=True)
        (folder / "unet/model.safetensors").touch()

    export_model(Mock(export=export), config, 1, True)
    assert {*tmp_path.glob("final/*/")} == {tmp_path / "final/unet", vae}


def test_recipe_deletes_the_killed_save_of_its_model(tmp_path, monkeypatch) -> None:
    leave_partial(tmp_path / "a")
    kept = {leave_partial(tmp_path / "a", host="other-node"), leave_partial(tmp_path / "a.b")}
    monkeypatch.setattr(runner, "load_pipeline", lambda *_: Mock(save_pretrained=Path.mkdir))
    stage = SimpleNamespace(name="first")
    config = Mock(stages=[stage], models={"a": Mock(stage="first", vae=None)})
    runner.assemble_models(Mock(out=tmp_path, config=config), stage)
    assert {*tmp_path.glob(".*")} == kept


def test_second_command_leaves_an_unfinished_new_folder_alone(tmp_path: Path) -> None:
    code = (
        "import pathlib, sys; from demo_t2v.core.atomic_io import atomic_write\n"
        "with atomic_write(pathlib.Path(sys.argv[1]), new_folder=True): pass"
    )
    with atomic_write(tmp_path / "model", new_folder=True) as partial:
        (partial / "weights").touch()
        command = [sys.executable, "-c", code, str(tmp_path / "model")]
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, timeout=TIMEOUT)
    assert b"Another command is writing" in done.stderr
    assert [path.name for path in tmp_path.rglob("*")] == ["model", "weights"]


@needs_posix("file size limits")
def test_official_export_names_the_cause_of_a_failed_write(tmp_path: Path) -> None:
    import resource

    out = tmp_path / "exported"
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, limits[1]))
    try:
        with (
            pytest.raises(OSError, match=r"File too large.*exported"),
            atomic_write(out, new_folder=True) as folder,
        ):
            write_torch_file(torch.zeros(1_000_000), folder / "demo.pth")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not [*tmp_path.iterdir()]
