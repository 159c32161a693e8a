"""Run the recipe of a built-in model, then evaluate the model and write its model card.

    python scripts/train_sprites.py
    python scripts/train_sprites.py --world tiny
    python scripts/train_sprites.py --device cuda --minutes 8
    python scripts/train_sprites.py --out runs/try num_steps=3 stills.batch_size=4

Training is the same as with `demo-t2v train --recipe configs/WORLD/recipe.yaml`, except that it can
use several processes. Run the same command again to resume. KEY=VALUE overrides a key in every
stage, and STAGE.KEY=VALUE in one stage.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from typing import Final

import torch

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.cli.recipe import train_recipe
from demo_t2v.core.devices import use_device
from demo_t2v.core.host_resources import count_cpus
from demo_t2v.core.signals import stop_unless_hosted
from demo_t2v.training.recipe.budget import read_plans
from demo_t2v.training.recipe.config import Recipe

CONFIGS: Final = Path(__file__).parent.parent / "configs"
_TOYS: Final = "24 animated characters in 12 scenes, by day and at night."
DATASETS: Final = {
    "sprites": (
        "sprites",
        "32 objects with 18 motions at 3 speeds on 5 backgrounds. One fifth of the object-motion "
        "pairs is held out. All stages were trained from scratch.",
    ),
    "toys": ("toys", f"{_TOYS} All stages were trained from scratch."),
    "tiny": (
        "toys",
        f"{_TOYS} Only the motion prompt describes the true action. The model was fine-tuned from "
        "a descendant of the built-in model `toys`.",
    ),
}
"""The synthetic dataset of each recipe, and its description for the model card."""


def run_cli(*arguments: str | Path) -> None:
    """Run a `demo-t2v` command. If it fails, exit with its exit code."""
    if code := subprocess.run([sys.executable, "-m", "demo_t2v", *arguments]).returncode:
        raise SystemExit(code)


def write_cards(recipe: Recipe, world: str, num_videos: list[int] | None) -> None:
    """Evaluate each model of a finished recipe and write its model card."""
    plans, (dataset, description) = read_plans(recipe), DATASETS[world]
    steps = ", ".join(
        f"{stage.name} {recipe.load_stage(stage, plans.get(stage.name, ())).num_steps:,}"
        for stage in recipe.config.stages
    )
    data = (
        f"The synthetic `{dataset}` dataset of DEMO-T2V, rendered during training: {description} "
        f"Steps per stage of `scripts/train_sprites.py --world {world}`: {steps}."
    )
    counts = [f"--trained={num_videos[0]}", f"--held-out={num_videos[1]}"] if num_videos else []
    for name in recipe.config.models:
        model, scores = recipe.out / name, recipe.out / f"{name.replace('final', 'score')}.json"
        print(f"Evaluating {name}", file=sys.stderr, flush=True)
        options = ["--world", dataset, "--model", model, "--base", "", *counts, "--out", scores]
        run_cli("evaluate", "sprites", *options)
        run_cli("card", model, "--license=mit", "--data", data, "--scores", scores, "--overwrite")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--world", choices=list(DATASETS), default="sprites", help="Recipe to run.")
    parser.add_argument("--out", type=Path, help="Output folder. Default: runs/WORLD.")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument(
        "--processes",
        type=int,
        help="Default: the GPU count rounded down to a power of two, or 2 on a CPU, on Linux.",
    )
    parser.add_argument(
        "--minutes", type=float, help="Time budget for all stages. Uses one process."
    )
    parser.add_argument("--score", type=int, nargs=2, metavar=("TRAINED", "HELD_OUT"))
    parser.add_argument("overrides", nargs="*", metavar="[STAGE.]KEY=VALUE")
    args = parser.parse_args()
    if args.minutes is not None and (not args.minutes > 0 or (args.processes or 1) > 1):
        parser.error("--minutes must be greater than 0 and requires a single process.")
    if args.device == "cuda" and not torch.cuda.is_available():
        parser.error("--device cuda was requested, but PyTorch cannot find a GPU.")
    devices = torch.cuda.device_count() if args.device == "cuda" else min(2, count_cpus())
    default_processes = 1 << (devices.bit_length() - 1)  # a power of two divides the batches evenly
    is_single = args.minutes or sys.platform != "linux"  # several processes need Linux
    processes = args.processes or (1 if is_single else default_processes)
    with handle_cli_errors(), stop_unless_hosted(Path(__file__).stem), use_device(args.device):
        file = CONFIGS / args.world / "recipe.yaml"
        recipe = Recipe.read(file, args.overrides, args.out, processes)
        train_recipe(recipe, args.minutes, processes)
        write_cards(recipe, args.world, args.score)


if __name__ == "__main__":
    main()
