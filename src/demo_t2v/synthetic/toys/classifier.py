"""Recognizes figure, acts and scene of a `toys` video without a learned network."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track
from demo_t2v.synthetic.toys.renderer import (
    FIGURES,
    GRID,
    SPEEDS,
    Act,
    Direction,
    first_cells,
    perform,
)
from demo_t2v.synthetic.toys.tracker import FigureMatch, find_figure, read_place

MIN_SHARE: Final = 0.6
"""Share of a frame that the figure must explain in order to count as visible."""
MIN_VISIBLE_FRAMES: Final = 0.8
"""Share of the frames in which the figure must be visible."""
TOLERANCE: Final = np.array([0.02, 0.02, 0.08])
"""One unit of deviation in x, y and the logarithm of the size."""
SHARE_TOLERANCE: Final = 0.05
"""Loss of explained share by the pictures of a movement that counts as one squared unit."""
OTHER_POSE: Final = 4.0
"""Squared deviation of a frame in which the figure looks to the other side, or sits."""
ALIKE: Final = 0.5
"""An action is also recognized if its deviation is at most so much above that of the nearest."""


@dataclass(frozen=True)
class SeenAct:
    """What a figure does in a part of a video."""

    act: Act
    """The nearest act."""
    deviation: float
    """Its deviation, in units of TOLERANCE."""
    alike: frozenset[str]
    """Its action, and others that cannot be told from it."""


@dataclass(frozen=True)
class ToyClassification:
    """What a video of F frames shows; the figure is None where none is recognized."""

    figure: str | None
    acts: Sequence[SeenAct]
    """One for each part of the video; none without a figure."""
    scene: str
    night: bool
    share: NDArray[np.float64]
    """(F,) explained share of each frame: at most 1, may be negative."""


def classify_toys(frames: NDArray[np.uint8], starts: Sequence[int] = (0,)) -> ToyClassification:
    """Recognize figure, acts and scene of a video, uint8 RGB (F, H, W, 3).

    Each part of the video, from one of `starts` to the next, has an act. Raises EvaluationError for
    a shape that cannot be matched.
    """
    scene, name, night = read_place(frames)
    match = find_figure(scene)
    visible = (match.share >= MIN_SHARE).mean() >= MIN_VISIBLE_FRAMES
    acts = []
    for start, end in pairwise((*starts, len(frames))) if visible else ():
        acts.append(classify_act(match, start, end))
    return ToyClassification(match.figure if visible else None, acts, name, night, match.share)


def classify_act(match: FigureMatch, start: int, end: int) -> SeenAct:
    """The act nearest to a figure's track from the frame `start` to `end`."""
    track = match.track[start:end]
    path, lost = _path(track), match.lost[start:end]
    found: dict[Act, float] = {}
    for act, other in _templates(match.figure, len(track)):
        apart = ((path - _path(other)) ** 2).sum(1)
        loops = _loops(match.figure)[other.cell]
        apart = apart + lost[np.arange(len(lost)), loops] / SHARE_TOLERANCE
        apart = apart + OTHER_POSE * (np.sign(track.width) != np.sign(other.width))
        apart = apart + OTHER_POSE * (_is_tilted(track) != _is_tilted(other))
        found[act] = min(float(np.sqrt(apart.mean())), found.get(act, np.inf))
    act = min(found, key=lambda each: found[each])
    alike = frozenset(each.action for each in found if found[each] <= found[act] + ALIKE)
    return SeenAct(replace(act, direction=_direction(track), start=start), found[act], alike)


def _is_tilted(track: Track) -> NDArray[np.bool_]:
    """Whether an animal sits; one that dances leans less."""
    return np.asarray(np.abs(track.angle) > 18)


def _path(track: Track) -> NDArray[np.float64]:
    """Position and size (F, 3) in units of TOLERANCE, from their means."""
    path = np.stack([track.x, track.y, np.log(track.size)], 1) / TOLERANCE
    return np.asarray(path - path.mean(0))


@cache
def _loops(figure: str) -> NDArray[np.int64]:
    """The number of the movement that each picture belongs to; other figures' are -1."""
    cells = np.full(sum(sum(each.loops.values()) for each in FIGURES.values()), -1)
    for number, (loop, count) in enumerate(FIGURES[figure].loops.items()):
        first = first_cells()[figure, loop]
        cells[first : first + count] = number
    return cells


@cache
def _templates(figure: str, frames: int) -> Sequence[tuple[Act, Track]]:
    """All that a figure can do, to both sides and at all speeds."""
    tracks = []
    for action in FIGURES[figure].actions:
        for speed in SPEEDS:
            for direction in ("", "left", "right"):
                act = Act(action, direction, speed)
                track = perform(figure, [act], frames)
                tracks += [(act, track)] if direction else [(act, track), (act, _mirrored(track))]
    return tracks


def _mirrored(track: Track) -> Track:
    """The same to the other side."""
    return replace(track, x=1 - track.x, width=-track.width)


def _direction(track: Track) -> Direction:
    """Where a figure goes, which is half a unit of GRID in a frame at least."""
    way = (track.x[-1] - track.x[0]) / max(1, len(track) - 1) / GRID
    return "" if abs(way) < 0.3 else "left" if way < 0 else "right"
