"""Time of a video and sprite score of a model with several options, in turn.

    python benchmarks/score.py
    python benchmarks/score.py --prompts 54 preset=best "scheduler=dpm++ num_inference_steps=4"

A variant is one word or one pair of quotes with keys of the configuration. The default ones begin
with the published recipe: 50 steps of DDIM, each with guidance. `seconds` are those of denoising
and decoding one video, `times as fast` is the ratio of the first variant's time to them, round by
round, and `predictions` are the samples through the network. Median, lowest and highest round are
shown. The score is that of the first `--prompts` trained pairs, with 95 % intervals.
"""

from __future__ import annotations

import argparse
import shlex
from functools import partial

from timing import environment, in_turn, ratio

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import UserError
from demo_t2v.evaluation.synthetic.benchmark import evaluate
from demo_t2v.evaluation.synthetic.score import accuracies
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.model_zoo.resolve import resolve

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
COLUMNS = ("variant", "seconds", "times as fast", "predictions", "motion right", "thing right")
JOBS = make_jobs([("1", "a balloon moves up in the sky")], 1, 0)


def make_video(runner: Runner) -> None:
    """Denoise and decode one video."""
    runner.decode(runner.denoise(JOBS).latents)


def count_predictions(runner: Runner) -> int:
    """Samples through the network for one video."""
    counts: list[int] = []
    hook = runner.pipeline.unet.register_forward_pre_hook(
        lambda _, inputs: counts.append(len(inputs[0]))
    )
    make_video(runner)
    hook.remove()
    return sum(counts)


def score(config: InferenceConfig, prompts: int) -> list[str]:
    """Videos with the right motion, and with the right thing."""
    scored = config.model_copy(update={"batch_size": 8})
    report = evaluate(config.model, num_trained=prompts, num_held_out=0, config=scored)
    right = accuracies(report.subjects[0].videos)
    return [str(right["motion"]), str(right["content"])]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("variants", nargs="*", default=VARIANTS, metavar="'KEY=VALUE ...'")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--prompts", type=int, default=0, help="of the score; default: none")
    parser.add_argument("--device", default="cpu")
    options = parser.parse_args()
    fixed = {"device": options.device, "batch_size": 1}
    try:
        configs: dict[str, InferenceConfig] = {
            words: load(InferenceConfig, None, shlex.split(words), fixed)
            for words in options.variants
        }
        runners = {
            words: Runner.load(resolve(config.model), config) for words, config in configs.items()
        }
    except UserError as error:
        parser.error(str(error))
    videos = {words: partial(make_video, runner) for words, runner in runners.items()}
    results = in_turn(videos, options.rounds, device=options.device)
    first = results[options.variants[0]]
    print(environment(options.device))
    for row in (COLUMNS, ["---"] * len(COLUMNS)):
        print(f"| {' | '.join(row)} |")
    for words, runner in runners.items():
        spread, faster = results[words].spread, ratio(first, results[words])
        row = [f"`{words}`", str(spread), str(faster), str(count_predictions(runner))]
        row += score(configs[words], options.prompts) if options.prompts else ["", ""]
        print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()
