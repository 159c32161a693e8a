"""Renders the `sprites` dataset, whose motion is known exactly.

A clip shows one object (an emoji from the sprite sheet) performing one motion at one of three
speeds in front of a gradient. Lengths are fractions of the frame size, so clips are independent of
the resolution. x points right, y points down, and angles are in degrees, clockwise on the screen.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.synthetic.rendering import build_pyramid, composite_sprites, render_pyramid

SHEET: Final = ASSETS_FOLDER / "sprites" / "sheet.png"
CELL: Final = 64
COLUMNS: Final = 8

OBJECTS: Final = (
    "car", "rocket", "balloon", "fish", "bus", "tractor", "airplane", "sailboat",
    "banana", "carrot", "eggplant", "strawberry", "pear", "ice cream", "tree", "cactus",
    "umbrella", "key", "guitar", "hat", "shoe", "bell", "duck", "frog",
    "whale", "butterfly", "octopus", "chick", "snail", "pig", "mushroom", "ghost",
)  # fmt: skip

MOTIONS: Final[dict[str, tuple[str, ...]]] = {
    "left": ("moves to the left", "goes left", "moves left"),
    "right": ("moves to the right", "goes right", "moves right"),
    "up": ("moves up", "goes up", "rises"),
    "down": ("moves down", "goes down", "sinks"),
    "up-left": ("moves up and to the left", "goes diagonally up left", "moves up left"),
    "up-right": ("moves up and to the right", "goes diagonally up right", "moves up right"),
    "down-left": ("moves down and to the left", "goes diagonally down left", "moves down left"),
    "down-right": ("moves down and to the right", "goes diagonally down right", "moves down right"),
    "falls": ("falls", "falls to the ground", "drops to the ground"),
    "bounces": ("bounces", "bounces up and down", "is bouncing"),
    "spins clockwise": ("spins clockwise", "rotates clockwise", "turns clockwise"),
    "spins counter-clockwise": (
        "spins counter-clockwise",
        "rotates counter-clockwise",
        "turns counter-clockwise",
    ),
    "grows": ("grows", "gets bigger", "becomes larger"),
    "shrinks": ("shrinks", "gets smaller", "becomes smaller"),
    "swings": ("swings", "swings back and forth", "is swinging"),
    "circles": ("circles", "moves in a circle", "goes round in a circle"),
    "shakes": ("shakes", "trembles", "is shaking"),
    "still": ("stands still", "stays still", "does not move"),
}
LINEAR_MOTIONS: Final = tuple(MOTIONS)[:8]
"""Motions along a straight line at constant speed."""

SPEEDS: Final = ("slowly", "", "quickly")

# Colors at the top and the bottom of each gradient.
BACKGROUNDS: Final[dict[str, tuple[tuple[int, int, int], tuple[int, int, int]]]] = {
    "in the sky": ((112, 178, 230), (205, 230, 246)),
    "at night": ((16, 18, 52), (48, 44, 96)),
    "on the grass": ((150, 206, 120), (84, 150, 66)),
    "on the sand": ((238, 214, 164), (212, 178, 118)),
    "in the snow": ((246, 248, 252), (214, 222, 234)),
}

_DIRECTIONS: Final = {
    "left": (-1.0, 0.0),
    "right": (1.0, 0.0),
    "up": (0.0, -1.0),
    "down": (0.0, 1.0),
    "up-left": (-0.8, -0.8),
    "up-right": (0.8, -0.8),
    "down-left": (-0.8, 0.8),
    "down-right": (0.8, 0.8),
}


@dataclass(frozen=True)
class Trajectory:
    """The position, size and angle of an object in each frame, as arrays of shape (F,)."""

    x: NDArray[np.float64]
    y: NDArray[np.float64]
    size: NDArray[np.float64]
    angle: NDArray[np.float64]

    def select_frame(self, index: int) -> Trajectory:
        """Return a trajectory that contains only the frame at `index`."""
        selection = slice(index, index + 1)
        return Trajectory(
            self.x[selection], self.y[selection], self.size[selection], self.angle[selection]
        )


def sample_trajectory(
    motion: str,
    speed: str,
    rng: np.random.Generator,
    frames: int = 16,
    during: tuple[float, float] = (0.0, 1.0),
) -> Trajectory:
    """Sample a trajectory for `motion` at `speed`, which is one of `SPEEDS`.

    `during` gives the normalized times (0 to 1) of the first and last frames.
    Raises KeyError for an unknown motion and ValueError for an unknown speed.
    """
    pace = SPEEDS.index(speed)
    u = np.linspace(*during, frames)  # (F,)
    x = np.full(frames, 0.5 + rng.uniform(-0.06, 0.06))
    y = np.full(frames, 0.5 + rng.uniform(-0.06, 0.06))
    size = np.full(frames, rng.uniform(0.40, 0.46))
    angle = np.zeros(frames)
    if motion in _DIRECTIONS:
        step_x, step_y = _DIRECTIONS[motion]
        travel = (0.25, 0.4, 0.55)[pace] * (u - 0.5)
        x, y = x + step_x * travel, y + step_y * travel
    elif motion == "falls":
        landing = (1.0, 0.75, 0.5)[pace]  # time of impact
        y = 0.22 + (y[0] - 0.5) / 2 + 0.58 * np.minimum(1.0, u / landing) ** 2
    elif motion == "bounces":
        y = y + 0.25 - 0.45 * np.abs(np.sin(np.pi * (1.5, 2.0, 3.0)[pace] * u))
    elif motion in ("spins clockwise", "spins counter-clockwise"):
        sign = 1.0 if motion == "spins clockwise" else -1.0
        angle = sign * (140.0, 230.0, 340.0)[pace] * u
    elif motion in ("grows", "shrinks"):
        change = (0.14, 0.24, 0.34)[pace] * (u - 0.5)
        size = size + (change if motion == "grows" else -change)
    elif motion == "swings":
        swing = np.radians(45.0) * np.sin(2 * np.pi * (0.75, 1.25, 2.0)[pace] * u)
        x, y = x - 0.32 * np.sin(swing), y - 0.15 + 0.32 * np.cos(swing)
        angle = np.degrees(swing)
    elif motion == "circles":
        turn = 2 * np.pi * (0.65, 1.0, 1.5)[pace] * u
        x, y = x + 0.2 * np.sin(turn), y - 0.2 * np.cos(turn)
    elif motion == "shakes":
        first = during[0] * (frames - 1) / (during[1] - during[0])  # index of the first frame
        steps = first + np.arange(frames)
        x = x + 0.07 * np.sin(2 * np.pi * steps / (6.0, 4.0, 3.0)[pace])
    elif motion != "still":
        raise KeyError(f"Unknown motion {motion!r}.")
    return Trajectory(x, y, size, angle)


@cache
def load_sprite(thing: str) -> tuple[Image.Image, ...]:
    """Load an object's sprite as a mipmap pyramid with premultiplied alpha."""
    row, column = divmod(OBJECTS.index(thing), COLUMNS)
    box = (column * CELL, row * CELL, (column + 1) * CELL, (row + 1) * CELL)
    with Image.open(SHEET) as sheet:
        return build_pyramid(sheet.convert("RGBA").crop(box))


def render_sprite(
    thing: str, x: float, y: float, size: float, angle: float, resolution: int
) -> NDArray[np.uint8]:
    """Render an object on a transparent frame: (H, W, 4) with premultiplied alpha."""
    return render_pyramid(load_sprite(thing), x, y, size, angle, resolution)


def render_background(background: str, resolution: int) -> NDArray[np.float32]:
    """Render a background's vertical gradient: (H, W, 3) in [0, 255]."""
    top, bottom = (np.array(c, dtype=np.float32) for c in BACKGROUNDS[background])
    ramp = np.linspace(0.0, 1.0, resolution, dtype=np.float32)[:, None]  # (H, 1)
    column = top + ramp * (bottom - top)  # (H, 3)
    return np.broadcast_to(column[:, None], (resolution, resolution, 3))


def render_clip(
    thing: str, background: str, path: Trajectory, resolution: int
) -> NDArray[np.uint8]:
    """Render all frames of a clip: (F, H, W, 3)."""
    poses = zip(path.x, path.y, path.size, path.angle, strict=True)
    sprites = np.stack([render_sprite(thing, *pose, resolution) for pose in poses])  # (F, H, W, 4)
    return composite_sprites(render_background(background, resolution), sprites)
