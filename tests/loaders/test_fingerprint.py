"""Model fingerprints and the file hash cache."""

import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from demo_t2v.core.errors import ModelError
from demo_t2v.loaders import fingerprint
from demo_t2v.loaders.fingerprint import compute_fingerprint, get_cache_root
from demo_t2v.weights.resolve import resolve
from helpers.systems import needs_posix, needs_symlinks

LARGE = 40 << 20
LONG_AGO = 10**18
"""A timestamp in 2001, in nanoseconds."""


@pytest.fixture
def model(tmp_path: Path, flat_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A model with one large file that has an old modification time."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "model"
    shutil.copytree(flat_folder, folder)
    write(folder, b"one")
    return folder


def write(folder: Path, content: bytes, mtime_ns: int = LONG_AGO) -> None:
    file = folder / "unet" / "large.safetensors"
    with file.open("wb") as stream:
        stream.write(content)
        stream.truncate(LARGE)
    os.utime(file, ns=(mtime_ns, mtime_ns))


def test_fingerprint_covers_config_files(model: Path) -> None:
    first = compute_fingerprint(model)
    assert first == resolve(str(model)).fingerprint
    assert len(first) == 16
    with (model / "unet/config.json").open("a") as stream:
        stream.write("\n")
    assert compute_fingerprint(model) != first


@pytest.fixture
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cache the hashes of files that were just written."""
    monkeypatch.setattr(fingerprint, "_MIN_AGE_SECONDS", -1)


def compute_in_new_process(model: Path) -> str:
    fingerprint._hash_settled_file.cache_clear()
    return compute_fingerprint(model)


@pytest.mark.usefixtures("no_delay")
def test_large_files_are_hashed_once(model: Path) -> None:
    first = compute_fingerprint(model)
    with patch.object(fingerprint, "hash_path", wraps=fingerprint.hash_path) as hash_path:
        assert compute_in_new_process(model) == first
    assert "large.safetensors" not in [call.args[0].name for call in hash_path.call_args_list]
    write(model, b"two", LONG_AGO + 100)  # the resolution on Windows
    assert compute_fingerprint(model) != first


@needs_posix("a file's time of change")
@pytest.mark.usefixtures("no_delay")
def test_copy_that_keeps_the_size_and_mtime_is_hashed_again(model: Path) -> None:
    first = compute_fingerprint(model)
    write(model, b"two")
    assert compute_fingerprint(model) != first


def test_hash_of_a_file_from_the_future_is_cached(model: Path) -> None:
    write(model, b"two", 4 * LONG_AGO)
    with patch.object(fingerprint, "time", SimpleNamespace(time=lambda: time.time() + 60)):
        compute_fingerprint(model)
    assert any((get_cache_root() / "fingerprints").iterdir())


def test_files_that_were_just_written_are_hashed_every_time(model: Path) -> None:
    file = model / "unet" / "large.safetensors"
    file.touch()
    mtime_ns = file.stat().st_mtime_ns
    first = compute_fingerprint(model)
    write(model, b"two", mtime_ns)
    assert compute_fingerprint(model) != first


@pytest.mark.usefixtures("no_delay")
@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"unet/large.safetensors": 1}'])
def test_corrupt_cache_is_ignored(model: Path, content: bytes) -> None:
    first = compute_fingerprint(model)
    (file,) = (get_cache_root() / "fingerprints").iterdir()
    file.write_bytes(content)
    assert compute_in_new_process(model) == first


@pytest.mark.usefixtures("no_delay")
def test_unwritable_cache_is_ignored(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = compute_fingerprint(model)
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert compute_in_new_process(model) == first


@needs_symlinks
def test_unreadable_file_is_reported(model: Path) -> None:
    (model / "vae" / "lost.json").symlink_to("nowhere")
    with pytest.raises(ModelError, match=r"lost\.json cannot be read \(broken symlink .*nowhere"):
        compute_fingerprint(model)
