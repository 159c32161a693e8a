"""Score a model that was trained on real footage with `demo-t2v train --clips --from-scratch`.

    python benchmarks/score_footage.py DATA --model runs/train/final --sheet sheet.png

DATA has the folders `train` and `held-out`. Each has videos at the model's resolution and a
`metadata.csv` with the columns `file_name,caption,content,motion`. `held-out` contains combinations
of content and motion that `train` lacks. Videos of 8 frames are compared with real clips at stride
3. The rows of the table are:

- real clips: the accuracy of the judge itself, whose templates come from the same videos.
- trained prompts: every second caption of `train`.
- held-out prompts: all captions of `held-out`.
- separate motion prompt: the content of one training video with the motion of another.

`flow` is the mean optical flow relative to that of all real clips. `flicker` is VBench's temporal
flickering score: lower than the real clips means more change between frames.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

import torch
from einops import rearrange
from footage_judge import (
    RealVideo,
    TemplateJudge,
    generate_clips,
    mean_flicker,
    mean_speed,
    percent_equal,
    read_split,
)
from PIL import Image
from torch import Tensor

from demo_t2v.core.messages import silence_library_logs
from demo_t2v.weights.resolve import load_pipeline

Case = tuple[RealVideo, RealVideo]
"""The videos whose content and motion a clip should show."""
SHEET_ROWS = 6
"""Number of clips per prompt set in the contact sheet."""


def list_cases(train: Sequence[RealVideo], held_out: Sequence[RealVideo]) -> dict[str, list[Case]]:
    """Return the cases of each prompt set."""
    mixed = [(video, train[(7 * n + 3) % len(train)]) for n, video in enumerate(train[1::2])]
    return {
        "trained prompts": [(video, video) for video in train[::2]],
        "held-out prompts": [(video, video) for video in held_out],
        "separate motion prompt": [(a, b) for a, b in mixed if a.motion != b.motion],
    }


def format_row(
    name: str, clips: Sequence[Tensor], cases: Sequence[Case], judge: TemplateJudge, flow: float
) -> str:
    """Judge the clips and format one row of the table."""
    action = percent_equal([*map(judge.action, clips)], [video.motion for _, video in cases])
    look = percent_equal([*map(judge.appearance, clips)], [video.content for video, _ in cases])
    scores = f"{action:.0f}% | {look:.0f}% | {flow:.2f} | {mean_flicker(clips):.2f}"
    return f"| {name} | {len(clips)} | {scores} |"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", required=True)
    parser.add_argument("--seeds", type=int, default=1, help="Videos per prompt. Default: 1.")
    parser.add_argument("--steps", type=int, help="Denoising steps. Default: the model's value.")
    parser.add_argument("--guidance", type=float, help="CFG scale. Default: the model's value.")
    parser.add_argument(
        "--sheet", type=Path, help="Save generated clips next to real clips of the same motion."
    )
    args = parser.parse_args()
    silence_library_logs()
    train, held_out = read_split(args.data / "train"), read_split(args.data / "held-out")
    judge, pipeline = TemplateJudge(train + held_out), load_pipeline(args.model, "auto", "float32")
    real = [(clip, video) for video in train + held_out for clip in video.windows()]
    real_clips = [clip for clip, _ in real]
    real_speed = mean_speed(real_clips[::5])
    print("| prompts | videos | action | appearance | flow | flicker |\n|---|---|---|---|---|---|")
    print(format_row("real clips", real_clips, [(video, video) for _, video in real], judge, 1))
    options = {"num_inference_steps": args.steps, "guidance_scale": args.guidance}
    sheet = []
    for name, once in list_cases(train, held_out).items():
        cases = once * args.seeds
        prompts = [a.caption if a is b else a.content for a, b in cases]
        motions = [a.caption if a is b else b.motion for a, b in cases]
        clips = generate_clips(
            pipeline, prompts, motions if pipeline.motion_encoder else None, **options
        )
        print(format_row(name, clips, cases, judge, mean_speed(clips) / real_speed), flush=True)
        for row in range(0, len(once), -(-len(once) // SHEET_ROWS)):
            windows = cases[row][1].windows()
            sheet.append(torch.cat([clips[row], windows[len(windows) // 2]]))
    if args.sheet:
        image = rearrange(torch.stack(sheet), "b f h w c -> (b h) (f w) c")
        Image.fromarray(image.numpy()).save(args.sheet)


if __name__ == "__main__":
    main()
