"""Compare the generation time and accuracy of a model under several sets of options.

    python benchmarks/score.py
    python benchmarks/score.py --prompts 54 preset=best "scheduler=dpm++ num_inference_steps=4"

Each variant is one shell argument containing config overrides. The first default variant is the
official recipe: 50 DDIM steps with CFG at every step. Variants are timed in alternation.

`seconds` is the time to denoise and decode one video, and `speedup` is measured against the first
variant in the same round. Both show the median, minimum and maximum over the rounds. `predictions`
counts UNet evaluations per video. Accuracies cover the first `--prompts` trained pairs and have 95%
intervals.
"""

from __future__ import annotations

import argparse
import shlex
from functools import partial

from timing import environment, in_turn, ratio

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import UserError
from demo_t2v.evaluation.synthetic.benchmark import evaluate
from demo_t2v.evaluation.synthetic.score import compute_accuracies
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.runner import Runner
from demo_t2v.weights.resolve import resolve

VARIANTS = (
    "scheduler=ddim num_inference_steps=50 guidance_interval=0-1",
    "preset=best",
    "preset=balanced",
    "cache=deep",
    "preset=fast",
    "preset=fast cache=deep",
    "model=sprites-fast",
    "model=sprites-fast cache=deep",
)
COLUMNS = ("variant", "seconds", "speedup", "predictions", "motion correct", "object correct")
JOBS = make_jobs([("1", "a balloon moves up in the sky")], 1, 0)


def generate_video(runner: Runner) -> None:
    """Denoise and decode one video."""
    runner.decode(runner.denoise(JOBS).latents)


def count_predictions(runner: Runner) -> int:
    """Count the samples that pass through the UNet for one video."""
    counts: list[int] = []
    hook = runner.pipeline.unet.register_forward_pre_hook(
        lambda _, inputs: counts.append(len(inputs[0]))
    )
    generate_video(runner)
    hook.remove()
    return sum(counts)


def score(config: InferenceConfig, prompts: int) -> list[str]:
    """Return the formatted motion accuracy and object accuracy."""
    scored = config.model_copy(update={"batch_size": 8})
    report = evaluate(config.model, num_trained=prompts, num_held_out=0, config=scored)
    accuracy = compute_accuracies(report.subjects[0].videos)
    return [str(accuracy["motion"]), str(accuracy["content"])]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("variants", nargs="*", default=VARIANTS, metavar="'KEY=VALUE ...'")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--prompts", type=int, default=0, help="Prompts to score (default: no scoring)."
    )
    parser.add_argument("--device", default="cpu")
    args = parser.parse_args()
    fixed = {"device": args.device, "batch_size": 1}
    try:
        configs: dict[str, InferenceConfig] = {
            variant: load(InferenceConfig, None, shlex.split(variant), fixed)
            for variant in args.variants
        }
        runners = {
            variant: load_runner(resolve(config.model), config)
            for variant, config in configs.items()
        }
    except UserError as error:
        parser.error(str(error))
    videos = {variant: partial(generate_video, runner) for variant, runner in runners.items()}
    results = in_turn(videos, args.rounds, device=args.device)
    first = results[args.variants[0]]
    print(environment(args.device))
    for row in (COLUMNS, ["---"] * len(COLUMNS)):
        print(f"| {' | '.join(row)} |")
    for variant, runner in runners.items():
        spread, speedup = results[variant].spread, ratio(first, results[variant])
        row = [f"`{variant}`", str(spread), str(speedup), str(count_predictions(runner))]
        row += score(configs[variant], args.prompts) if args.prompts else ["", ""]
        print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()
