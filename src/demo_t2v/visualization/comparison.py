"""Draw the side-by-side video and the figure of a comparison."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

from PIL import Image
from PIL.PngImagePlugin import PngInfo

from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices, read_frames
from demo_t2v.data.folder import FIGURE_COMMENT
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import Job, split_batches
from demo_t2v.visualization.grids import (
    CAPTION_WIDTH,
    COLUMNS,
    GAP,
    draw_headers,
    draw_labeled_grid,
    make_image_grid,
    sample_strip,
)
from demo_t2v.visualization.labels import are_legible_ids, fit_labels
from demo_t2v.visualization.text import count_label_lines, measure_label
from demo_t2v.visualization.video_grid import (
    MAX_SHOWN_ROWS,
    TimedVideo,
    VideoGrid,
    align_videos,
    select_evenly,
)

MAX_FIGURE_PROMPTS: Final = 3
MAX_FIGURE_PIXELS: Final = 50 * 10**6
"""Approximate limit on the pixels of a figure's frames, so that viewers and LaTeX can open it."""
_STRIP_WIDTH_PER_SCALE: Final = 768
"""The text grows with the strips, so that it stays legible when a page scales the figure down."""
_PANEL_GAP: Final = 12
_MAX_TITLE_LINES: Final = 2
_LABEL_LENGTH: Final = 800
"""The total width in pixels of a label's lines. Low strips therefore get wider labels."""
_MAX_VIDEO_COLUMNS: Final = 12
"""More columns continue in another block of the video, so that they stay large on a screen."""


@dataclass(frozen=True)
class ComparedColumn:
    """The videos of one column of a comparison."""

    label: str
    files: Sequence[Path]
    """The video of each job."""
    fps: float
    """The frame rate, which a folder of frames does not record."""


def write_comparison_video(
    jobs: Sequence[Job], columns: Sequence[ComparedColumn], out: Path
) -> None:
    """Tile the videos of evenly spaced jobs into the mp4 file `out`.

    Raises:
        VideoError: If a video cannot be decoded.
        OSError: If a file cannot be read or written.
    """
    blocks = math.ceil(len(columns) / _MAX_VIDEO_COLUMNS)
    rows = select_evenly(range(len(jobs)), MAX_SHOWN_ROWS // blocks)
    videos = align_videos(
        [TimedVideo.probe(column.files[row], column.fps) for row in rows for column in columns]
    )
    prompts, labels = [jobs[row].prompt for row in rows], [column.label for column in columns]
    title = f"{len(rows)} of {len(jobs):,} videos per column" if len(rows) < len(jobs) else ""
    cells = split_batches(videos, len(columns))
    grid = VideoGrid(cells, prompts, labels, title, _list_row_ids(jobs, rows), blocks=blocks)
    write_video(grid, out, videos[0].fps, "mp4")


def write_comparison_figure(
    jobs: Sequence[Job], columns: Sequence[ComparedColumn], out: Path
) -> None:
    """Draw a strip of frames for each column and each of the first prompts, into a PNG file.

    The frames are numbered from 1, and are not resized. Each prompt gets a panel, and tall panels
    stand next to each other. Raises the same errors as `write_comparison_video`.
    """
    videos = [TimedVideo.probe(column.files[0], column.fps) for column in columns]
    num_prompts, num_frames = _choose_figure_size(videos)
    rows = [row for row, job in enumerate(jobs) if job.repeat == 0][:num_prompts]
    strip_width = num_frames * max(video.size[0] for video in videos)
    scale = max(1, round(strip_width / _STRIP_WIDTH_PER_SCALE))
    labels, label_width = _label_strips(columns, min(video.size[1] for video in videos) // scale)
    title_width = max(strip_width // scale, CAPTION_WIDTH)
    prompts, ids = [jobs[row].prompt for row in rows], _list_row_ids(jobs, rows)
    titles = fit_labels(prompts, title_width, _MAX_TITLE_LINES, ids)

    panels = []
    for row, header in zip(rows, draw_headers(titles, title_width * scale, scale), strict=True):
        files = [column.files[row] for column in columns]
        grid = _draw_strips(files, labels, num_frames, label_width, scale)
        indent = Image.new("RGB", (max(0, grid.width - header.width), 1), "white")
        panels.append(make_image_grid([[indent, header], [grid]]))
    is_tall = panels[0].height > panels[0].width
    layout = [panels] if is_tall else [[panel] for panel in panels]
    info = PngInfo()
    info.add_text("Comment", FIGURE_COMMENT.decode())
    make_image_grid(layout, gap=_PANEL_GAP * scale).save(out, "PNG", pnginfo=info)


def _draw_strips(
    files: Sequence[Path], labels: Sequence[str], num_frames: int, label_width: int, scale: int
) -> Image.Image:
    """Draw a strip for each video, below its frame numbers unless the previous strip has them."""
    strips = []
    for file, label in zip(files, labels, strict=True):
        frames = read_frames(file)
        numbers = [str(index + 1) for index in get_evenly_spaced_indices(len(frames), num_frames)]
        heads = [f"frame {number}" for number in numbers]
        if max(map(measure_label, heads)) * scale > frames.shape[2]:
            heads = numbers
        strips.append(((heads, frames.shape[2]), (label, sample_strip(frames, num_frames))))
    grids = [
        [draw_labeled_grid([row for _, row in rows], heads, label_width=label_width, scale=scale)]
        for (heads, _), rows in groupby(strips, key=lambda strip: strip[0])
    ]
    return make_image_grid(grids, gap=GAP * scale)


def _choose_figure_size(videos: Sequence[TimedVideo]) -> tuple[int, int]:
    """Choose the number of prompts and of frames per strip, given one video of each column."""
    available = MAX_FIGURE_PIXELS // sum(math.prod(video.size) for video in videos)
    num_frames = min(COLUMNS, max(video.length for video in videos), max(2, available))
    return max(1, min(MAX_FIGURE_PROMPTS, available // num_frames)), num_frames


def _label_strips(columns: Sequence[ComparedColumn], height: int) -> tuple[list[str], int]:
    """Return the labels for strips of this height, and the width that the labels need."""
    lines = count_label_lines(height)
    max_width = max(CAPTION_WIDTH, _LABEL_LENGTH // lines)
    labels = fit_labels([column.label for column in columns], max_width, lines)
    return labels, min(max(map(measure_label, labels)), max_width)


def _list_row_ids(jobs: Sequence[Job], rows: Sequence[int]) -> list[str]:
    """Return the IDs of some jobs, or their positions if the IDs are unsuitable for labels."""
    shown = [jobs[row] for row in rows]
    has_repeats = any(job.repeat for job in shown)
    ids = [f"{job.id} #{job.repeat + 1}" if has_repeats else job.id for job in shown]
    return ids if are_legible_ids(ids) else [str(row + 1) for row in rows]
