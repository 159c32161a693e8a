"""List the frames of a video that is stored as a folder of images."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import VideoError
from demo_t2v.data.clips.packed_strings import PackedStringList
from demo_t2v.data.folder import get_media_type, is_system_file

_MIN_CACHED_FRAMES: Final = 200
"""Shorter folders are quick to list again, and a dataset may have millions of them."""


class FrameListCache:
    """Remembers the frames of long folders, from each of which many clips are sampled."""

    def __init__(self) -> None:
        self._lists: dict[Path, tuple[int, Sequence[Path]]] = {}

    def list_frames(self, folder: Path) -> Sequence[Path]:
        """Call `list_frames`, unless no file was added or removed since the last call."""
        mtime = folder.stat().st_mtime_ns
        if (cached := self._lists.get(folder)) and cached[0] == mtime:
            return cached[1]
        frames = list_frames(folder)
        if len(frames) >= _MIN_CACHED_FRAMES:
            self._lists[folder] = mtime, _PackedFiles(folder, frames)
        return frames


class _PackedFiles(Sequence[Path]):
    """The files of one folder, in a tenth of the memory of `Path` objects."""

    def __init__(self, folder: Path, files: Iterable[Path]) -> None:
        self._folder, self._names = folder, PackedStringList()
        for file in files:
            self._names.append(file.name)

    def __len__(self) -> int:
        return len(self._names)

    def __getitem__(self, index: int) -> Path:  # type: ignore[override]
        return self._folder / self._names[index]


def list_images(folder: Path) -> list[Path]:
    """List the images in a folder in natural order."""
    files = (file for file in folder.iterdir() if not is_system_file(file.name))
    return natural_sort(file for file in files if get_media_type(file) == "picture")


def list_frames(folder: Path) -> list[Path]:
    """List the largest series of like names among a folder's images, in natural order.

    Raises VideoError if there are no images or two such series. The message omits the folder.
    """
    if not (images := list_images(folder)):
        raise VideoError("The folder contains no images (png, jpg, webp, bmp).")
    series = _group_into_series(images)
    size = max(map(len, series))
    if size == 1:
        return [file for file in images if _is_png(file)] or images
    # `0.png` wins over its copy `0.jpg`, and both win over `0_mask.png`.
    frames, *others = sorted(
        (files for files in series if len(files) == size),
        key=lambda files: (len(_get_pattern(files[0])), not _is_png(files[0])),
    )
    for other, *_ in others:
        if _get_pattern(frames[0]) not in _get_pattern(other):
            raise VideoError(
                f"The images named like {frames[0].name} and like {other.name} could both be the "
                "frames. Keep one series in the folder."
            )
    return frames


def _group_into_series(images: Sequence[Path]) -> list[list[Path]]:
    """Group images by the text before their number, and by the rest if the numbers repeat."""
    groups: dict[tuple[str, bool], list[Path]] = {}
    for file in images:
        groups.setdefault((_get_pattern(file).partition("0")[0], _is_png(file)), []).append(file)
    series: dict[object, list[Path]] = {}
    for key, files in groups.items():
        has_repeats = len({tuple(re.findall(r"\d+", file.stem)) for file in files}) < len(files)
        for file in files:
            series.setdefault((key, has_repeats and _get_pattern(file)), []).append(file)
    return [*series.values()]


def _get_pattern(image: Path) -> str:
    return re.sub(r"\d+", "0", image.stem.lower())


def _is_png(image: Path) -> bool:
    return image.suffix.lower() == ".png"


def natural_sort(frames: Iterable[Path]) -> list[Path]:
    """Sort files in natural order, so that `frame2.png` comes before `frame10.png`."""

    def key(file: Path) -> tuple[list[str | int], str]:
        texts = re.split(r"(\d+)", file.name)  # odd positions hold the numbers
        return [int(text) if index % 2 else text for index, text in enumerate(texts)], file.name

    return sorted(frames, key=key)
