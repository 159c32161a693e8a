"""Disentanglement: whether content stays when the motion changes, and motion when content changes.

A grid has a video of each content with each motion, all from one seed. No learned network is
involved: thing, background and motion are recognized as in the sprite score, content is compared by
colours, and motion by the track of the thing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from itertools import combinations, zip_longest
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.data.clips.whole_clips import Frames, spread_indices
from demo_t2v.evaluation.charts import GROUP, bar_chart
from demo_t2v.evaluation.results import package_versions, write_json
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.score import BENCHMARK_VERSION
from demo_t2v.inference.jobs import Job, split_batches
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic.sprites.captions import caption
from demo_t2v.synthetic.sprites.classifier import VideoClassification, classify_video
from demo_t2v.synthetic.sprites.renderer import MOTIONS as WORDINGS
from demo_t2v.synthetic.sprites.renderer import Trajectory
from demo_t2v.visualization.grids import image_grid, labelled_grid, wrap

CONTENTS: Final = (
    ("car", "in the sky"),
    ("frog", "on the grass"),
    ("balloon", "at night"),
    ("duck", "on the sand"),
    ("rocket", "in the snow"),
    ("whale", "in the sky"),
    ("guitar", "at night"),
    ("pear", "on the grass"),
)
"""Things and backgrounds of the columns."""
MOTIONS: Final = ("left", "falls", "grows", "circles", "up-right", "bounces", "shrinks", "still")
"""Motions of the rows."""
HANDLES: Final = ("one prompt", "motion words", "another thing's caption")
"""Ways to combine content and motion: in one prompt; by a prompt without a motion, with bare words
("falls") as motion prompt; and with the caption of another column's thing as motion prompt."""
_ASKED: Final = ("thing", "background", "motion")
_LEVELS: Final = 8  # of a colour channel in a histogram
_COLOURS: Final = {2: "#009E73", 1: "#E69F00", 0: "#D55E00"}  # by how much is right


@dataclass(frozen=True)
class Cell:
    """One video: what it should show, and what it shows."""

    thing: str
    background: str
    motion: str
    frames: Frames
    seen: VideoClassification

    @property
    def content_right(self) -> bool:
        """Whether thing and background are the requested ones."""
        return (self.seen.thing, self.seen.background) == (self.thing, self.background)

    @property
    def motion_right(self) -> bool:
        """Whether the motion is the requested one."""
        return self.seen.motion == self.motion

    @cached_property
    def colours(self) -> NDArray[np.float64]:
        """Its `colour_histogram`."""
        return colour_histogram(self.frames)


@dataclass(frozen=True)
class Distances:
    """Mean distance of two videos that share what is compared, and of two that do not."""

    same: float
    other: float
    ratio: float | None
    """`same` / `other`: 0 where what is compared does not change, 1 where it does freely."""


@dataclass(frozen=True)
class ContentMotionGrid:
    """The videos of one way to combine a content with a motion, row by row.

    A row has one motion, a column one content.
    """

    handle: str
    """One of HANDLES."""
    rows: Sequence[Sequence[Cell]]

    @property
    def cells(self) -> list[Cell]:
        """All videos, row by row."""
        return [cell for row in self.rows for cell in row]

    @property
    def right(self) -> dict[str, Proportion]:
        """Videos whose content is right, whose motion is, and of which both are.

        Those of one content are alike: they have the same prompt and the same noise.
        """
        counts = {
            "content": [cell.content_right for cell in self.cells],
            "motion": [cell.motion_right for cell in self.cells],
            "both": [cell.content_right and cell.motion_right for cell in self.cells],
        }
        contents = [f"{cell.thing} {cell.background}" for cell in self.cells]
        return {name: Proportion.of(each, contents) for name, each in counts.items()}

    @property
    def relative_to_product(self) -> float | None:
        """Share of `both`, divided by the product of the two others: 1 for independent errors."""
        content, motion, both = (each.right / each.count for each in self.right.values())
        return both / (content * motion) if content and motion else None

    @property
    def colours(self) -> Distances:
        """Colour distances, the same content against others."""
        columns = list(zip(*self.rows, strict=True))
        return _compare(columns, self.rows, lambda a, b: total_variation(a.colours, b.colours))

    @property
    def tracks(self) -> Distances:
        """Track distances, the same motion against others."""
        columns = list(zip(*self.rows, strict=True))
        return _compare(self.rows, columns, lambda a, b: track_distance(a.seen.track, b.seen.track))

    def as_json(self) -> dict[str, Any]:
        return {
            "handle": self.handle,
            "right": {name: each.as_json() for name, each in self.right.items()},
            "both relative to the product": self.relative_to_product,
            "colour distance": asdict(self.colours),
            "track distance": asdict(self.tracks),
            "cells": [
                {key: getattr(cell, key) for key in _ASKED}
                | {f"seen_{key}": getattr(cell.seen, key) for key in _ASKED}
                for cell in self.cells
            ],
        }


def _compare(
    alike: Sequence[Sequence[Cell]],
    different: Sequence[Sequence[Cell]],
    distance: Callable[[Cell, Cell], float],
) -> Distances:
    """The distances of all pairs in each row of `alike`, and in each row of `different`."""
    same, other = (
        float(np.mean([distance(*pair) for row in rows for pair in combinations(row, 2)]))
        for rows in (alike, different)
    )
    return Distances(same, other, same / other if other else None)


@dataclass(frozen=True)
class Variant:
    """The grids of one model with one choice of options; all videos have its settings."""

    name: str
    model: str
    fingerprint: str
    settings: Mapping[str, Any]
    """Options that shape the videos, as JSON values."""
    grids: Sequence[ContentMotionGrid]
    """In the order of HANDLES."""


def measure_disentanglement(
    runner: Runner, contents: int, motions: int, on_video: Callable[[], None] | None = None
) -> list[ContentMotionGrid]:
    """A grid for each of HANDLES; without a motion branch, for one prompt alone.

    They have the first `contents` of CONTENTS and the first `motions` of MOTIONS, and all videos
    have the configuration's seed. `on_video` is called after each video. Raises EvaluationError for
    videos that `classify_video` does not take.
    """
    columns = CONTENTS[:contents]
    handles = HANDLES if runner.pipeline.unet.config.motion else HANDLES[:1]
    seed, speed = runner.config.seed, runner.config.speed
    grids = []
    for number, handle in enumerate(handles):
        requests, jobs = [], []
        for motion in MOTIONS[:motions]:
            for content, other in zip(columns, (*columns[1:], columns[0]), strict=True):
                prompt, motion_prompt = _texts(content, motion, other)[number]
                name = f"{handle}: {content[0]}, {motion}"
                requests.append((*content, motion))
                jobs.append(Job(name, prompt, 0, seed, motion_prompt, speed=speed))
        cells = []
        for request, video in zip(requests, runner.videos(jobs), strict=True):
            cells.append(Cell(*request, video.frames, classify_video(video.frames)))
            if on_video:
                on_video()
        grids.append(ContentMotionGrid(handle, split_batches(cells, contents)))
    return grids


def save_variants(variants: Sequence[Variant], file: Path) -> None:
    """Write the figures of all variants as JSON, atomically. Raises OSError."""
    trees = [
        {
            "variant": variant.name,
            "model": variant.model,
            "fingerprint": variant.fingerprint,
            "settings": dict(variant.settings),
            "grids": [grid.as_json() for grid in variant.grids],
        }
        for variant in variants
    ]
    versions = package_versions()
    write_json({"version": BENCHMARK_VERSION, "variants": trees, "versions": versions}, file)


def both_right_chart(variants: Sequence[Variant]) -> Image.Image:
    """A group of bars for each variant, with a bar for each way: the share of `both`."""
    rows = zip_longest(*(variant.grids for variant in variants))
    series = {
        way: [None if grid is None else grid.right["both"].estimate() for grid in grids]
        for way, grids in zip(HANDLES, rows, strict=False)
    }
    names = [variant.name.replace("_", " ") for variant in variants]  # lines break at spaces
    groups = ["\n".join(wrap(name, GROUP, 3)) for name in names]
    return bar_chart(groups, series, "content and motion right: share of the videos")


def draw_grids(variants: Sequence[Variant]) -> Image.Image:
    """All grids one below the other, a row for each motion and a column for each content.

    A cell has frames from the first to the last. Its border is green where content and motion are
    right, yellow where one of them is, and red where none is.
    """
    pictures = []
    for variant in variants:
        for grid in variant.grids:
            rows = [(WORDINGS[row[0].motion][0], list(map(_strip, row))) for row in grid.rows]
            heads = [f"{cell.thing} {cell.background}" for cell in grid.rows[0]]
            title = f"{grid.handle}: {variant.name}"
            pictures.append([labelled_grid(rows, heads, title, label_width=140)])
    return image_grid(pictures, gap=20)


def _strip(cell: Cell) -> Image.Image:
    """Four frames of a video, with a border in the colour of what is right."""
    frames = cell.frames[spread_indices(len(cell.frames), 4)]
    pictures = [Image.fromarray(frame).resize((64, 64)) for frame in frames]
    return ImageOps.expand(
        image_grid([pictures]), 4, _COLOURS[cell.content_right + cell.motion_right]
    )


def track_distance(first: Trajectory, second: Trajectory) -> float:
    """Root-mean-square distance of two tracks of F frames in x, y and size, in frame sides.

    Each track counts from its mean, so where a thing is makes no difference.
    """
    difference = np.stack(
        [first.x - second.x, first.y - second.y, first.size - second.size], axis=1
    )  # (F, 3)
    difference = difference - difference.mean(axis=0)
    return float(np.sqrt((difference**2).sum(axis=1).mean()))


def colour_histogram(frames: Frames) -> NDArray[np.float64]:
    """Share of the pixels of a video (F, H, W, 3) in each of 8 x 8 x 8 colours, (512,)."""
    levels = frames.reshape(-1, 3).astype(np.int64) // (256 // _LEVELS)
    counts = np.bincount(levels @ (_LEVELS**2, _LEVELS, 1), minlength=_LEVELS**3)
    return np.asarray(counts / len(levels))


def total_variation(first: NDArray[np.float64], second: NDArray[np.float64]) -> float:
    """Half the sum of the absolute differences of two distributions: 0 to 1."""
    return float(np.abs(first - second).sum() / 2)


def _texts(
    content: tuple[str, str], motion: str, other: tuple[str, str]
) -> tuple[tuple[str, str | None], ...]:
    """Prompt and motion prompt of each of HANDLES."""
    thing, background = content
    without_motion = caption(thing, "", "", background)
    return (
        (caption(thing, motion, "", background), None),
        (without_motion, WORDINGS[motion][0]),
        (without_motion, caption(other[0], motion, "", other[1])),
    )
