"""Simulate the tests across training seeds: their false positives, and the effects that they find.

    python benchmarks/training_seeds.py

A report compares two labels on five independent metrics. A run's score is the mean over 12 prompts
of a value for the prompt, one for the run and one for the video, all normally distributed. Effects
are in standard deviations of a run's score. Runs with the same seed are not correlated, which is
the worst case for the paired test.
"""

from __future__ import annotations

import argparse
from math import sqrt

import numpy as np

from demo_t2v.evaluation.paired_tests import apply_holm_correction, run_paired_tests
from demo_t2v.evaluation.seed_tests import make_t_test
from demo_t2v.evaluation.statistics import ALPHA, Values

METRICS = 5
PROMPTS = 12
RUN_DEVIATION = sqrt(1 - 1 / PROMPTS)
"""With a deviation of 1 between videos, a run's score then has a deviation of 1."""
EFFECTS = (1, 2, 3, 4, 6, 8, 12)


def simulate_videos(rng: np.random.Generator, runs: int, spread: float = 1.0) -> Values:
    """Draw the scores (2, metrics, runs, prompts) of two labels. `spread` scales the second's."""
    noise = rng.normal(size=(2, METRICS, runs, PROMPTS))
    noise += RUN_DEVIATION * rng.normal(size=(2, METRICS, runs, 1))
    noise[1] *= spread
    return noise + 3 * rng.normal(size=(METRICS, 1, PROMPTS))


def compute_seed_p_values(videos: Values, is_paired: bool) -> list[float]:
    tests = [
        make_t_test(dict(enumerate(ours, 0 if is_paired else len(ours))), dict(enumerate(baseline)))
        for baseline, ours in zip(*videos.mean(axis=-1).tolist(), strict=True)
    ]
    return apply_holm_correction([test.p for test in tests if test])


def compute_prompt_p_values(videos: Values) -> list[float]:
    prompts = [str(number) for number in range(PROMPTS)]
    pairs = [(one[0], other[0], prompts) for one, other in zip(*videos.tolist(), strict=True)]
    return [test.p for test in run_paired_tests(pairs)]


def format_rate(flags: list[bool]) -> str:
    rate = float(np.mean(flags))
    return f"{rate:.1%} ± {1.96 * sqrt(rate * (1 - rate) / len(flags)):.1%}"


def print_false_positives(rng: np.random.Generator, reports: int) -> None:
    print("Reports with any significant result, without a true effect (95% sampling error)\n")
    print("| Runs per label | Same seeds | Other seeds | Other seeds, one label varies 3x more |")
    print("|---|--:|--:|--:|")
    for runs in (2, 3, 5):
        cells = []
        for is_paired, spread in ((True, 1), (False, 1), (False, 3)):
            drawn = (simulate_videos(rng, runs, spread) for _ in range(reports))
            flags = [min(compute_seed_p_values(videos, is_paired)) < ALPHA for videos in drawn]
            cells.append(format_rate(flags))
        print(f"| {runs} | {' | '.join(cells)} |", flush=True)
    drawn = (simulate_videos(rng, 1) for _ in range(max(1, reports // 10)))
    flags = [min(compute_prompt_p_values(videos)) < ALPHA for videos in drawn]
    print(f"\nOne run per label, tested over prompts: {format_rate(flags)}")


def print_power(rng: np.random.Generator, reports: int) -> None:
    print("\nReports that find an effect on one metric, by its size\n")
    print(f"| Runs per label | {' | '.join(map(str, EFFECTS))} |\n|---|{'--:|' * len(EFFECTS)}")
    for runs in (3, 5):
        for is_paired, seeds in ((True, "same seeds"), (False, "other seeds")):
            cells = []
            for effect in EFFECTS:
                found = 0
                for _ in range(reports):
                    videos = simulate_videos(rng, runs)
                    videos[1, 0] += effect
                    found += compute_seed_p_values(videos, is_paired)[0] < ALPHA
                cells.append(f"{found / reports:.0%}")
            print(f"| {runs}, {seeds} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--reports", type=int, default=4000, help="Simulated reports per cell.")
    reports = parser.parse_args().reports
    rng = np.random.default_rng(0)
    print_false_positives(rng, reports)
    print_power(rng, max(1, reports // 4))


if __name__ == "__main__":
    main()
