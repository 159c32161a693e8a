"""Select the videos of the HTML report, and embed them.

Each prompt's videos are tiled into one file, so they cannot drift apart. The page's script copies
the tiles into a layout that wraps on narrow screens.
"""

from __future__ import annotations

import hashlib
import math
from base64 import b64encode
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Final

import numpy as np

from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.core.errors import VideoError
from demo_t2v.core.file_names import format_relative_path, get_public_name
from demo_t2v.data.clips.table_clips import IMAGE_FOLDER_FPS
from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.report.sections import match_videos_across_results
from demo_t2v.evaluation.results import EvaluationResults
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.visualization.video_grid import (
    MAX_GRID_RESOLUTION,
    MAX_SHOWN_ROWS,
    AlignedVideo,
    TimedVideo,
    align_videos,
    compute_cell_height,
    select_evenly,
)

MAX_EMBEDDED_BYTES: Final = 24 * 10**6
"""Approximate limit on the size of the videos in a page."""
MAX_SECONDS: Final = 10
_MAX_FPS: Final = 30
_MAX_TILE_SIZE: Final = 480


@dataclass(frozen=True)
class Player:
    """The videos of one prompt."""

    title: str
    labels: Sequence[str]
    """The column of each tile, from left to right."""
    source: str
    """The data URI of the tiled video."""
    tile_size: tuple[int, int]
    fps: float
    length: int
    is_cut: bool
    """Whether a video is longer than `MAX_SECONDS`."""


@dataclass(frozen=True)
class Gallery:
    """The videos that a page shows."""

    players: Sequence[Player] = ()
    total: int = 0
    """The number of players that all videos would need."""
    problems: Sequence[str] = ()
    """A warning for each column whose videos are missing or have changed since evaluation."""

    @property
    def script(self) -> str:
        """The JavaScript code of the players."""
        return (ASSETS_FOLDER / "report" / "players.js").read_text(encoding="utf-8")

    @property
    def script_hash(self) -> str:
        """The hash with which the page's Content Security Policy allows only `script`."""
        return b64encode(hashlib.sha256(self.script.encode()).digest()).decode()


def build_gallery(results: Sequence[EvaluationResults]) -> Gallery:
    """Embed evenly spaced videos that the results have in common, skipping those without files."""
    groups = _group_by_common_videos([item for item in results if item.folder])
    players, total, problems = [], 0, []
    for group in groups:
        videos, builder = match_videos_across_results(group), _PlayerBuilder(group)
        first = builder.build(*videos[0])
        count = MAX_SHOWN_ROWS
        if first:
            count = min(count, MAX_EMBEDDED_BYTES // len(first.source))
        chosen = select_evenly(videos, max(1, count // len(groups)))
        players += [first, *(builder.build(*video) for video in chosen[1:])]
        total += len(videos)
        problems += [
            f"{subject}: Cannot show {len(errors)} of {len(chosen)} sample videos: {errors[0]}"
            for subject, errors in builder.errors.items()
        ]
    return Gallery([*filter(None, players)], total, problems)


def _group_by_common_videos(results: Sequence[EvaluationResults]) -> list[list[EvaluationResults]]:
    groups: list[list[EvaluationResults]] = []
    for item in results:
        if group := next((g for g in groups if match_videos_across_results([*g, item])), None):
            group.append(item)
        else:
            groups.append([item])
    return groups


@dataclass(frozen=True)
class _PlayerBuilder:
    """Builds the players of some columns, and collects the errors of each column."""

    columns: Sequence[EvaluationResults]
    errors: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def build(self, title: str, rows: Sequence[Mapping[str, Any]]) -> Player | None:
        """Embed one video of each column, or return None if none is available."""
        labels, videos = [], []
        for column, row in zip(self.columns, rows, strict=True):
            try:
                videos.append(_probe_unchanged_video(column.folder, row))
                labels.append(column.subject)
            except VideoError as error:
                self.errors[column.subject].append(str(error))
        if not videos:
            return None
        aligned = align_videos(videos, _MAX_FPS)
        first, size = aligned[0], _compute_tile_size(*aligned[0].size, len(videos))
        with TemporaryDirectory() as folder:
            file = Path(folder, "row.mp4")
            write_video(_VideoRow([replace(item, size=size) for item in aligned]), file, first.fps)
            source = f"data:video/mp4;base64,{b64encode(file.read_bytes()).decode()}"
        is_cut = any(video.is_cut for video in videos)
        return Player(title, labels, source, size, first.fps, first.length, is_cut)


def _probe_unchanged_video(folder: str, row: Mapping[str, Any]) -> TimedVideo:
    """Open an evaluated video. Raises VideoError, without local paths, if that is impossible."""
    file = Path(format_relative_path(folder)) / str(row.get("name", ""))
    try:
        if not file.exists():
            problem = "is missing"
        elif VideoSource(file.name, file).sha256 != row.get("sha256"):
            problem = "has changed since it was evaluated"
        else:
            return TimedVideo.probe(file, row.get("fps") or IMAGE_FOLDER_FPS, MAX_SECONDS)
    except (VideoError, OSError):
        problem = "cannot be read"
    raise VideoError(f"The video {get_public_name(file.as_posix())} {problem}.")


def _compute_tile_size(width: int, height: int, count: int) -> tuple[int, int]:
    """Scale a video's size for a row of `count` tiles. H.264 needs even numbers."""
    scale = min(
        compute_cell_height(height, 1) / height,
        _MAX_TILE_SIZE / max(width, height),
        MAX_GRID_RESOLUTION / count / width,
    )
    return 2 * math.ceil(width * scale / 2), 2 * math.ceil(height * scale / 2)


@dataclass(frozen=True)
class _VideoRow:
    """A lazy frame sequence that joins videos from left to right."""

    videos: Sequence[AlignedVideo]
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __len__(self) -> int:
        return len(self.videos[0])

    @property
    def shape(self) -> tuple[int, int, int, int]:
        length, height, width, channels = self.videos[0].shape
        return length, height, width * len(self.videos), channels

    def __iter__(self) -> Iterator[Frames]:
        return (np.hstack(frames) for frames in zip(*self.videos, strict=True))
