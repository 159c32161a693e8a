"""Measure training speed by running each config for a few steps.

    python scripts/train_pace.py --out pace.json -- configs/sprites/clip.yaml log_dir=runs/pace
    python scripts/train_pace.py --steps 20 -- FILE log_dir=runs/a -- FILE log_dir=runs/b

Each run saves its weights as usual, so it needs a new log_dir. The configs run sequentially in one
process, so a later one can start from the weights of an earlier one. Steps on crops and on full
frames are weighted as in the full run. After each config, the results are printed as a line of JSON
and written to --out.
"""

from __future__ import annotations

import argparse
import gc
import json
import statistics
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import torch

from demo_t2v.config import load
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.training.config import AnyTrainConfig, TrainConfig, resolve_models
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train

METRICS = ("clips_per_second", "data_wait", "memory")


def measure(config: TrainConfig, steps: int, unsaved: bool = False) -> dict[str, float]:
    """Return the seconds per step and the median performance metrics over the later steps.

    The weights are saved as in a normal run unless `unsaved` is set.
    """
    num_steps = steps + unsaved
    update = {"num_steps": num_steps, "log_interval": 1, "save_ckp_interval": num_steps}
    short = config.scale_to_steps(steps).model_copy(update=update)
    gc.collect()
    if torch.cuda.is_available():
        torch.cuda.reset_peak_memory_stats()
    start = time.monotonic()
    prepare_feature_cache(short)
    training = train(make_task(short), short, "none")
    lines = list(islice(training, steps) if unsaved else training)
    if unsaved:
        with suppress(KeyboardInterrupt):
            training.throw(KeyboardInterrupt)  # the only way to stop without saving a checkpoint
    seconds = time.monotonic() - start
    pace = [line["seconds_per_step"] for line in lines]
    cropped = getattr(short, "crop_steps", 0)
    phases = [phase for phase in (pace[:cropped], pace[cropped:]) if phase]
    typical = (
        sum(statistics.median(phase[len(phase) // 2 :]) * len(phase) for phase in phases) / steps
    )
    rest = {name: statistics.median(line[name] for line in lines[steps // 2 :]) for name in METRICS}
    rest["clips_per_second"] = round(short.batch_size / typical, 1)
    set_up = max(0.0, seconds - sum(pace))
    return {"seconds_per_step": round(typical, 5), "set_up": round(set_up, 2), **rest}


def write_json(file: Path, tree: Any) -> None:
    """Write JSON atomically."""
    with atomic_write(file) as partial:
        partial.write_text(json.dumps(tree, indent=2) + "\n", encoding="utf-8")


def load_config(
    parser: argparse.ArgumentParser, file: str, overrides: Sequence[str]
) -> TrainConfig:
    """Load a training config, exiting if it is invalid or would overwrite an existing run."""
    try:
        config: TrainConfig = resolve_models(load(AnyTrainConfig, Path(file), overrides))
    except ConfigError as error:
        parser.error(str(error))
    if not any(override.startswith("log_dir=") for override in overrides):
        parser.error(f"{file}: Pass log_dir=FOLDER with a new folder for this run.")
    if (config.log_dir / "checkpoints").exists() or (config.log_dir / "final").exists():
        parser.error(f"log_dir: {config.log_dir} already contains a run. Choose a new folder.")
    return config


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=60, help="Steps per config. Default: 60.")
    parser.add_argument(
        "--unsaved",
        action="store_true",
        help="Do not save weights for later configs to use.",
    )
    parser.add_argument("--out", type=Path, help="JSON file to write the results to.")
    parser.add_argument("jobs", nargs=argparse.REMAINDER, metavar="-- FILE [KEY=VALUE] ...")
    args = parser.parse_args()
    jobs: list[list[str]] = [[]] if args.jobs[:1] != ["--"] else []
    for word in args.jobs:
        jobs.append([]) if word == "--" else jobs[-1].append(word)
    if not jobs or not all(jobs) or args.steps < 1:
        parser.error("Pass -- followed by a config file, and use a --steps value of at least 1.")
    silence_library_logs()
    device = torch.cuda.get_device_name() if torch.cuda.is_available() else "CPU"
    results: dict[str, Any] = {"device": device, "torch": torch.__version__}
    results["jobs"] = []
    configs = [load_config(parser, file, overrides) for file, *overrides in jobs]
    for (file, *overrides), config in zip(jobs, configs, strict=True):
        job = {"config": file, "overrides": overrides, "batch_size": config.batch_size}
        results["jobs"].append(job | measure(config, args.steps, args.unsaved))
        print(json.dumps(results["jobs"][-1]), flush=True)
        if args.out is not None:
            args.out.parent.mkdir(parents=True, exist_ok=True)
            write_json(args.out, results)


if __name__ == "__main__":
    main()
