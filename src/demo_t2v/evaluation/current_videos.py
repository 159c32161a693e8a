"""Select the videos that the current rows of a prompt file generated.

Rows are identified as in `inference.row_identity`. Unlike `generate`, evaluation does not know the
command's options, so each row claims the best of the versions that have its prompt:

1. The version with the row's ID and cells.
2. A version with the row's cells, because the row may have moved.
3. The version with the row's ID that used each of the row's values, perhaps from the command.
4. Any version that used each of the row's values.

Prompts may differ in white space, but an exact match is preferred. An image that is missing on this
machine is identified by its file name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import NamedTuple

from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.input_images import hash_image
from demo_t2v.inference.jobs import PromptRow
from demo_t2v.inference.records import normalize_text
from demo_t2v.inference.row_identity import (
    RowCells,
    list_row_ids,
    make_cells,
    read_own_cells,
    read_used_cells,
)


class _Row(NamedTuple):
    """A row as it is now."""

    prompt: str
    id: str
    cells: RowCells


class _Version(NamedTuple):
    """A row as it was when some videos were generated."""

    prompt: str
    ids: tuple[str, ...]
    own: RowCells
    used: RowCells


def select_current_videos(
    videos: Sequence[VideoSource], rows: Sequence[PromptRow]
) -> list[VideoSource]:
    """Return the videos that the rows generated. A row may have moved since, but not changed."""
    if not videos:
        return []
    images = {row.image for row in rows if row.image}
    hashes = _hash_images(images)
    missing_names = {_get_file_name(image) for image in images - hashes.keys()}
    current_rows = [_read_row(row, hashes, missing_names) for row in rows]
    current = []
    for group in group_videos(videos):
        versions: dict[str, dict[_Version, list[VideoSource]]] = defaultdict(dict)
        for video in group.videos:
            version = _read_version(video, missing_names)
            versions[_collapse_spaces(video.prompt)].setdefault(version, []).append(video)
        open_rows = current_rows
        for accepts in _MATCHES:
            unmatched = []
            for row in open_rows:
                candidates = versions[_collapse_spaces(row.prompt)]
                claimed = _find_version(row, candidates, accepts)
                if claimed is None:
                    unmatched.append(row)
                else:
                    current += candidates.pop(claimed)
            open_rows = unmatched
    return current


def _find_version(
    row: _Row, versions: Collection[_Version], accepts: Callable[[_Row, _Version], bool]
) -> _Version | None:
    """Return the first accepted version, preferring one with exactly the row's prompt."""
    similar = None
    for version in versions:
        if accepts(row, version):
            if version.prompt == row.prompt:
                return version
            similar = similar or version
    return similar


def _has_same_cells(row: _Row, version: _Version) -> bool:
    return row.cells == version.own


def _has_same_id(row: _Row, version: _Version) -> bool:
    return row.id in version.ids


def _agrees(row: _Row, version: _Version) -> bool:
    """Return True if the videos used each value that the row has."""
    return all(cell in (None, used) for cell, used in zip(row.cells, version.used, strict=True))


_MATCHES: Sequence[Callable[[_Row, _Version], bool]] = (
    lambda row, version: _has_same_id(row, version) and _has_same_cells(row, version),
    _has_same_cells,
    lambda row, version: _has_same_id(row, version) and _agrees(row, version),
    _agrees,
)
"""The ways in which a row claims a version, best first."""


def _hash_images(images: Collection[str]) -> dict[str, str]:
    """Return the hash of each image that is readable."""
    hashes = {}
    for image in images:
        with suppress(OSError):
            if Path(image).is_file():
                hashes[image] = hash_image(Path(image))
    return hashes


def _read_row(row: PromptRow, hashes: Mapping[str, str], missing_names: Collection[str]) -> _Row:
    image = None
    if row.image:
        name = _get_file_name(row.image)
        image = name if name in missing_names else hashes[row.image]
    cells = make_cells(row.motion, row.negative_prompt, image, row.seed)
    return _Row(normalize_text(row[1]), row[0], cells)


def _read_version(video: VideoSource, missing_names: Collection[str]) -> _Version:
    prompt, record = normalize_text(video.prompt), video.record
    if not video.is_generated:  # another tool's IDs may number the videos, and not the rows
        return _Version(prompt, (), RowCells(), RowCells())
    name = _get_file_name(record.get("image", ""))
    if name and name in missing_names:
        record = {**record, "image_hash": name}
    return _Version(prompt, list_row_ids(record), read_own_cells(record), read_used_cells(record))


def _get_file_name(image: str) -> str:
    return PureWindowsPath(image).name  # splits at both kinds of slash


def _collapse_spaces(prompt: str) -> str:
    return " ".join(prompt.split())
