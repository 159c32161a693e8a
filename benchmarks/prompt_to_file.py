"""Measure the time from process start to a written video, or compare two variants.

    python benchmarks/prompt_to_file.py --rounds 3
    python benchmarks/prompt_to_file.py --model tiny --against-model toys
    python benchmarks/prompt_to_file.py --model toys --against-src ../before/src
    python benchmarks/prompt_to_file.py --against "../before/.venv/bin/demo-t2v"

Each round starts fresh processes that time the phases of generating one video, the complete
`demo-t2v generate` command, and `demo-t2v --help`. With an `--against` option, each round also
times `generate` for a baseline, and `ratio` is this checkout's time divided by the baseline's. The
two commands swap order every round.

The output lists the median, minimum and maximum over the rounds. An initial warm-up round is
discarded, because Python may still be compiling bytecode.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "src"
SPRITES_PROMPT = "a balloon moves up in the sky"
CHARACTER_PROMPT = "a dog runs in the park"
PROGRAM = (sys.executable, "-m", "demo_t2v")
PHASES = ("imports", "loading", "text", "denoising", "decoding", "writing")


@dataclass(frozen=True)
class Variant:
    """A CLI command, the model it uses, and the source folder it imports `demo_t2v` from."""

    command: Sequence[str]
    model: str
    source: Path | None
    """None leaves the import path unchanged."""

    def run(self, *args: str) -> tuple[float, str]:
        """Run the command and return its wall-clock time in seconds and its stdout."""
        env = dict(os.environ)
        if self.source is not None:
            paths = [str(self.source), env.get("PYTHONPATH")]
            env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        command = [*self.command, *args]
        started = time.perf_counter()
        result = subprocess.run(command, env=env, check=False, capture_output=True, text=True)
        elapsed = time.perf_counter() - started
        if result.returncode:
            raise SystemExit(f"`{shlex.join(command)}` failed:\n{result.stderr}")
        return elapsed, result.stdout

    def time_generate(self, prompt: str, out: str) -> float:
        """Return the seconds needed to generate one video into the new folder `out`."""
        return self.run("generate", prompt, "--model", self.model, "--out", out)[0]


def time_phases(model: str, prompt: str, file: Path) -> dict[str, float]:
    """Time each phase of generating one video. Must run in a fresh process."""
    seconds: dict[str, float] = {}
    last = time.perf_counter()

    def done(phase: str) -> None:
        nonlocal last
        seconds[phase], last = time.perf_counter() - last, time.perf_counter()

    gc.set_threshold(50_000)  # same as the CLI
    import numpy as np
    import torch

    import demo_t2v.pipeline  # noqa: F401 - counted as an import, not as loading
    from demo_t2v.data.video import write_video
    from demo_t2v.weights.resolve import load_pipeline

    done("imports")
    pipeline = load_pipeline(model, "cpu")
    done("loading")
    states, negatives = pipeline.encode_prompt(prompt, negative_prompt="")
    done("text")
    latents = pipeline(
        prompt_embeds=states,
        negative_prompt_embeds=negatives,
        generator=torch.Generator().manual_seed(0),
        output_type="latent",
    ).frames
    done("denoising")
    with torch.no_grad():
        frames = pipeline.decode_latents(latents)
    done("decoding")
    write_video(np.round(frames[0].numpy() * 255).astype(np.uint8), file, 8, "mp4")
    done("writing")
    return seconds


def run_round(
    ours: Variant, baseline: Variant | None, prompt: str, baseline_first: bool
) -> dict[str, float]:
    """Time the phases and the complete commands once, and return the results by row name."""
    with tempfile.TemporaryDirectory() as folder:
        script = Variant((sys.executable, __file__), ours.model, ours.source)
        options = ("--model", ours.model, "--prompt", prompt, "--one", f"{folder}/video.mp4")
        times: dict[str, float] = json.loads(script.run(*options)[1].splitlines()[-1])
        variants = {"generate": ours} | ({"against": baseline} if baseline else {})
        order = reversed(variants) if baseline_first else iter(variants)
        totals = {name: variants[name].time_generate(prompt, f"{folder}/{name}") for name in order}
    times |= {name: totals[name] for name in variants}
    if baseline:
        times["ratio"] = times["generate"] / times["against"]
    times["help"] = ours.run("--help")[0]
    return times


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="timed rounds (default: 3)")
    parser.add_argument("--model", default="sprites", help="model to time (default: sprites)")
    parser.add_argument("--prompt", help="default: a prompt that suits the built-in --model")
    parser.add_argument("--against-model", metavar="MODEL", help="baseline model")
    program = parser.add_mutually_exclusive_group()
    program.add_argument(
        "--against-src", type=Path, metavar="FOLDER", help="src folder of a baseline checkout"
    )
    program.add_argument(
        "--against", type=shlex.split, metavar="COMMAND", help="baseline demo-t2v command"
    )
    parser.add_argument("--one", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error(f"--rounds must be at least 1, but is {args.rounds}.")
    # Without this check, Python would fall back to the installed package and time it instead.
    if args.against_src and not (args.against_src / "demo_t2v" / "__init__.py").is_file():
        parser.error(f"--against-src must contain demo_t2v, but {args.against_src} does not.")
    return args


def main() -> None:
    args = parse_args()
    prompt = args.prompt or (SPRITES_PROMPT if "sprites" in args.model else CHARACTER_PROMPT)
    if args.one:
        print(json.dumps(time_phases(args.model, prompt, args.one)))
        return
    ours, baseline = Variant(PROGRAM, args.model, SOURCE), None
    baseline_model = args.against_model or args.model
    if args.against:
        baseline = Variant(args.against, baseline_model, None)
    elif args.against_model or args.against_src:
        baseline = Variant(PROGRAM, baseline_model, (args.against_src or SOURCE).resolve())

    _, *rounds = [
        run_round(ours, baseline, prompt, baseline_first=index % 2 == 1)
        for index in range(args.rounds + 1)
    ]
    samples = {name: [times[name] for times in rounds] for name in rounds[0]}
    medians = {name: statistics.median(values) for name, values in samples.items()}
    total = sum(medians[name] for name in PHASES)
    for name, values in samples.items():
        unit = " " if name == "ratio" else "s"
        fraction = f"{medians[name] / total:4.0%}" if name in PHASES else ""
        spread = f"({min(values):.2f} to {max(values):.2f})"
        print(f"{name:10} {medians[name]:6.2f} {unit} {fraction:5} {spread}")


if __name__ == "__main__":
    main()
