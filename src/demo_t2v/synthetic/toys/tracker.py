"""Finds the figure of a video among the pictures of the world `toys`, in each frame."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track, draw_figure
from demo_t2v.synthetic.scene import SIDE, Floats, Scene, read_pixels, shrink
from demo_t2v.synthetic.template_matching import (
    frame_factors,
    nearest_pixel,
    picture_features,
    windows_about,
)
from demo_t2v.synthetic.toys.renderer import (
    FIGURES,
    SCENES,
    background,
    first_cells,
    move_of,
    picture,
)

COARSE: Final = 16
"""Side in pixels of the first search, over all figures."""
REACH: Final = {COARSE: 1, SIDE: 2}
"""Pixels to each side of the estimated centre."""
SIZES: Final[Mapping[int, Sequence[float]]] = {
    COARSE: (0.4, 0.5, 0.6),
    SIDE: tuple(0.28 * 1.15**step for step in range(8)),  # 0.28 ... 0.74
}
WIDTHS: Final = (1.0, -1.0)
"""A picture and its mirror image."""
NARROW: Final = (0.75, -0.75, 0.4, -0.4)
"""Widths of a figure that turns."""
CANDIDATES: Final = 3

Pose = tuple[int, float, float, float]
"""Number of the picture, size, angle and width."""


@dataclass(frozen=True)
class FigureMatch:
    """The best match of one figure with a video of F frames."""

    figure: str
    track: Track
    share: NDArray[np.float64]
    """(F,) share, at most 1, that the figure explains of each frame."""
    lost: NDArray[np.float64]
    """(F, L) what less the pictures of each of its L loops explain."""


def read_place(frames: NDArray[np.uint8]) -> tuple[Scene, str, bool]:
    """The scene of a video, uint8 RGB (F, H, W, 3), its name, and whether it is night.

    Raises EvaluationError for a shape that cannot be matched.
    """
    pixels = read_pixels(frames)
    places = [(name, night) for name in SCENES for night in (False, True)]
    name, night = min(
        places, key=lambda place: np.minimum(np.abs(pixels - _backdrop(*place)), 0.2).mean()
    )
    return Scene(pixels, _backdrop(name, night), name), name, night


def find_figure(scene: Scene) -> FigureMatch:
    """The figure that matches a video best, by the sum of its shares over the frames."""
    windows = windows_about(frame_factors(scene, COARSE), scene.centres, REACH[COARSE])
    coarse = {name: _shares(windows, name).max(2) for name in FIGURES}  # (F, V * V) each
    near = sorted(coarse, key=lambda name: -np.clip(coarse[name].max(1), 0, None).sum())
    factors = frame_factors(scene, SIDE)
    matches = []
    for name in near[:CANDIDATES]:
        centres = _shifted(scene.centres, coarse[name].argmax(1), COARSE)
        matches.append(_match(name, factors, centres))
    return max(matches, key=lambda match: float(np.clip(match.share, 0, None).sum()))


def _match(name: str, factors: Floats, centres: NDArray[np.float64]) -> FigureMatch:
    """The best pose of a figure in each frame."""
    shares = _shares(windows_about(factors, centres, REACH[SIDE]), name)  # (F, V * V, P)
    poses, count = _poses(name, SIDE), len(factors)
    best = shares.max((1, 2)).astype(np.float64)
    of_loops = [
        shares[:, :, [first <= cell < first + number for cell, *_ in poses]].max((1, 2))
        for loop, number in FIGURES[name].loops.items()
        for first in [first_cells()[name, loop]]
    ]
    shift, pose = np.divmod(shares.reshape(count, -1).argmax(1), len(poses))
    y, x = _shifted(centres, shift, SIDE).T
    found = zip(*(poses[number] for number in pose), strict=True)
    cells, sizes, angles, widths = map(np.array, found)
    track = Track(x, y, sizes, angles, widths, cells)
    return FigureMatch(name, track, best, best[:, None] - np.stack(of_loops, 1))


def _shifted(
    centres: NDArray[np.float64], shift: NDArray[np.int64], side: int
) -> NDArray[np.float64]:
    """Centres (F, 2) moved by the numbers (F,) of shifts within `REACH`."""
    reach = REACH[side]
    steps = np.stack(np.divmod(shift, 2 * reach + 1), 1) - reach
    return np.asarray((nearest_pixel(centres, side) + steps) / side, dtype=np.float64)


def _shares(windows: Floats, name: str) -> Floats:
    """Shares of all poses in windows (F, V, V, N, N, 9): (F, V * V, P)."""
    features = _features(name, windows.shape[3])
    return (windows.reshape(-1, features.shape[1]) @ features.T).reshape(
        len(windows), -1, len(features)
    )


@cache
def _poses(name: str, side: int) -> Sequence[Pose]:
    """All poses of a figure. The first search does with every second picture of a loop."""
    figure, step = FIGURES[name], 1 + (side == COARSE)
    turns = move_of(figure, "turn").loop
    poses = []
    for loop, count in figure.loops.items():
        first = first_cells()[name, loop]
        widths = (*WIDTHS, *NARROW) if loop == turns else WIDTHS
        tilts = {0.0} | {move.tilt for move in figure.moves.values() if move.loop == loop}
        poses += [
            (cell, size, -np.sign(width) * tilt, width)
            for cell in range(first, first + count, step)
            for size in SIZES[side]
            for width in widths
            for tilt in sorted(tilts)
        ]
    return poses


def _features(name: str, side: int) -> Floats:
    """Features of all poses, centred in a frame of N = `side`: (P, N * N * 9)."""
    return _coarse_features(name) if side == COARSE else _fine_features(name)


@cache
def _coarse_features(name: str) -> Floats:
    return _draw_features(name, COARSE)


@lru_cache(maxsize=12)  # those of a person have 70 MB
def _fine_features(name: str) -> Floats:
    return _draw_features(name, SIDE)


def _draw_features(name: str, side: int) -> Floats:
    drawn = [
        draw_figure(picture(cell), 0.5, 0.5, size, angle, 2 * SIDE, width)
        for cell, size, angle, width in _poses(name, side)
    ]
    return picture_features(np.stack(drawn), side)


@cache
def _backdrop(scene: str, night: bool) -> Floats:
    """A scene without a figure, (SIDE, SIDE, 3) in [0, 1]."""
    return np.asarray(shrink(background(scene, night, 2 * SIDE)[None], SIDE)[0] / 255)
