"""Measures whether content is preserved when the motion changes, and vice versa.

The evaluation generates a grid with one video for each combination of content and motion, all from
the same seed. The videos are scored without a neural network: the dataset's template-matching
classifier recognizes the character, background and motion in each video. The content of two videos
is compared using their color histograms, and their motion using their trajectories.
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

from demo_t2v.data.clips.whole_clips import Frames, get_evenly_spaced_indices
from demo_t2v.evaluation.charts import GROUP_WIDTH, draw_bar_chart
from demo_t2v.evaluation.results import get_package_versions, keep_other_results, write_json
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.evaluation.synthetic.score import BENCHMARK_VERSION
from demo_t2v.inference.jobs import Job, split_batches
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic import DatasetName
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.classifier import VideoClassification, classify_video
from demo_t2v.synthetic.sprites.renderer import MOTIONS as WORDINGS
from demo_t2v.synthetic.sprites.renderer import Trajectory
from demo_t2v.synthetic.toys.captions import CaptionWriter, get_verb_phrase
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import ActionSegment
from demo_t2v.visualization.grids import draw_labeled_grid, make_image_grid
from demo_t2v.visualization.text import draw_label, wrap_text
from demo_t2v.weights.model import is_demo_pipeline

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
"""Object and background of each column, for the `sprites` dataset."""
MOTIONS: Final = ("left", "falls", "grows", "circles", "up-right", "bounces", "shrinks", "still")
"""Motion of each row, for the `sprites` dataset."""
TOY_CONTENTS: Final = (
    ("dog", "park"),
    ("woman", "beach"),
    ("tiger", "snow"),
    ("horse", "city"),
    ("man", "meadow"),
    ("elephant", "desert"),
    ("cat", "room"),
    ("person", "forest"),
)
TOY_MOTIONS: Final = ("walk", "jump", "nearer", "sit", "fall", "away", "swim", "stand")
"""The content of each column and the motion of each row, for the `toys` dataset.

Every listed character can perform every listed action.
"""
PROMPT_MODES: Final = ("one prompt", "motion words", "another thing's caption")
"""Prompting modes, named as in the JSON report.

The first mode uses a single prompt. The other two modes combine a content prompt, which names no
motion, with a separate motion prompt. In the second mode, the motion prompt is a bare verb such as
"falls". In the third mode, it is a full caption whose subject is the character from another column.
"""
_ATTRIBUTES: Final = ("thing", "background", "motion")
_LEVELS: Final = 8  # histogram bins per color channel
_VERDICTS: Final = {
    (True, True): ("correct", "#009E73"),
    (True, False): ("wrong motion", "#E69F00"),
    (False, True): ("wrong content", "#E69F00"),
    (False, False): ("wrong content and motion", "#D55E00"),
}
"""Caption and border color of a cell, by whether its content and its motion are correct."""


@dataclass(frozen=True)
class GridCell:
    """One video in a grid, with the requested attributes and the classifier's result."""

    thing: str
    background: str
    motion: str
    frames: Frames
    seen: VideoClassification

    @property
    def has_correct_content(self) -> bool:
        """True if the character and the background are correct."""
        return (self.seen.thing, self.seen.background) == (self.thing, self.background)

    @property
    def has_correct_motion(self) -> bool:
        """True if the motion is correct."""
        return self.seen.motion == self.motion

    @cached_property
    def color_histogram(self) -> NDArray[np.float64]:
        """The video's color histogram."""
        return compute_color_histogram(self.frames)


@dataclass(frozen=True)
class DistanceSummary:
    """Mean distance between videos that share an attribute, and between videos that do not."""

    same: float
    other: float
    ratio: float | None
    """The ratio `same / other`.

    The ratio is 0 if the attribute is fully preserved and 1 if it is not preserved at all.
    """


@dataclass(frozen=True)
class ContentMotionGrid:
    """The grid of videos for one prompting mode. Motion varies by row and content by column."""

    handle: str
    """The prompting mode, which is one of `PROMPT_MODES`."""
    rows: Sequence[Sequence[GridCell]]
    dataset: DatasetName = "sprites"

    @property
    def cells(self) -> list[GridCell]:
        """All videos in row-major order."""
        return [cell for row in self.rows for cell in row]

    @property
    def accuracies(self) -> dict[str, Proportion]:
        """The proportions of videos in which the content, the motion, or both are correct.

        The intervals are clustered by content, because videos with the same content share their
        prompt and noise.
        """
        counts = {
            "content": [cell.has_correct_content for cell in self.cells],
            "motion": [cell.has_correct_motion for cell in self.cells],
            "both": [cell.has_correct_content and cell.has_correct_motion for cell in self.cells],
        }
        contents = [f"{cell.thing} {cell.background}" for cell in self.cells]
        return {name: Proportion.from_flags(values, contents) for name, values in counts.items()}

    @property
    def joint_accuracy_ratio(self) -> float | None:
        """The joint accuracy divided by the product of the content and motion accuracies.

        The ratio is 1 if content and motion errors are independent.
        """
        content, motion, both = (values.right / values.count for values in self.accuracies.values())
        return both / (content * motion) if content and motion else None

    @property
    def color_distances(self) -> DistanceSummary:
        """The mean color distance for same-content video pairs and for different-content pairs."""
        columns = list(zip(*self.rows, strict=True))
        return _compare_distances(
            columns,
            self.rows,
            lambda a, b: compute_total_variation_distance(a.color_histogram, b.color_histogram),
        )

    @property
    def trajectory_distances(self) -> DistanceSummary:
        """The mean trajectory distance for same-motion pairs and for different-motion pairs."""
        columns = list(zip(*self.rows, strict=True))
        return _compare_distances(
            self.rows, columns, lambda a, b: compute_trajectory_distance(a.seen.track, b.seen.track)
        )

    def as_json(self) -> dict[str, Any]:
        return {
            "handle": self.handle,
            "right": {name: values.as_json() for name, values in self.accuracies.items()},
            "both relative to the product": self.joint_accuracy_ratio,
            "colour distance": asdict(self.color_distances),
            "track distance": asdict(self.trajectory_distances),
            "cells": [
                {key: getattr(cell, key) for key in _ATTRIBUTES}
                | {f"seen_{key}": getattr(cell.seen, key) for key in _ATTRIBUTES}
                for cell in self.cells
            ],
        }


def _compare_distances(
    matching: Sequence[Sequence[GridCell]],
    different: Sequence[Sequence[GridCell]],
    distance: Callable[[GridCell, GridCell], float],
) -> DistanceSummary:
    """Compute the mean within-group pairwise distance for `matching` and for `different`."""
    same, other = (
        float(np.mean([distance(*pair) for row in rows for pair in combinations(row, 2)]))
        for rows in (matching, different)
    )
    return DistanceSummary(same, other, same / other if other else None)


@dataclass(frozen=True)
class VariantResult:
    """The grids generated by one model with one set of generation options."""

    name: str
    model: str
    fingerprint: str
    settings: Mapping[str, Any]
    """Options that affect the videos, as JSON values."""
    grids: Sequence[ContentMotionGrid]
    """One grid per prompting mode, in the order of `PROMPT_MODES`."""


def measure_disentanglement(
    runner: Runner,
    contents: int,
    motions: int,
    on_video: Callable[[], None] | None = None,
    dataset: DatasetName = "sprites",
) -> list[ContentMotionGrid]:
    """Generate and classify one grid per prompting mode, using the runner's seed for all videos.

    Args:
        runner: The loaded model. If the model has no motion branch, only the single-prompt mode is
            measured.
        contents: Number of columns.
        motions: Number of rows.
        on_video: Called after each video.
        dataset: The synthetic dataset that the model was trained on.

    Raises:
        EvaluationError: If the videos are too small to classify.
    """
    columns = (CONTENTS if dataset == "sprites" else TOY_CONTENTS)[:contents]
    rows = (MOTIONS if dataset == "sprites" else TOY_MOTIONS)[:motions]
    assert is_demo_pipeline(runner.pipeline)
    modes = PROMPT_MODES if runner.pipeline.unet.config.motion else PROMPT_MODES[:1]
    seed, speed = runner.config.seed, runner.config.speed
    grids = []
    for index, mode in enumerate(modes):
        requests, jobs = [], []
        for motion in rows:
            for content, other in zip(columns, (*columns[1:], columns[0]), strict=True):
                prompt, motion_prompt = _make_prompts(dataset, content, motion, other)[index]
                name = f"{mode}: {content[0]}, {motion}"
                requests.append((*content, motion))
                jobs.append(Job(name, prompt, 0, seed, motion_prompt, speed=speed))
        cells = []
        for request, video in zip(requests, runner.generate_videos(jobs), strict=True):
            cells.append(
                GridCell(*request, video.frames, _classify(dataset, video.frames, request[2]))
            )
            if on_video:
                on_video()
        grids.append(ContentMotionGrid(mode, split_batches(cells, contents), dataset))
    return grids


def save_variants(variants: Sequence[VariantResult], file: Path) -> None:
    """Write the results of all variants to a JSON file atomically."""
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
    versions = get_package_versions()
    tree = {"version": BENCHMARK_VERSION, "variants": trees, "versions": versions}
    if len(variants) == 1:  # later calls extend the command's own file
        keep_other_results(tree, file)
    write_json(tree, file)


def plot_accuracy(variants: Sequence[VariantResult]) -> Image.Image:
    """Plot the joint accuracy, with one group per variant and one bar per prompting mode."""
    rows = zip_longest(*(variant.grids for variant in variants))
    series = {
        mode: [None if grid is None else grid.accuracies["both"].to_estimate() for grid in grids]
        for mode, grids in zip(PROMPT_MODES, rows, strict=False)
    }
    names = [variant.name.replace("_", " ") for variant in variants]  # allow line breaks
    groups = ["\n".join(wrap_text(name, GROUP_WIDTH, most=None)) for name in names]
    return draw_bar_chart(groups, series, "fraction of videos with correct content and motion")


def draw_grids(variants: Sequence[VariantResult]) -> Image.Image:
    """Stack all grids vertically in one image.

    Each cell shows evenly spaced frames above a caption such as "wrong motion". The border is green
    if content and motion are both correct, yellow if only one is, and red if neither is.
    """
    images = []
    for variant in variants:
        for grid in variant.grids:
            rows = [
                (_get_verb_phrase(grid.dataset, row[0].motion), list(map(_render_strip, row)))
                for row in grid.rows
            ]
            separator = " " if grid.dataset == "sprites" else ", "  # "car at night", "dog, park"
            headers = [cell.thing + separator + cell.background for cell in grid.rows[0]]
            title = f"{grid.handle}: {variant.name}"
            images.append([draw_labeled_grid(rows, headers, title, label_width=140)])
    return make_image_grid(images, gap=20)


def _render_strip(cell: GridCell) -> Image.Image:
    """Render four frames of a video, with the verdict as a caption and a border color."""
    frames = cell.frames[get_evenly_spaced_indices(len(cell.frames), 4)]
    images = [Image.fromarray(frame).resize((64, 64)) for frame in frames]
    strip = make_image_grid([images])
    verdict, color = _VERDICTS[cell.has_correct_content, cell.has_correct_motion]
    caption = draw_label(verdict, strip.width, 24, "md")
    return ImageOps.expand(make_image_grid([[strip], [caption]]), 4, color)


def compute_trajectory_distance(first: Trajectory, second: Trajectory) -> float:
    """Compute the RMS distance between two trajectories in x, y and size.

    The distance is expressed as a fraction of the frame size. Both trajectories are centered, so
    absolute position is ignored.
    """
    difference = np.stack(
        [first.x - second.x, first.y - second.y, first.size - second.size], axis=1
    )  # (F, 3)
    difference = difference - difference.mean(axis=0)
    return float(np.sqrt((difference**2).sum(axis=1).mean()))


def compute_color_histogram(frames: Frames) -> NDArray[np.float64]:
    """Compute the normalized 8x8x8 color histogram (512,) of a video (F, H, W, 3)."""
    levels = frames.reshape(-1, 3).astype(np.int64) // (256 // _LEVELS)
    counts = np.bincount(levels @ (_LEVELS**2, _LEVELS, 1), minlength=_LEVELS**3)
    return np.asarray(counts / len(levels))


def compute_total_variation_distance(
    first: NDArray[np.float64], second: NDArray[np.float64]
) -> float:
    """Compute the total variation distance between two distributions, in [0, 1]."""
    return float(np.abs(first - second).sum() / 2)


def _make_prompts(
    dataset: DatasetName, content: tuple[str, str], motion: str, other: tuple[str, str]
) -> tuple[tuple[str, str | None], ...]:
    """Return the (prompt, motion prompt) pair for each of `PROMPT_MODES`."""
    without_motion = _write_caption(dataset, *content, "")
    return (
        (_write_caption(dataset, *content, motion), None),
        (without_motion, _get_verb_phrase(dataset, motion)),
        (without_motion, _write_caption(dataset, *other, motion)),
    )


def _write_caption(dataset: DatasetName, character: str, scene: str, motion: str) -> str:
    if dataset == "sprites":
        return write_caption(character, motion, "", scene)
    return CaptionWriter().write_caption(
        character, [ActionSegment(motion)] if motion else [], scene, night=False
    )


def _get_verb_phrase(dataset: DatasetName, motion: str) -> str:
    """Return a motion's bare verb phrase, such as "falls"."""
    return WORDINGS[motion][0] if dataset == "sprites" else get_verb_phrase(motion)


def _classify(dataset: DatasetName, frames: Frames, motion: str) -> VideoClassification:
    """Classify a video. For `toys`, ties between actions are resolved in favor of `motion`."""
    if dataset == "sprites":
        return classify_video(frames)
    result = classify_toys(frames, strict=True)
    action, deviation = None, np.inf
    for seen in result.acts:
        action, deviation = motion if motion in seen.alike else seen.act.action, seen.deviation
    assert result.track is not None
    track = Trajectory(result.track.x, result.track.y, result.track.size, result.track.angle)
    scene = f"{result.scene} at night" if result.night else result.scene
    return VideoClassification(result.figure, action, track, result.share, scene, deviation)
