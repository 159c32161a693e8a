"""Compare generation and training on one NVIDIA GPU with diffusers and the official code.

    python benchmarks/gpu.py --official ../DEMO-official
    python benchmarks/gpu.py --official ../DEMO-official --part training
    python benchmarks/gpu.py --part compiled --quick
    python benchmarks/gpu.py --cpu          # small models, which only check the benchmark itself

The models have the official sizes and random weights, so nothing is downloaded. Each side runs in
its own process. The sides load and compile at the same time, and are then timed in turn, while all
other sides are paused, except for the CPU work of `torch.compile`. Several parts run together.
Model files take up to 20 GB in the temporary folder.

The exit code is 1 if a side failed or did not finish. A side that lacks a package is only skipped.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import torch
from support.gpu.scheduler import Outcome, run_sides
from support.gpu.settings import Settings
from support.gpu.sides import CEILING, PARTS, SECONDS_PER_PART, SIDES, Side
from support.gpu.tables import format_report

from demo_t2v.core.atomic_io import atomic_write


def build_parser() -> argparse.ArgumentParser:
    names = "\n".join(f"  {side.name:28}{side.part}" for side in SIDES)
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"sides:\n{names}",
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--official", metavar="CLONE", help="A clone of the official code.")
    parser.add_argument(
        "--part",
        nargs="+",
        choices=PARTS,
        help="The parts to run. Default: generation and compiled, or the parts of --sides.",
    )
    parser.add_argument(
        "--sides",
        nargs="+",
        choices=[side.name for side in SIDES],
        metavar="SIDE",
        help="Run only these sides.",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="At batch size 1, project the calls that use no CUDA graph from ten steps.",
    )
    parser.add_argument("--cpu", action="store_true", help="Run small models on the CPU.")
    parser.add_argument("--json", type=Path, metavar="FILE", help="Save results as they arrive.")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"Stop after this time and print the results. Default: {SECONDS_PER_PART} per part.",
    )
    return parser


def check_arguments(parser: argparse.ArgumentParser, args: argparse.Namespace) -> None:
    """Exit with code 2 if the benchmark cannot run as requested."""
    if args.official and not Path(args.official, "tools/modules/unet").expanduser().is_dir():
        parser.error(
            f"{args.official} is not a clone of the official code. Create one with "
            "`git clone https://github.com/PR-Ryan/DEMO`."
        )
    if args.seconds is not None and not 0 < args.seconds < math.inf:
        parser.error(f"--seconds must be greater than 0, but got {args.seconds:g}.")
    if args.json and (args.json.is_dir() or not args.json.parent.is_dir()):
        parser.error(f"--json must be a file in an existing folder, but got {args.json}.")
    if not select_sides(args):
        parser.error(f"None of --sides belongs to --part {' '.join(args.part)}. Remove --part.")
    if not args.cpu and not torch.cuda.is_available():
        parser.error("PyTorch sees no NVIDIA GPU. Pass --cpu to check the benchmark on the CPU.")


def select_sides(args: argparse.Namespace) -> list[Side]:
    parts = args.part or (PARTS if args.sides else ("generation", "compiled"))
    in_part = [side for side in SIDES if side.part in parts]
    return [side for side in in_part if args.sides is None or side.name in args.sides]


def save_outcomes(outcomes: Sequence[Outcome], file: Path | None) -> None:
    if file is not None:
        text = json.dumps([asdict(outcome) for outcome in outcomes], indent=1)
        with atomic_write(file) as partial:
            partial.write_text(f"{text}\n", encoding="utf-8")


def main() -> int:
    parser = build_parser()
    args = parser.parse_args()
    check_arguments(parser, args)
    sides = select_sides(args)
    seconds = args.seconds or SECONDS_PER_PART * len({side.part for side in sides})
    vram = math.inf if args.cpu else torch.cuda.get_device_properties(0).total_memory / 2**30
    clone = str(Path(args.official).expanduser().resolve()) if args.official else None
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also ends with the tables
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        settings = Settings("cpu" if args.cpu else "cuda", folder, clone, args.quick)
        outcomes = run_sides(
            [CEILING, *sides], settings, seconds, vram, lambda all_: save_outcomes(all_, args.json)
        )
        print(format_report(outcomes, settings), flush=True)
    return int(any(outcome.status not in ("finished", "skipped") for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
