"""Build the character and scene sheets of the `toys` dataset from Microsoft's Fluent Emoji.

The package already includes both sheets. Run this script after changing the characters or scenes.
FOLDER must contain the animated emoji as `<code point>.webp`, like the `assets` folder of the npm
packages `@lobehub/fluent-emoji-anim-1` to `-4` (download them with `npm pack NAME`):

    python scripts/assets/draw_toys.py FOLDER
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFilter

from demo_t2v.synthetic.toys.renderer import (
    CELL,
    CHARACTERS,
    CHARACTERS_FILE,
    COLUMNS,
    PHASES,
    SCENES_FILE,
)

SIDE = 256  # size of the source animations in pixels
Loop = list[Image.Image]
"""One animation cycle, as images with premultiplied alpha."""


class Leg(NamedTuple):
    """A leg of a left-facing character. Lengths are fractions of the image size."""

    hip_x: float
    hip_y: float
    foot_x: float
    foot_y: float
    phase: float | None
    """Phase of the step in cycles, or None for a static part at leg height, such as a tail."""
    near: bool = False
    ground: float = 0.92
    """Position of the ground, for a foot that is raised in the source image."""


class Gait(NamedTuple):
    """Amplitudes of the foot swing, foot lift, body rise, and body rocking (in degrees)."""

    swing: float
    lift: float
    rise: float
    rock: float


WALK, RUN = Gait(0.075, 0.05, 0.008, 0), Gait(0.11, 0.09, 0.02, 4)
STILL = Gait(0, 0, 0, 0)
LEGS: dict[str, tuple[str, tuple[Leg, ...]]] = {
    "cat": (
        "1f408",
        (
            Leg(0.36, 0.72, 0.37, 0.92, 0, near=True),
            Leg(0.48, 0.72, 0.50, 0.92, 0.5),
            Leg(0.66, 0.72, 0.62, 0.92, 0),
            Leg(0.79, 0.72, 0.75, 0.92, 0.5, near=True),
        ),
    ),
    "dog": (
        "1f415",
        (
            Leg(0.27, 0.70, 0.18, 0.82, 0, near=True, ground=0.915),
            Leg(0.46, 0.70, 0.49, 0.92, 0.5),
            Leg(0.66, 0.70, 0.61, 0.92, 0),
            Leg(0.85, 0.70, 0.88, 0.92, 0.5, near=True),
        ),
    ),
    "horse": (
        "1f40e",
        (
            Leg(0.25, 0.66, 0.13, 0.78, 0, near=True, ground=0.90),
            Leg(0.33, 0.64, 0.22, 0.82, 0.15),
            Leg(0.66, 0.72, 0.60, 0.86, 0.5, ground=0.90),
            Leg(0.80, 0.70, 0.74, 0.93, 0.6, near=True),
        ),
    ),
    "elephant": (
        "1f418",
        (
            Leg(0.08, 0.72, 0.08, 0.92, None),  # the trunk
            Leg(0.33, 0.72, 0.24, 0.92, 0, near=True),
            Leg(0.52, 0.72, 0.52, 0.92, 0.5),
            Leg(0.66, 0.72, 0.66, 0.92, 0),
            Leg(0.84, 0.72, 0.84, 0.92, 0.5, near=True),
        ),
    ),
    "tiger": (
        "1f405",
        (
            Leg(0.29, 0.74, 0.27, 0.92, 0, near=True),
            Leg(0.42, 0.74, 0.42, 0.92, 0.5),
            Leg(0.61, 0.74, 0.585, 0.92, 0),
            Leg(0.75, 0.74, 0.71, 0.92, 0.5, near=True),
            Leg(0.90, 0.72, 0.90, 0.92, None),  # the tail
        ),
    ),
    "dinosaur": (
        "1f996",
        (
            Leg(0.44, 0.80, 0.40, 0.92, 0.5),
            Leg(0.64, 0.74, 0.58, 0.92, 0, near=True),
        ),
    ),
}
"""Code point and legs of each character whose gait is synthesized.

The source animations of these characters do not walk, so their first frame is warped instead.
"""


class Animations:
    """Reads animated emoji from a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def picture(self, code: str, frame: int = 0) -> Image.Image:
        """Load one frame with premultiplied alpha."""
        with Image.open(self._folder / f"{code}.webp") as animation:
            animation.seek(frame % getattr(animation, "n_frames", 1))
            return (
                animation.convert("RGBA").convert("RGBa").resize((SIDE, SIDE), Image.Resampling.BOX)
            )

    def loop(self, code: str, first: int, end: int) -> Loop:
        """Resample the frames from `first` to `end` into one cycle."""
        step = (end - first) / PHASES
        return [self.picture(code, round(first + step * phase)) for phase in range(PHASES)]


def transform(
    picture: Image.Image,
    angle: float = 0,
    about: tuple[float, float] = (0.5, 0.5),
    down: float = 0,
    scale: tuple[float, float] = (1, 1),
) -> Image.Image:
    """Rotate an image clockwise about a point by `angle` degrees, scale it, and shift it down."""
    cos, sin = math.cos(math.radians(angle)), math.sin(math.radians(angle))
    x, y = about[0] * SIDE, about[1] * SIDE
    row = (cos / scale[0], sin / scale[0]), (-sin / scale[1], cos / scale[1])
    new_y = y + down * SIDE
    inverse = (
        *(*row[0], x - row[0][0] * x - row[0][1] * new_y),
        *(*row[1], y - row[1][0] * x - row[1][1] * new_y),
    )
    return picture.transform(
        picture.size, Image.Transform.AFFINE, inverse, Image.Resampling.BICUBIC
    )


def sample_bilinear(picture: NDArray[np.float32], x: NDArray, y: NDArray) -> NDArray[np.float32]:
    """Sample an image (H, W, 4) at pixel coordinates with bilinear interpolation."""
    x, y = np.clip(x, 0, SIDE - 1.001), np.clip(y, 0, SIDE - 1.001)
    column, row = x.astype(int), y.astype(int)
    right, below = (x - column)[..., None], (y - row)[..., None]
    upper = picture[row, column] * (1 - right) + picture[row, column + 1] * right
    lower = picture[row + 1, column] * (1 - right) + picture[row + 1, column + 1] * right
    return upper * (1 - below) + lower * below


def alpha_composite(lower: NDArray[np.float32], upper: NDArray[np.float32]) -> NDArray[np.float32]:
    """Composite `upper` over `lower`. Both have premultiplied alpha."""
    return lower * (1 - upper[..., 3:] / 255) + upper


def animate_gait(
    figure: Image.Image, legs: Sequence[Leg], gait: Gait, phases: int = PHASES
) -> Loop:
    """Synthesize a walk cycle by swinging each leg about its hip."""
    picture = np.asarray(figure).astype(np.float32)
    row, column = np.mgrid[0:SIDE, 0:SIDE]
    x, y = (column + 0.5) / SIDE, (row + 0.5) / SIDE
    down = [np.clip((y - leg.hip_y) / (leg.foot_y - leg.hip_y), -0.2, 1.3) for leg in legs]
    distance = [
        np.abs(x - leg.hip_x - (leg.foot_x - leg.hip_x) * part)
        for leg, part in zip(legs, down, strict=True)
    ]
    nearest = np.argmin(distance, axis=0)
    parts = {
        leg: picture * ((nearest == index) & (y > leg.hip_y))[..., None]
        for index, leg in enumerate(legs)
        if leg.phase is not None
    }
    body = picture - sum(parts.values())
    loop = []
    for phase in range(phases):
        layers = {True: np.zeros_like(picture), False: np.zeros_like(picture)}
        for leg, part in parts.items():
            assert leg.phase is not None
            turn = 2 * math.pi * (phase / phases + leg.phase)
            foot = leg.ground - gait.lift * max(0.0, -math.sin(turn))  # raised on the forward swing
            fraction = np.clip((y - leg.hip_y) / (foot - leg.hip_y), 0, 1.2)
            source_x = x + gait.swing * math.cos(turn) * fraction
            source_y = leg.hip_y + fraction * (leg.foot_y - leg.hip_y)
            swung = sample_bilinear(part, source_x * SIDE - 0.5, source_y * SIDE - 0.5)
            layers[leg.near] = alpha_composite(
                layers[leg.near], swung * (y > leg.hip_y - 0.002)[..., None]
            )
        composite = alpha_composite(alpha_composite(layers[False], body), layers[True])
        rendered = Image.fromarray(np.clip(composite + 0.5, 0, 255).astype(np.uint8), "RGBa")
        turn = 2 * math.pi * phase / phases
        rise = -gait.rise * (0.5 + 0.5 * math.cos(2 * turn))
        loop.append(transform(rendered, gait.rock * math.sin(turn), (0.5, 0.8), rise))
    return loop


def hop(figure: Image.Image) -> Loop:
    """Synthesize a cycle of nodding and stretching. The renderer adds the height of the jump."""
    turns = [2 * math.pi * phase / PHASES for phase in range(PHASES)]
    return [
        transform(
            figure,
            -9 * math.cos(turn),
            (0.5, 0.85),
            scale=(1 + 0.05 * math.sin(turn), 1 - 0.05 * math.sin(turn)),
        )
        for turn in turns
    ]


def roll(vehicle: Image.Image, hubs: Sequence[tuple[float, float]]) -> Loop:
    """Synthesize a quarter turn of four-spoked wheels, which are plain discs in the source."""
    loop = []
    for phase in range(PHASES):
        picture = vehicle.convert("RGBA")
        pen = ImageDraw.Draw(picture)
        for x, y in ((x * SIDE, y * SIDE) for x, y in hubs):
            for spoke in (0, 0.25):
                turn = -2 * math.pi * (phase / PHASES / 4 + spoke)
                reach = math.cos(turn) * 0.072 * SIDE, math.sin(turn) * 0.072 * SIDE
                line = (x - reach[0], y - reach[1], x + reach[0], y + reach[1])
                pen.line(line, fill=(206, 196, 222, 255), width=7)
            pen.ellipse((x - 7, y - 7, x + 7, y + 7), fill=(70, 56, 92, 255))
        shake = 0.006 * math.sin(4 * math.pi * phase / PHASES)
        loop.append(transform(picture.convert("RGBa"), down=shake))
    return loop


def remove_water(picture: Image.Image) -> Image.Image:
    """Erase the water in front of and behind a swimmer."""
    pixels = np.asarray(picture.convert("RGBA")).astype(int)
    row, column = np.mgrid[0:SIDE, 0:SIDE] / SIDE
    red, green, blue, alpha = np.moveaxis(pixels, -1, 0)
    is_water = (blue > 190) & (red < 105) & (green > 90) & (green < 172) & (blue - red > 120)
    outside = (row > 0.6) | (column < 0.21) | (column > 0.6) | ((row > 0.52) & (column < 0.3))
    edge = (column < 0.17) & (row > 0.4)
    erase = (row > 0.66) | (is_water & outside) | edge
    left = np.concatenate([pixels[..., :3], np.where(erase, 0, alpha)[..., None]], axis=-1)
    cut = Image.fromarray(left.astype(np.uint8), "RGBA")
    cut.putalpha(cut.getchannel("A").filter(ImageFilter.MinFilter(3)))
    return cut.convert("RGBa")


def recolor_orange(picture: Image.Image) -> Image.Image:
    """Turn blue into orange, to create a goldfish or match a dancer's clothes to other loops."""
    red, green, blue, alpha = picture.split()
    is_blue = np.asarray(blue).astype(int) > np.asarray(red).astype(int)
    swapped = Image.merge("RGBa", (blue, green, red, alpha))
    return Image.fromarray(np.where(is_blue[..., None], swapped, picture), "RGBa")


def person_loops(animations: Animations, suffix: str, dance: Loop) -> dict[str, Loop]:
    """Build the loops of a man, woman or person. `suffix` selects the code point variant."""
    loop = animations.loop
    return {
        "walk": loop(f"1f6b6{suffix}", 0, 33),
        "run": loop(f"1f3c3{suffix}", 40, 64),
        "dance": dance,
        "ride": loop(f"1f6b4{suffix}", 10, 58),
        "swim": [remove_water(picture) for picture in loop(f"1f3ca{suffix}", 20, 49)],
        "wave": loop(f"1f64b{suffix}", 22, 62),
        "play": loop(f"26f9-fe0f{suffix}", 0, 24),
        "sit": [animations.picture(f"1f9d8{suffix}")],
        "stand": [animations.picture(f"1f9cd{suffix}")],
    }


def animal_loops(animations: Animations, name: str) -> dict[str, Loop]:
    """Build the loops of a character in `LEGS`."""
    code, legs = LEGS[name]
    draw = partial(animate_gait, animations.picture(code), legs)
    return {"walk": draw(WALK), "run": draw(RUN), "stand": draw(STILL, 1)}


def draw_figures(animations: Animations) -> dict[str, dict[str, Loop]]:
    """Build the loops of all characters, keyed by character and loop name."""
    picture, loop = animations.picture, animations.loop
    wheels = ((0.297, 0.815), (0.757, 0.815))
    beat = [7 - 7 * math.cos(2 * math.pi * phase / PHASES) for phase in range(PHASES)]
    level = [transform(picture("1f985", round(frame)), 1.25 * frame) for frame in beat]
    plane = [image.transpose(Image.Transpose.FLIP_LEFT_RIGHT) for image in loop("2708-fe0f", 0, 72)]
    disco = loop("1f57a", 0, 72)
    figures = {
        "man": person_loops(animations, "-200d-2642-fe0f", disco),
        "woman": person_loops(animations, "-200d-2640-fe0f", loop("1f483", 0, 72)),
        "person": person_loops(animations, "", [recolor_orange(image) for image in disco]),
        "car": {"drive": roll(picture("1f697"), wheels)},
        "bird": {"fly": loop("1f54a-fe0f", 0, 18)},
        "rabbit": {"hop": hop(picture("1f407")), "stand": [picture("1f407")]},
        "ufo": {"fly": loop("1f6f8", 14, 59)},
        "dragon": {"fly": loop("1f409", 0, 72)},
        "airplane": {"fly": [transform(image, -38, scale=(0.85, 0.85)) for image in plane]},
        "ghost": {"fly": loop("1f47b", 0, 73)},
        "truck": {"drive": roll(picture("1f69a"), wheels)},
        "fish": {"swim": [recolor_orange(image) for image in loop("1f41f", 20, 58)]},
        "train": {"drive": loop("1f682", 0, 72)},
        "shark": {"swim": loop("1f988", 0, 72)},
        "butterfly": {"fly": loop("1f98b", 22, 34)},
        "eagle": {"fly": level},
        "penguin": {"walk": loop("1f427", 0, 48), "stand": [picture("1f427")]},
        "rocket": {
            "fly": [transform(image, -42, scale=(0.8, 0.8)) for image in loop("1f680", 0, 73)],
        },
    }
    return figures | {name: animal_loops(animations, name) for name in LEGS}


def figure_sheet(animations: Animations) -> Image.Image:
    """Arrange the sprites of all loops in a sheet, in the order of `CHARACTERS`."""
    rendered = draw_figures(animations)
    cells = []
    for name, figure in CHARACTERS.items():
        for loop, phases in figure.loops.items():
            pictures = rendered[name][loop]
            assert len(pictures) == phases, (name, loop)
            cells += pictures
    sheet = Image.new("RGBA", (COLUMNS * CELL, -(-len(cells) // COLUMNS) * CELL))
    for index, cell in enumerate(cells):
        row, column = divmod(index, COLUMNS)
        small = cell.resize((CELL, CELL), Image.Resampling.BOX).convert("RGBA")
        sheet.paste(small, (column * CELL, row * CELL))
    return sheet


class Scene:
    """A SIDE x SIDE canvas for painting a scene."""

    def __init__(self, animations: Animations, night: bool) -> None:
        self._animations, self._night = animations, night
        self.picture = Image.new("RGBA", (SIDE, SIDE))
        self.pen = ImageDraw.Draw(self.picture)

    def shade(self, top: tuple[int, ...], bottom: tuple[int, ...], begin: int, end: int) -> None:
        """Fill the rows from `begin` to `end` with a vertical gradient."""
        for row in range(begin, end):
            part = (row - begin) / max(1, end - begin - 1)
            color = tuple(
                round(first + (last - first) * part)
                for first, last in zip(top, bottom, strict=True)
            )
            self.pen.line((0, row, SIDE, row), fill=color)

    def put(self, code: str, side: int, x: int, y: int) -> None:
        """Paste an emoji with its top-left corner at (x, y). The sun is skipped at night."""
        if self._night and code == SUN:
            return
        picture = self._animations.picture(code, 24).resize((side, side), Image.Resampling.BOX)
        corner, cut = (max(0, x), max(0, y)), (max(0, -x), max(0, -y))
        self.picture.alpha_composite(picture.convert("RGBA"), corner, cut)

    def finish(self, moon: bool) -> Image.Image:
        """Return the image. At night, darken it, tint it blue, and add a moon if requested."""
        if self._night:
            light = np.asarray(self.picture.convert("RGB")).astype(np.float32) / 255
            dark = light**1.15 * np.array([0.34, 0.40, 0.66]) + np.array([0.01, 0.01, 0.05])
            self.picture = Image.fromarray((dark * 255).astype(np.uint8)).convert("RGBA")
            if moon:
                self.put("1f319", 40, 112, 8)
        return self.picture.convert("RGB")


SUN, CLOUD = "2600-fe0f", "2601-fe0f"
FIR, TREE = "1f332", "1f333"


def paint_park(scene: Scene) -> None:
    scene.shade((96, 178, 242), (206, 236, 250), 0, 176)
    scene.pen.ellipse((-90, 128, 190, 330), fill=(134, 208, 104))
    scene.pen.ellipse((90, 140, 380, 330), fill=(120, 198, 92))
    scene.shade((112, 194, 84), (88, 168, 66), 164, SIDE)
    for emoji in ((TREE, 118, -26, 60), (TREE, 84, 182, 88), ("1f6dd", 62, 120, 112)):
        scene.put(*emoji)
    scene.put("1f337", 24, 64, 168)
    scene.put("1f337", 24, 224, 176)


def paint_city(scene: Scene) -> None:
    scene.shade((150, 204, 240), (228, 240, 246), 0, 176)
    for emoji in (("1f3e2", 104, -18, 68), ("1f3e2", 120, 70, 52), ("1f3e2", 96, 170, 76)):
        scene.put(*emoji)
    scene.shade((198, 202, 210), (178, 182, 192), 166, 180)
    scene.shade((112, 116, 128), (84, 88, 100), 180, SIDE)
    for x in range(8, SIDE, 64):
        scene.pen.rectangle((x, 214, x + 34, 220), fill=(250, 226, 130))
    scene.put("1f6a6", 54, 206, 112)


def paint_forest(scene: Scene) -> None:
    scene.shade((146, 198, 170), (96, 150, 110), 0, 180)
    for x, side in ((-40, 150), (40, 130), (110, 150), (180, 134)):
        scene.put(FIR, side, x, 176 - side)
    haze = Image.new("RGBA", scene.picture.size, (90, 140, 110, 90))
    scene.picture.alpha_composite(haze)
    scene.shade((74, 120, 62), (52, 92, 46), 172, SIDE)
    for emoji in ((FIR, 128, -40, 58), (FIR, 120, 178, 64), ("1f344", 22, 100, 170)):
        scene.put(*emoji)


def paint_beach(scene: Scene) -> None:
    scene.shade((84, 178, 246), (210, 238, 250), 0, 124)
    scene.shade((66, 160, 222), (120, 206, 226), 124, 176)
    scene.shade((250, 224, 164), (232, 196, 126), 170, SIDE)
    for emoji in ((SUN, 52, 20, 12), ("1f334", 130, 148, 44), ("26f1-fe0f", 60, 8, 118)):
        scene.put(*emoji)


def paint_sky(scene: Scene) -> None:
    scene.shade((64, 150, 236), (196, 230, 250), 0, SIDE)
    scene.put(SUN, 64, 18, 12)
    for emoji in ((CLOUD, 92, 150, 18), (CLOUD, 76, 10, 150), (CLOUD, 104, 140, 164)):
        scene.put(*emoji)


def paint_sea(scene: Scene) -> None:
    scene.shade((130, 206, 248), (214, 240, 252), 0, 88)
    scene.shade((58, 160, 226), (14, 62, 136), 88, SIDE)
    for x in range(-16, SIDE, 32):
        scene.pen.pieslice((x, 78, x + 36, 102), 180, 360, fill=(58, 160, 226))
    scene.put("1f3dd-fe0f", 56, 190, 42)
    scene.shade((206, 188, 134), (176, 156, 104), 236, SIDE)
    scene.put("1fab8", 54, 10, 196)
    scene.put("1fab8", 44, 196, 206)


def paint_meadow(scene: Scene) -> None:
    scene.shade((120, 196, 246), (224, 242, 250), 0, 150)
    scene.put(CLOUD, 70, 30, 14)
    scene.pen.ellipse((40, 112, 360, 360), fill=(190, 222, 110))
    scene.shade((178, 214, 92), (142, 186, 66), 146, SIDE)
    scene.put("1f3e1", 70, 176, 82)
    for x in (4, 30, 56):
        scene.put("1f33b", 40, x, 122)
    scene.put("1f33c", 22, 120, 160)


def paint_snow(scene: Scene) -> None:
    scene.shade((160, 196, 230), (236, 244, 250), 0, 176)
    scene.pen.ellipse((-60, 136, 220, 340), fill=(232, 240, 248))
    scene.shade((246, 250, 254), (220, 230, 242), 168, SIDE)
    for emoji in ((FIR, 96, -14, 78), (FIR, 66, 204, 108), ("26c4", 56, 150, 120)):
        scene.put(*emoji)


def paint_mountains(scene: Scene) -> None:
    scene.shade((140, 188, 232), (232, 242, 248), 0, 176)
    scene.put("1f3d4-fe0f", 170, -30, 28)
    scene.put("1f3d4-fe0f", 150, 112, 50)
    scene.shade((128, 160, 96), (96, 128, 74), 168, SIDE)
    scene.put(FIR, 60, 200, 118)
    scene.put("1faa8", 36, 18, 158)


def paint_desert(scene: Scene) -> None:
    scene.shade((250, 190, 110), (254, 232, 178), 0, 170)
    scene.put(SUN, 60, 170, 14)
    scene.pen.ellipse((-80, 130, 170, 340), fill=(240, 190, 110))
    scene.pen.ellipse((100, 142, 380, 340), fill=(232, 178, 98))
    scene.shade((238, 188, 108), (214, 158, 82), 168, SIDE)
    scene.put("1f335", 84, 6, 92)
    scene.put("1f335", 50, 206, 126)


def paint_space(scene: Scene) -> None:
    scene.shade((10, 10, 30), (34, 22, 66), 0, SIDE)
    rng = np.random.default_rng(1)
    for _ in range(60):
        x, y, side = (int(index) for index in rng.integers((0, 0, 1), (SIDE, SIDE, 4)))
        scene.pen.ellipse((x, y, x + side, y + side), fill=(250, 250, 230))
    for emoji in (("1fa90", 76, 10, 16), ("1f30d", 70, 176, 172), ("1f315", 34, 200, 26)):
        scene.put(*emoji)


def paint_room(scene: Scene) -> None:
    scene.shade((246, 226, 196), (238, 212, 178), 0, 180)
    scene.shade((186, 130, 84), (156, 104, 64), 180, SIDE)
    scene.pen.rectangle((0, 176, SIDE, 182), fill=(250, 244, 234))
    scene.put("1fa9f", 70, 18, 34)
    scene.put("1f5bc-fe0f", 50, 110, 40)
    scene.put("1f6cb-fe0f", 116, 140, 84)
    scene.put("1fab4", 56, 8, 126)


PAINTERS: tuple[Callable[[Scene], None], ...] = (
    *(paint_park, paint_city, paint_forest, paint_beach, paint_sky, paint_sea),
    *(paint_meadow, paint_snow, paint_mountains, paint_desert, paint_space, paint_room),
)
"""Scene painters in the order of `SCENES`."""


def scene_sheet(animations: Animations) -> Image.Image:
    """Arrange all scenes in a sheet, with day in the top row and night in the bottom row."""
    sheet = Image.new("RGB", (len(PAINTERS) * SIDE, 2 * SIDE))
    for night in (False, True):
        for column, paint in enumerate(PAINTERS):
            scene = Scene(animations, night and paint is not paint_space)
            paint(scene)
            moon = paint not in (paint_forest, paint_sea, paint_room)
            sheet.paste(scene.finish(moon), (column * SIDE, night * SIDE))
    return sheet


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    animations = Animations(parser.parse_args().folder)
    CHARACTERS_FILE.parent.mkdir(exist_ok=True)
    figure_sheet(animations).save(CHARACTERS_FILE, quality=90, method=6, exact=False)
    scene_sheet(animations).save(SCENES_FILE, quality=92, method=6)
    for file in (CHARACTERS_FILE, SCENES_FILE):
        print(f"Wrote {file}: {file.stat().st_size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
