"""Match videos whose prompts are recorded with the current rows of a prompt file."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import PureWindowsPath
from typing import NamedTuple

from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.tables import Record
from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import PromptRow
from demo_t2v.inference.records import join_timeline, normalize_text
from demo_t2v.inference.upgrades import convert_float_id


class _Cells(NamedTuple):
    """The optional values of a row, each None if the row has none."""

    motion: str | None
    negative_prompt: str | None
    image: str | None
    seed: int | None


class _Version(NamedTuple):
    """The row as it was when some videos were generated."""

    id: str
    own: _Cells
    used: _Cells
    """The values that the videos were generated with, from the row or else from the command."""


def match_named_files(
    videos: Sequence[VideoSource], rows: Sequence[tuple[PromptRow, Record]]
) -> dict[str, str]:
    """Map the name of each video whose path is in a row to the row's prompt."""
    by_name = defaultdict(list)
    for row, record in rows:
        for cell in record.values:
            parts = PureWindowsPath(str(cell).strip()).parts  # splits at both kinds of slash
            if parts and not parts[-1].isdecimal():  # a number may be an ID or a seed
                by_name[parts[-1]].append((parts[-2::-1], row[1]))
    prompts = {}
    for video in videos:
        name, *folders = reversed(video.name.split("/"))
        found = [
            (min(len(parents), len(folders)), -len(parents), prompt)
            for key in {name, strip_media_extension(name)}
            for parents, prompt in by_name.get(key, ())
            if all(one == other for one, other in zip(parents, folders, strict=False))
        ]
        if found:
            prompts[video.name] = max(found, key=lambda match: match[:2])[2]
    return prompts


def select_current_videos(
    videos: Sequence[VideoSource], rows: Sequence[PromptRow]
) -> list[VideoSource]:
    """Return the videos that the rows generated. A row may have moved since, but not changed."""
    current = []
    for group in group_videos(videos):
        versions: dict[str, dict[_Version, list[VideoSource]]] = defaultdict(dict)
        for video in group.videos:
            versions[_normalize(video.prompt)].setdefault(_read_version(video), []).append(video)
        open_rows = [*rows]
        for accepts in _MATCHES:
            unmatched = []
            for row in open_rows:
                candidates = versions[_normalize(row[1])]
                version = next((v for v in candidates if accepts(row, v)), None)
                if version is None:
                    unmatched.append(row)
                else:
                    current += candidates.pop(version)
            open_rows = unmatched
    return current


def _has_same_cells(row: PromptRow, version: _Version) -> bool:
    return _read_cells(row) == version.own


def _has_same_id(row: PromptRow, version: _Version) -> bool:
    return row[0] == version.id


def _agrees(row: PromptRow, version: _Version) -> bool:
    """Return True if the videos used each value that the row has."""
    pairs = zip(_read_cells(row), version.used, strict=True)
    return all(cell in (None, used) for cell, used in pairs)


_MATCHES: Sequence[Callable[[PromptRow, _Version], bool]] = (
    lambda row, version: _has_same_id(row, version) and _has_same_cells(row, version),
    _has_same_cells,
    lambda row, version: _has_same_id(row, version) and _agrees(row, version),
    _agrees,
)
"""The ways in which a row claims a version, best first."""


def _read_cells(row: PromptRow) -> _Cells:
    return _make_cells((*row, None)[2], row.negative_prompt, row.image, row.seed)


def _read_version(video: VideoSource) -> _Version:
    record = video.record
    if not video.is_generated:  # another tool's IDs may number the videos, and not the rows
        return _Version("", *[_make_cells(None, None, None, None)] * 2)
    used = [record.get(key) for key in ("motion", "negative_prompt", "image", "row_seed")]
    negative, image = (
        None if record.get(key) == record["settings"].get(key) else record.get(key)
        for key in ("negative_prompt", "image")
    )
    own = _make_cells(video.own_motion, negative, image, record.get("row_seed"))
    return _Version(convert_float_id(video.id), own, _make_cells(*used))


def _make_cells(
    motion: str | None, negative_prompt: str | None, image: str | None, seed: int | None
) -> _Cells:
    return _Cells(
        normalize_text(join_timeline(None, motion)) if motion else None,
        normalize_text(negative_prompt) if negative_prompt else None,
        PureWindowsPath(image).name if image else None,
        seed,
    )


def _normalize(prompt: str) -> str:
    return " ".join(prompt.split())
