"""Unpacks the data that earlier releases stored, and inspects it through the public interface."""

import io
import json
import lzma
import os
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

from demo_t2v.data.video import read_video, reading, write_video
from helpers import in_process, program

RELEASED = program.ROOT / "tests/data/released"
COMMITS = {
    "0.1": "67ecf2a",
    "0.2": "e7f372a",
    "0.3": "f7b7a1d",
    "0.4": "0ab9ff5",
    "0.5": "82e2f43",
    "0.6": "f6555cb",
    "0.7": "271dc34",
    "0.8": "aeba304",
    "0.9": "fada7bb",
    "0.10": "ecac360",
    "0.11": "0c84edc",
    "0.12": "8206fb5",
    "0.15": "f153989",
    "0.21": "a5bee9b",
    "0.24": "c4207cc",
    "0.25": "b27eabb",
    "0.26": "3b4bf01",
    "0.28": "bfdd60cb",
    "0.29": "56498079",
    "0.30": "b6250c83",
    "0.31": "d7bbe454",
    "0.32": "150311bc",
}
"""The commit of each release that has stored data, which is also the name of its folder."""
_ARCHIVE = "stored.tar.xz"
_IN_SHARED_ARCHIVE = ("0.1", "0.2", "0.3", "0.4")
_WITH_FILE_TIMES = (*_IN_SHARED_ARCHIVE, "0.5")
"""Releases whose files keep their times. The other files look like fresh copies."""
Done = subprocess.CompletedProcess[str]


def locate(release: str, name: str) -> Path:
    """Return the path of a file that is stored next to a release's archive."""
    return RELEASED / COMMITS[release] / name


@cache
def _decompress(archive: Path) -> bytes:
    return lzma.decompress(archive.read_bytes())


def unpack(release: str, parent: Path, *names: str) -> Path:
    """Unpack a release's archive, or only the given files and folders, and return the folder."""
    root = PurePosixPath(COMMITS[release], "stored")
    archive = RELEASED / _ARCHIVE if release in _IN_SHARED_ARCHIVE else locate(release, _ARCHIVE)
    with tarfile.open(fileobj=io.BytesIO(_decompress(archive))) as packed:
        for name in names or ["."]:
            files = [f for f in packed if PurePosixPath(f.name).is_relative_to(root / name)]
            assert files, f"The archive of {release} lacks {name}."
            if release not in _WITH_FILE_TIMES:
                files = [file.replace(mtime=None) for file in files]
            packed.extractall(parent, files, filter="data")
    return parent / root


def copy_files(release: str, parent: Path, *names: str) -> Path:
    """Copy files and folders that are stored next to the archives, and return the new folder."""
    folder = parent / COMMITS[release] / "stored"
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        source = locate(release, name)
        if source.is_dir():
            shutil.copytree(source, folder / name, dirs_exist_ok=True)
        else:
            shutil.copy(source, folder / name)
    return folder


def run(folder: Path, command: str, *words: object, new_process: bool = False) -> Done:
    """Run `demo-t2v COMMAND WORDS` in `folder`, with an empty user cache next to the folder.

    Set `new_process` to check warnings. In the test process, pytest captures them, and a warning
    that an earlier test caused may not be repeated.
    """
    variables = {"XDG_CACHE_HOME": str(folder.parent / "user-cache")}
    with patch.dict(os.environ, variables), patch.dict(program.ENVIRONMENT, variables):
        return (program if new_process else in_process).run(folder, *shlex.split(command), *words)


def succeed(folder: Path, command: str, *words: object, new_process: bool = False) -> Done:
    """Call `run`, and assert that the command exits with code 0."""
    done = run(folder, command, *words, new_process=new_process)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done


def read_lines(file: Path) -> list[str]:
    return file.read_text("utf-8").splitlines()


def read_json(file: Path) -> Any:
    return json.loads(file.read_bytes())


def write_json(file: Path, value: object) -> None:
    file.write_text(json.dumps(value), "utf-8")


def read_records(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in read_lines(file)]


def read_manifest(out: Path) -> list[dict[str, Any]]:
    """Return the latest record of each video in an output folder."""
    return [*{record["file"]: record for record in read_records(out / "manifest.jsonl")}.values()]


def read_times(folder: Path, *patterns: str) -> dict[Path, int]:
    """Return the modification times of the matching files. Each pattern must match a file."""
    times = {}
    for pattern in patterns:
        files = [file for file in folder.glob(pattern) if file.is_file()]
        assert files, pattern
        times |= {file: file.stat().st_mtime_ns for file in files}
    return times


def read_cache_times(folder: Path) -> dict[Path, int]:
    """Return the modification times of the files of all feature caches for training."""
    return {file: file.stat().st_mtime_ns for file in folder.glob("**/*latents/**/*.safetensors")}


def former_colors():
    """Convert colors as 0.28 did, which ignores the chroma position that only new files record."""
    return patch.object(reading, "_SCALING", reading._RGB)


def read_frames(video: Path) -> np.ndarray:
    """Read a video file or a folder of frames as integers of shape (F, H, W, 3)."""
    if video.is_dir():
        frames = [np.asarray(Image.open(file)) for file in sorted(video.iterdir())]
        return np.stack(frames).astype(int)
    with former_colors():
        return read_video(video)[0].astype(int)


def is_same(one: np.ndarray, other: np.ndarray) -> bool:
    """Compare frames with values from 0 to 255, allowing for the rounding of another CPU."""
    return one.shape == other.shape and np.abs(one - other).max() <= 1


def delete(paths: Iterable[Path]) -> None:
    for path in list(paths):
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def write_gray_video(file: Path, gray: int) -> None:
    write_video(np.full((2, 32, 32, 3), gray, np.uint8), file, 8, "mp4")


def write_lora_config(folder: Path, **keys: object) -> None:
    """Write `train.yaml`, which trains a small LoRA for one step unless `keys` say otherwise."""
    config = {"task": "denoiser", "base": "sprites", "lora": {"target": "motion", "rank": 1}}
    config |= {"train_dataset": {"type": "sprites", "clips": 2}, "num_frames": 2, "resolution": 32}
    config |= {"num_steps": 1, "batch_size": 1, "lr": 0.01, "warmup_steps": 0, "log_dir": "run"}
    config |= {"text_motion_weight": 0, "regularization_weight": 0, "video_motion_weight": 0}
    write_json(folder / "train.yaml", config | {"tensorboard": None} | keys)


def assert_losses(
    run_folder: Path, losses: Sequence[float], steps: int = 4, tolerance: float = 1e-3
) -> None:
    """Assert that a run logged each of its `steps` once, and ended with `losses`."""
    records = read_records(run_folder / "metrics.jsonl")
    assert [record["step"] for record in records] == list(range(1, steps + 1)), run_folder
    found = [record["loss"] for record in records[-len(losses) :]]
    assert found == pytest.approx(losses, rel=tolerance), run_folder


def add_model_with_variants(stored: Path) -> None:
    """Build 0.11's `model-variants`, whose VAE also has an fp16 file and a .bin file."""
    shutil.copytree(stored / "model", stored / "model-variants")
    shutil.copytree(stored / "vae-files", stored / "model-variants/vae", dirs_exist_ok=True)
