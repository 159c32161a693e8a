"""The world `toys`: animated figures that walk, fly, swim and dance in twelve scenes.

A clip shows one figure that does one action, or two or three one after another. Its legs, wings or
wheels keep time with its path, and it looks where it goes. Lengths are fractions of the frame's
side, so clips do not depend on the resolution.

The pictures are made of Microsoft's Fluent Emoji by `scripts/assets/draw_toys.py`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from pathlib import Path
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.synthetic.rendering import Track, compose, draw_figure, pyramid

ASSETS: Final = Path(__file__).parents[2] / "assets" / "toys"
FIGURES_FILE: Final = ASSETS / "figures.webp"
SCENES_FILE: Final = ASSETS / "scenes.webp"
CELL: Final = 96
"""Pixels of a stored picture."""
COLUMNS: Final = 32
PHASES: Final = 16
"""Pictures of one cycle of a movement."""

Place = Literal["ground", "air", "water"]
Direction = Literal["left", "right", ""]


@dataclass(frozen=True)
class Move:
    """An action with pictures of its own."""

    loop: str
    step: int = 0
    """Way in a frame at normal speed, in units of GRID."""
    pace: int = 2
    """Pictures of the loop from one step to the next."""
    scale: float = 1.0
    """Size of the figure in these pictures."""
    lift: int = 0
    """Height above the ground, in units of GRID."""
    tilt: float = 0.0
    """Angle of who looks to the right, in degrees, clockwise."""


@dataclass(frozen=True)
class Figure:
    """What a figure can do. All can also turn, come nearer, go away and stand."""

    place: Place
    loops: Mapping[str, int]
    """Number of pictures of each loop."""
    moves: Mapping[str, Move]
    """Actions with their loops; the first one is what it does by nature."""
    others: tuple[str, ...] = ()
    """Actions that move the figure as a whole."""

    @property
    def actions(self) -> tuple[str, ...]:
        """All that it can do."""
        return tuple(dict.fromkeys((*self.moves, *self.others, *EVERYBODY)))


EVERYBODY: Final = ("stand", "turn", "nearer", "away")
WHOLE: Final = (*EVERYBODY, "jump", "fall", "land", "rise", "float")
"""Actions that look alike for all figures, of which training leaves out some pairs."""


def _person() -> Figure:
    loops = dict.fromkeys(("walk", "run", "dance", "ride", "swim", "wave", "play"), PHASES)
    moves = {
        "walk": Move("walk", 1),
        "run": Move("run", 2),
        "dance": Move("dance"),
        "ride": Move("ride", 2, scale=1.1),
        "swim": Move("swim", 1, scale=1.1, lift=4),
        "wave": Move("wave", scale=1.1),
        "play": Move("play", 1),
        "sit": Move("sit", scale=0.8),
        "stand": Move("stand"),
    }
    return Figure("ground", loops | {"sit": 1, "stand": 1}, moves, ("jump", "fall"))


def _animal() -> Figure:
    moves = {
        "walk": Move("walk", 1),
        "run": Move("run", 2),
        "play": Move("run", 1),
        "swim": Move("run", 1, lift=4),
        "sit": Move("stand", tilt=-22),
        "stand": Move("stand"),
    }
    others = ("jump", "dance", "fall")
    return Figure("ground", {"walk": PHASES, "run": PHASES, "stand": 1}, moves, others)


def _two_legs() -> Figure:
    """A figure that walks, and runs with the same steps."""
    moves = {"walk": Move("walk", 1), "run": Move("walk", 2), "stand": Move("stand")}
    others = ("jump", "dance", "fall")
    return Figure("ground", {"walk": PHASES, "stand": 1}, moves, others)


def _one(place: Place, loop: str, step: int, *others: str, pace: int = 2) -> Figure:
    """A figure with one movement."""
    return Figure(place, {loop: PHASES}, {loop: Move(loop, step, pace)}, others)


_FLIGHT: Final = ("rise", "land", "float")
FIGURES: Final[Mapping[str, Figure]] = {
    "man": _person(),
    "woman": _person(),
    "person": _person(),
    "cat": _animal(),
    "dog": _animal(),
    "car": _one("ground", "drive", 2),
    "bird": _one("air", "fly", 1, *_FLIGHT),
    "rabbit": Figure(
        "ground",
        {"hop": PHASES, "stand": 1},
        {
            "jump": Move("hop", 1),
            "run": Move("hop", 2),
            "stand": Move("stand"),
            "sit": Move("stand"),
        },
        ("dance", "fall"),
    ),
    "ufo": _one("air", "fly", 1, *_FLIGHT, pace=1),
    "dragon": _one("air", "fly", 1, *_FLIGHT, pace=1),
    "horse": _animal(),
    "airplane": _one("air", "fly", 2, *_FLIGHT, pace=1),
    "ghost": _one("air", "fly", 1, "float", "dance", pace=1),
    "truck": _one("ground", "drive", 2),
    "elephant": _animal(),
    "fish": _one("water", "swim", 1, "jump", "float"),
    "train": _one("ground", "drive", 2, pace=1),
    "shark": _one("water", "swim", 1, "jump", pace=1),
    "tiger": _animal(),
    "butterfly": _one("air", "fly", 1, *_FLIGHT),
    "eagle": _one("air", "fly", 1, *_FLIGHT),
    "penguin": _two_legs(),
    "dinosaur": _two_legs(),
    "rocket": Figure("air", {"fly": PHASES}, {"rise": Move("fly", pace=1)}, ("land", "float")),
}
SCENES: Final = (
    *("park", "city", "forest", "beach", "sky", "sea", "meadow", "snow", "mountains", "desert"),
    *("space", "room"),
)
_HOMES: Final = {
    "walk": "park",
    "jump": "meadow",
    "drive": "city",
    "fly": "sky",
    "swim": "sea",
    "rise": "space",
}
"""Scenes of figures by what they do by nature."""
SPEEDS: Final = ("slowly", "", "quickly")
GRID: Final = 1 / 32
"""Figures are at multiples of this distance: four pixels of 128.

So a network sees each picture at few places of its own grid, and learns it much sooner.
"""
SHIFT: Final = 4
"""Clips are centred up to this distance, in units of GRID: a position of the denoiser."""
_SIZE: Final = 0.5
_FEET: Final = 0.42
"""Distance of the feet from the centre of a picture, in its sides."""
_GROUND: Final = 28
"""Height of the ground, in units of GRID from above."""
_HORIZON: Final = 20
_MIDDLES: Final = {"air": 13, "water": 19}
"""Height of the centre of a figure that flies or swims."""
_ABOVE_GROUND: Final = 8
"""Height of figures that fly, in units of GRID."""


@dataclass(frozen=True)
class Act:
    """What a figure does from the frame `start` on."""

    action: str
    direction: Direction = ""
    speed: str = ""
    start: int = 0


def home(name: str, acts: Sequence[Act]) -> str:
    """Where a figure is if no text says it, so that such a text has one clip, too."""
    swims = any(act.action == "swim" for act in acts)
    return _HOMES["swim" if swims else next(iter(FIGURES[name].moves))]


@cache
def first_cells() -> Mapping[tuple[str, str], int]:
    """The number of the first picture of each loop, by figure and loop."""
    loops = [(name, loop) for name, figure in FIGURES.items() for loop in figure.loops]
    counts = [FIGURES[name].loops[loop] for name, loop in loops]
    return dict(zip(loops, accumulate(counts, initial=0), strict=False))


@cache
def _sheet() -> Image.Image:
    with Image.open(FIGURES_FILE) as sheet:
        return sheet.convert("RGBA")


@cache
def picture(cell: int) -> tuple[Image.Image, ...]:
    """A stored picture in several sizes, as `draw_figure` takes it."""
    row, column = divmod(cell, COLUMNS)
    box = (column * CELL, row * CELL, (column + 1) * CELL, (row + 1) * CELL)
    return pyramid(_sheet().crop(box))


@cache
def background(scene: str, night: bool, resolution: int) -> NDArray[np.float32]:
    """A scene, (H, W, 3) in [0, 255]; "" is none, but grey."""
    if not scene:
        return np.full((resolution, resolution, 3), 127.5, np.float32)
    with Image.open(SCENES_FILE) as sheet:
        side, column = sheet.height // 2, SCENES.index(scene)
        box = (column * side, night * side, (column + 1) * side, (night + 1) * side)
        size = (resolution, resolution)
        small = sheet.convert("RGB").crop(box).resize(size, Image.Resampling.BOX)
        return np.asarray(small).astype(np.float32)


def perform(name: str, acts: Sequence[Act], frames: int = 16) -> Track:
    """The path and the pictures of a figure that does these acts, the first from frame 0 on.

    Without a direction it goes on as before, at first to the right. So a text has one clip, which a
    network learns much sooner than many. The pictures follow the way, not the time: a step is
    always at the same places of a network's grid, at any speed, so there is far less to learn.
    Raises KeyError for an action that the figure cannot do.
    """
    figure = FIGURES[name]
    facing = 1
    x, lift = 0, 0
    growth = {"nearer": -10, "away": 6}.get(acts[0].action, 0)
    floor = -_ABOVE_GROUND if figure.place == "air" else 0
    if acts[0].action in _HEIGHTS:
        lift = floor if acts[0].action == "rise" else 16
    rows = []
    ends = [*(act.start for act in acts[1:]), frames]
    for act, end in zip(acts, ends, strict=True):
        if act.action not in figure.actions:
            raise KeyError(act.action)
        facing = {"left": -1, "right": 1, "": facing}[act.direction]
        speed = (0.5, 1.0, 2.0)[SPEEDS.index(act.speed)]
        move, own = move_of(figure, act.action), act.action in figure.moves
        step = move.step if own else int(bool(act.direction))
        rate = min(speed, 2 / max(1, step))  # who runs cannot be faster
        count, begin, start = figure.loops[move.loop], lift, x
        for frame in range(act.start, end):
            time = frame - act.start
            steps = int(time * rate)
            if act.action in _HEIGHTS:
                part = min(1.0, (time + 1) / (end - act.start) * max(1.0, speed))
                lift = begin + round((_HEIGHTS[act.action] + floor - begin) * part**1.5)
            if act.action in _GROWTH and not (speed < 1 and time % 2):
                growth = min(max(growth + _GROWTH[act.action] * math.ceil(speed), -12), 8)
            pose = (
                Pose(angle=move.tilt) if own and act.action != "jump" else _pose(act.action, steps)
            )
            phase = 0 if act.action in _AT_REST else move.pace * steps % count
            cell = first_cells()[name, move.loop] + phase
            size = _SIZE * move.scale * 1.05**growth
            x = start + facing * step * steps
            height = lift + move.lift + pose.lift
            rows.append((x, height, size, facing * pose.angle, -facing * pose.width, cell))
        if act is acts[0]:
            whole_way = facing * step * int((frames - 1) * rate)
        x = start + facing * step * int((end - act.start) * rate)
    across, lifts, sizes, angle, widths, cells = map(np.array, zip(*rows, strict=True))
    # As if the first act lasted until the end, so that it looks alike before any other one.
    middle = SHIFT * round(whole_way / 2 / SHIFT)
    heights = _heights(figure, sizes) - lifts
    places = (16 + across - middle) * GRID
    return Track(places, heights * GRID, sizes, angle, widths, cells.astype(np.int64))


@dataclass(frozen=True)
class Pose:
    """How an action without pictures of its own moves the figure as a whole."""

    lift: int = 0
    """In units of GRID."""
    angle: float = 0.0
    width: float = 1.0


_AT_REST: Final = ("stand", "sit", "turn", "fall")
"""Actions in which legs, wings and wheels rest."""
_HEIGHTS: Final = {"rise": 20, "land": 0, "fall": 0}
"""Height above the ground at the end of an action, in units of GRID."""
_GROWTH: Final = {"nearer": 1, "away": -1}
"""Growth in a frame, as an exponent of 1.05."""


def _pose(action: str, steps: int) -> Pose:
    """The pose after so many frames at normal speed."""
    beat = np.pi * steps / 8
    match action:
        case "jump":
            return Pose(lift=round(6 * abs(np.sin(beat))))
        case "dance":
            return Pose(lift=round(abs(np.sin(2 * beat))), angle=14 * np.sin(2 * beat))
        case "turn":
            return Pose(width=np.cos(beat))
        case "float":
            return Pose(lift=round(2 * np.sin(beat)))
    return Pose()


def move_of(figure: Figure, action: str) -> Move:
    """The pictures of an action; for one without its own, those that fit best."""
    if action in figure.moves:
        return figure.moves[action]
    by_nature = next(iter(figure.moves.values()))
    if action in ("turn", "dance", "jump"):
        return figure.moves.get("stand", by_nature)
    return by_nature


def _heights(figure: Figure, sizes: NDArray[np.float64]) -> NDArray[np.float64]:
    """The height of the figure's centre in each frame, before it jumps or rises, in GRID."""
    if figure.place != "ground":
        return np.full(len(sizes), float(_MIDDLES[figure.place]))
    # Who is far away stands nearer to the horizon.
    feet = _HORIZON + (_GROUND - _HORIZON) * np.clip(sizes / _SIZE, 0.4, None)
    feet = np.where(np.abs(sizes / _SIZE - 1) < 0.21, _GROUND, feet)
    return feet - _FEET * sizes / GRID


def render(track: Track, scene: str, night: bool, resolution: int) -> NDArray[np.uint8]:
    """All frames of a clip: uint8 (F, H, W, 3)."""
    figures = [
        draw_figure(picture(int(cell)), x, y, size, angle, resolution, width)
        for cell, x, y, size, angle, width in track.poses()
    ]
    return compose(background(scene, night, resolution), np.stack(figures))
