"""Measure how well the motion prompt controls the action in models trained on `toys`.

    python benchmarks/motion_control.py --model toys --model tiny --json out.json --sheet out.png

Each row generates `--videos` videos, which a template-matching classifier judges:

    plain          One prompt names the character and the action.
    contradiction  The motion prompt names another action than the content prompt, and must win.
    branch-off     The plain prompts with `--motion-strength 0`.
    timeline       Two actions of eight frames each.
    seeds          8 seeds of "a dog runs". Defect-free videos of a moving dog count as clearly
                   different if they differ in scene, time of day or direction.
    then           The timelines as one prompt, "..., then ..." (not run by default).

The prompts cover all characters and actions, including the pairs held out from training. A
direction must be correct if the prompt names one. Percentages have 95% Wilson intervals. The table
goes to stdout, and progress and failed videos go to stderr.

The classifier accepts any speed, and any action that matches about as well as the best one. It can
barely tell an animal's dance, or a symmetric character's turn, from standing: such a video passes
for either action but may not count as moving. It also overlooks deformed characters, so every video
with the branch on is compared pixel by pixel with the rendered clip as well (see `pixel_error`).
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw
from support.motion_control import (
    DEFAULT_ROWS,
    ROWS,
    CaseResult,
    classify_case,
    make_cases,
    summarize_cases,
)

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.core.path_checks import check_writable
from demo_t2v.evaluation.results import write_json
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic.dataset import find_model_dataset
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve

SHEET_VIDEOS = 8
"""Videos per model and row on the contact sheet. Failed videos come first."""
SHEET_FRAMES = 6


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", action="append", help="Model name or folder. Repeatable (default: tiny).")
    add("--videos", type=int, default=100, help="Videos per row (default: 100).")
    add("--seed", type=int, default=0, help="Seed of the prompts and the noise (default: 0).")
    add("--steps", type=int, help="Denoising steps (default: each model's own).")
    add("--rows", nargs="+", choices=ROWS, default=DEFAULT_ROWS, help="Rows to run.")
    add("--device", default="cpu", help="Device to generate on (default: cpu).")
    add("--json", type=Path, metavar="FILE.json", help="Save the metrics and every verdict.")
    add("--sheet", type=Path, metavar="FILE.png", help="Save a contact sheet, failures first.")
    args = parser.parse_args()
    if args.videos < 1 or args.seed < 0 or (args.steps is not None and args.steps < 1):
        parser.error("--videos and --steps must be at least 1, and --seed at least 0.")
    if args.sheet and args.sheet.suffix.lower() not in (".png", ".jpg", ".jpeg"):
        parser.error("--sheet must be a .png or .jpg file.")
    return args


def resolve_model(name: str) -> ModelInfo:
    model = resolve(name)
    dataset = find_model_dataset(model.folder)
    if dataset is None or dataset.name != "toys":
        raise UserError(f"{name} was not trained on `toys`. Use tiny, toys or a fine-tune of one.")
    return model


def run_row(
    runner: Runner, row: str, count: int, seed: int
) -> Iterator[tuple[CaseResult, NDArray[np.uint8]]]:
    """Generate and judge the videos of one row."""
    if row == "branch-off":
        runner = Runner(runner.pipeline, runner.config.model_copy(update={"motion_strength": 0.0}))
    cases = make_cases(row, count, seed)
    prompts = [(str(index), case.prompt, case.motion_prompt) for index, case in enumerate(cases)]
    for case, video in zip(cases, runner.generate_videos(make_jobs(prompts, 1, seed)), strict=True):
        yield classify_case(case, video.frames), video.frames


def has_failed(row: str, verdict: CaseResult) -> bool:
    any_action = row in ("branch-off", "seeds")
    return verdict.is_defective or not (
        verdict.shows_character if any_action else verdict.is_correct and verdict.matches_rendering
    )


def describe_prompts(verdict: CaseResult) -> str:
    return " | ".join(filter(None, (verdict.case.prompt, verdict.case.motion_prompt)))


def render_strip(title: str, verdict: CaseResult, frames: NDArray[np.uint8], failed: bool) -> Any:
    """Render a few frames under a caption. The first defective frame is always among them."""
    indices = np.linspace(0, len(frames) - 1, SHEET_FRAMES).round().astype(int)
    if defects := verdict.result.defects:
        first = min(defects.doubled + defects.missing)
        indices[np.abs(indices - first).argmin()] = first
    pixels = Image.fromarray(np.concatenate(frames[indices], axis=1))
    strip = Image.new("RGB", (pixels.width + 8, pixels.height + 30), "white")
    strip.paste(pixels, (0, 28))
    caption = f"{title}: {describe_prompts(verdict)}\nseen: {verdict.describe()}"
    caption += f", pixel error {verdict.pixel_error:.2f}"
    ImageDraw.Draw(strip).text((2, 0), caption, fill="red" if failed else "black", spacing=2)
    return strip


def save_sheet(strips: list[Image.Image], file: Path) -> None:
    width, height = np.max([strip.size for strip in strips], axis=0).tolist()
    sheet = Image.new("RGB", (2 * width, (len(strips) + 1) // 2 * height), "white")
    for index, strip in enumerate(strips):
        sheet.paste(strip, (index % 2 * width, index // 2 * height))
    sheet.save(file)


def to_record(verdict: CaseResult) -> dict[str, Any]:
    return {
        **asdict(verdict.case),
        "seen": verdict.describe(),
        "recognized": verdict.shows_character,
        "shows_actions": verdict.shows_actions,
        "correct": verdict.is_correct,
        "pixel_error": None if math.isnan(verdict.pixel_error) else verdict.pixel_error,
        "moving": verdict.is_moving,
        "defective": verdict.is_defective,
        **vars(verdict.result.defects),
    }


def format_metric(value: Proportion | float | int) -> str:
    if isinstance(value, Proportion):
        return f"{value}, n={value.count}" if value.count else "-"
    return f"{value:.1%}" if isinstance(value, float) else str(value)


def print_table(columns: dict[str, dict[str, Any]]) -> None:
    """Print the metrics of each model as a Markdown table."""
    labels = max(columns.values(), key=len)
    lines = [["", *columns]]
    for label in labels:
        lines.append([label, *(format_metric(each.get(label, "-")) for each in columns.values())])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    for line in lines:
        print("|", " | ".join(map(str.ljust, line, widths)), "|")


def run(args: argparse.Namespace) -> None:
    for file in filter(None, (args.json, args.sheet)):
        check_writable(file)
    models = {name: resolve_model(name) for name in args.model or ["tiny"]}
    config = InferenceConfig(device=args.device, batch_size=8, num_inference_steps=args.steps)
    columns, reports, sheet = {}, {}, []
    for name, model in models.items():
        runner = load_runner(model, config)
        verdicts: dict[str, list[CaseResult]] = {}
        for row in dict.fromkeys(args.rows):
            started, verdicts[row], strips = time.monotonic(), [], {True: [], False: []}
            for verdict, frames in run_row(runner, row, args.videos, args.seed):
                verdicts[row].append(verdict)
                if failed := has_failed(row, verdict):
                    print(f"  {describe_prompts(verdict)} -> {verdict.describe()}", file=sys.stderr)
                if args.sheet and len(strips[failed]) < SHEET_VIDEOS:
                    strips[failed].append(render_strip(f"{name}, {row}", verdict, frames, failed))
            sheet += (strips[True] + strips[False])[:SHEET_VIDEOS]
            seconds = time.monotonic() - started
            print(f"{name}, {row}: {len(verdicts[row])} videos in {seconds:.0f} s", file=sys.stderr)
        columns[name] = summarize_cases(verdicts)
        reports[name] = {
            "model_hash": model.fingerprint,
            "steps": runner.config.num_inference_steps,
            "metrics": {
                label: value.as_json() if isinstance(value, Proportion) else value
                for label, value in columns[name].items()
            },
            "videos": {row: list(map(to_record, group)) for row, group in verdicts.items()},
        }
    print_table(columns)
    if args.json:
        write_json({"seed": args.seed, "videos_per_row": args.videos, "models": reports}, args.json)
    if args.sheet:
        save_sheet(sheet, args.sheet)


def main() -> None:
    try:
        run(parse_arguments())
    except UserError as error:
        print(f"motion_control.py: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
