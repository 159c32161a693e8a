"""Render the animations in the docs, which show videos of several prompts side by side.

python scripts/docs/motion_pictures.py --method docs/motion.webp --model tiny
python scripts/docs/motion_pictures.py --figures docs/tiny.webp --model tiny
python scripts/docs/motion_pictures.py --timelines docs/timeline.webp
python scripts/docs/motion_pictures.py --handles docs/handles.webp
python scripts/docs/motion_pictures.py --token docs/token.webp

`--token` reads the outputs of the example in docs/motion.md.
The default model is `sprites`. Without a flag, its motion branch is compared off and on.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from demo_t2v.data.video import read_video
from demo_t2v.inference.batch_calls import to_uint8
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import load_pipeline

PROMPTS: Final = (
    "a rocket moves up quickly at night",
    "a car moves to the left quickly on the sand",
    "a frog bounces on the sand",
    "a balloon grows in the sky",
    "a cactus circles in the sky",
    "a bell swings in the snow",
    "a mushroom falls at night",
    "a butterfly shakes quickly on the grass",
)
TIMELINES: Final = (
    ("a frog", "in the sky", ("moves to the left", "moves up")),
    ("a rocket", "at night", ("moves up", "moves to the right")),
    ("a car", "on the sand", ("moves to the right", "moves to the left")),
    ("a fish", "in the sky", ("moves down", "moves to the left")),
)
"""Object, background, and the motions of the first and second half."""
TIMELINE_CAPTIONS: Final = [
    [f"{thing} {motion}" for motion in motions] for thing, _, motions in TIMELINES
]
SWAPPED: Final = (
    ("a frog", "in the sky"),
    ("a rocket", "at night"),
    ("a mushroom", "on the sand"),
)
"""Objects and backgrounds, each of which is combined with every motion in SWAPPED_MOTIONS."""
SWAPPED_MOTIONS: Final = ("a pear moves left", "a pear grows")
SPEEDS: Final = (("a car moves to the left on the sand", "px"), ("a bell bounces at night", "x"))
FIGURES: Final = (
    ("a dog runs", "in the park"),
    ("a woman dances", "on the beach"),
    ("an eagle flies", "in the sky"),
    ("a rocket takes off", "in space"),
    ("a cat jumps", "in the snow"),
    ("a man waves", "in the city"),
    ("an elephant walks", "in the jungle"),
    ("a shark swims to the left", "in the sea"),
    ("a horse comes nearer", "in the field"),
    ("a car drives to the left", "in the desert"),
    ("a rabbit jumps", "in the garden"),
    ("a butterfly lands", "on the grass"),
    ("a tiger runs to the left", "in the forest"),
    ("a penguin dances", "on the ice"),
    ("a ufo lands", "on a farm at night"),
    ("a train drives", "through the snow"),
    ("a person waves", "in the room"),
    ("a dragon flies", "over the dunes"),
    ("a dinosaur walks", "in the desert"),
    ("an airplane flies", "above the clouds"),
    ("a ghost floats", "in the house at night"),
    ("a fish swims", "in the ocean"),
    ("a truck turns around", "on the road"),
    ("a bird flies", "in the sky at night"),
)
"""An action and a scene for each character of the `toys` dataset."""
OFF_AND_ON: Final = ("a cat jumps in the snow", "a tiger runs to the left in the forest")
MOTION_OVERRIDES: Final = (
    ("a dog runs in the park", "a dog jumps"),
    ("a dragon flies in the mountains", "a dragon lands"),
)
"""Prompts, each with a motion prompt that contradicts its verb."""
ACTION_TIMELINES: Final = (
    ("a horse in the field", ("it walks to the right", "it jumps")),
    ("a car in the desert", ("it drives to the left", "it drives to the right")),
)
TOKEN_PROMPTS: Final = ("a car at night", "a mushroom on the sand")
COLUMNS: Final = 4
GAP: Final = 6  # in pixels, like the two heights below
CAPTION_HEIGHT: Final = 34
TITLE_HEIGHT: Final = 22
FPS: Final = 8


@dataclass(frozen=True)
class Panel:
    """A grid of videos (B, F, H, W, 3) in row-major order.

    Titles are spread evenly over the columns, and captions evenly over the videos.
    """

    titles: Sequence[str]
    columns: int
    videos: NDArray[np.uint8]
    captions: Sequence[Sequence[str]]
    """A caption with several texts shows them in sequence, each for the same number of frames."""


def make_videos(
    pipeline: DemoPipeline, prompts: Sequence[str], **options: Any
) -> NDArray[np.uint8]:
    """Generate one video per prompt, (B, F, H, W, 3), using the same noise in every call."""
    generators = [torch.Generator().manual_seed(seed) for seed in range(len(prompts))]
    return to_uint8(pipeline(list(prompts), generator=generators, **options).frames)


def draw_pairs(
    titles: Sequence[str], videos: Sequence[NDArray[np.uint8]], captions: Sequence[Sequence[str]]
) -> list[Panel]:
    """Lay out two videos per prompt side by side, with one panel per column of pairs."""
    pairs = np.stack(videos, axis=1)  # (B, 2, F, H, W, 3)
    count = min(COLUMNS, len(pairs))
    return [
        Panel(titles, 2, np.concatenate(pairs[column::count]), captions[column::count])
        for column in range(count)
    ]


def motion_branch(pipeline: DemoPipeline) -> list[Panel]:
    """Compare videos with the motion branch off and on."""
    videos = [make_videos(pipeline, PROMPTS, motion_strength=strength) for strength in (0.0, 1.0)]
    titles = ("without motion branch", "with motion branch")
    return draw_pairs(titles, videos, [[prompt] for prompt in PROMPTS])


def on_timelines(pipeline: DemoPipeline) -> NDArray[np.uint8]:
    """Generate the videos of TIMELINES."""
    half = pipeline.unet.config.sample_frames // 2
    entries = [
        [(0, f"{thing} {first} {where}"), (half, f"{thing} {second} {where}")]
        for thing, where, (first, second) in TIMELINES
    ]
    content = [f"{thing} {where}" for thing, where, _ in TIMELINES]
    return make_videos(pipeline, content, motion_prompt=entries)


def timelines(pipeline: DemoPipeline) -> list[Panel]:
    """Compare two motions in one prompt with the same motions on a timeline."""
    together = [f"{thing} {a}, then {b}, {where}" for thing, where, (a, b) in TIMELINES]
    videos = [make_videos(pipeline, together), on_timelines(pipeline)]
    return draw_pairs(("one prompt", "motion timeline"), videos, TIMELINE_CAPTIONS)


def handles(pipeline: DemoPipeline) -> list[Panel]:
    """Show the motion controls of `sprites`: motion prompts, timelines and speeds."""
    cells = [(thing, motion) for motion in SWAPPED_MOTIONS for thing in SWAPPED]
    swapped = make_videos(
        pipeline,
        [" ".join(thing) for thing, _ in cells],
        motion_prompt=[f"{motion} in the snow" for _, motion in cells],
    )
    captions = [[f"{thing}\nas {motion}"] for (thing, _), motion in cells]
    title = "content of one prompt, motion of another"
    return [
        Panel([title], len(SWAPPED), swapped, captions),
        Panel(["motion timeline"], 2, on_timelines(pipeline), TIMELINE_CAPTIONS),
        speeds(pipeline),
    ]


def method(pipeline: DemoPipeline) -> list[Panel]:
    """Show the motion branch off and on, a separate motion prompt, and a motion timeline."""
    off, on = (make_videos(pipeline, OFF_AND_ON, motion_strength=value) for value in (0.0, 1.0))
    prompts, motions = zip(*MOTION_OVERRIDES, strict=True)
    plain = make_videos(pipeline, prompts)
    overridden = make_videos(pipeline, prompts, motion_prompt=list(motions))
    half = pipeline.unet.config.sample_frames // 2
    timed = make_videos(
        pipeline,
        [prompt for prompt, _ in ACTION_TIMELINES],
        motion_prompt=[{0: first, half: second} for _, (first, second) in ACTION_TIMELINES],
    )
    return [
        Panel(
            ("Motion branch off", "Motion branch on"),
            2,
            np.concatenate(np.stack([off, on], axis=1)),
            [[prompt] for prompt in OFF_AND_ON],
        ),
        Panel(
            ("Prompt only", "With motion prompt"),
            2,
            np.concatenate(np.stack([plain, overridden], axis=1)),
            [[f"{prompt}\nmotion prompt: {motion}"] for prompt, motion in MOTION_OVERRIDES],
        ),
        Panel(
            ("Motion timeline",),
            1,
            timed,
            [[f"{prompt}\n{step}" for step in steps] for prompt, steps in ACTION_TIMELINES],
        ),
    ]


def token(pipeline: DemoPipeline) -> list[Panel]:
    """Show a clip that a motion token was learned from, and other objects with that token."""
    clip, _ = read_video(min(Path("outputs/frog").glob("*.mp4")))
    before = make_videos(pipeline, TOKEN_PROMPTS)
    pipeline.load_motion_token("hop.safetensors")
    after = make_videos(pipeline, TOKEN_PROMPTS, motion_prompt=["<hop>"] * len(TOKEN_PROMPTS))
    captions = [[prompt] for prompt in TOKEN_PROMPTS]
    return [
        Panel(["Training clip"], 1, clip[None], [["a frog on the grass"]]),
        *draw_pairs(("Prompt only", "With <hop>"), [before, after], captions),
    ]


def figures(pipeline: DemoPipeline) -> list[Panel]:
    """Show one video of each character."""
    videos = make_videos(pipeline, [" ".join(parts) for parts in FIGURES])
    return [Panel([""], 6, videos, [["\n".join(parts)] for parts in FIGURES])]


def speeds(pipeline: DemoPipeline) -> Panel:
    """Show each prompt of SPEEDS at the lowest and highest calibrated speed."""
    calibration = pipeline.speed_calibration
    assert calibration is not None
    side = pipeline.unet.config.sample_size * pipeline.vae_scale_factor
    scales = {"px": calibration.sides_per_frame, "x": calibration.factors}
    prompts, motions, captions = [], [], []
    for prompt, unit in SPEEDS:
        for end, inwards in ((0, math.ceil), (-1, math.floor)):  # round into the valid range
            number = scales[unit][end] * (side if unit == "px" else 1)
            value = f"{inwards(10 * number) / 10}{unit}"
            knob = calibration.speed_to_knob(value, side=side, fps=FPS)
            prompts.append(prompt)
            motions.append(calibration.words.apply_speed(prompt, knob))
            captions.append([f"{' '.join(prompt.split()[:2])}\n--speed {value}"])
    return Panel(["speed"], 2, make_videos(pipeline, prompts, motion_prompt=motions), captions)


def draw(panels: Sequence[Panel], frame: int) -> Image.Image:
    """Render one frame of all panels side by side."""
    frames, side = panels[0].videos.shape[1:3]
    width, height = side + GAP, side + CAPTION_HEIGHT + GAP
    rows = max(-(-len(panel.videos) // panel.columns) for panel in panels)
    columns = sum(panel.columns for panel in panels)
    size = (columns * width + 3 * GAP * len(panels), TITLE_HEIGHT + rows * height)
    picture = Image.new("RGB", size, "white")
    pen, font = ImageDraw.Draw(picture), ImageFont.load_default(12)
    left = GAP
    for panel in panels:
        span = panel.columns * width / len(panel.titles)
        for number, title in enumerate(panel.titles):
            pen.text((left + (number + 0.5) * span - GAP / 2, 4), title, "black", font, anchor="ma")
        for number, video in enumerate(panel.videos):
            row, column = divmod(number, panel.columns)
            place = left + column * width, TITLE_HEIGHT + row * height
            picture.paste(Image.fromarray(video[frame]), place)
        span = len(panel.videos) // len(panel.captions)
        for number, texts in enumerate(panel.captions):
            row, column = divmod(number * span, panel.columns)
            middle = left + (column + span / 2) * width - GAP / 2
            text = texts[frame * len(texts) // frames]
            place = middle, TITLE_HEIGHT + row * height + side + 4
            pen.text(place, text, "black", font, anchor="ma", align="center")
        left += panel.columns * width + 3 * GAP
    return picture


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("--model", default="sprites")
    kinds = parser.add_mutually_exclusive_group()
    for kind in (method, timelines, handles, figures, token):
        flag = f"--{kind.__name__}"
        kinds.add_argument(flag, dest="kind", action="store_const", const=kind)
    parser.set_defaults(kind=motion_branch)
    args = parser.parse_args()
    pipeline = load_pipeline(args.model, "cpu")
    panels = args.kind(pipeline)
    first, *others = [draw(panels, number) for number in range(panels[0].videos.shape[1])]
    options = {"duration": 1000 // FPS, "loop": 0, "quality": 80, "method": 6}
    first.save(args.file, save_all=True, append_images=others, **options)
    print(f"wrote {args.file}: {args.file.stat().st_size / 2**20:.2f} MiB")


if __name__ == "__main__":
    main()
