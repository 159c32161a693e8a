"""Run the ablation of the DEMO paper (arXiv 2410.24219) on real footage.

    python benchmarks/footage_ablation.py DATA
    python benchmarks/footage_ablation.py DATA --validate

DATA has the layout that `score_footage.py` describes. The training set pans a window over its clips
in four directions, and holds out one direction for each outfit. One base model is trained as in
`demo-t2v train --from-scratch`. For each seed, every variant then continues from that base with the
whole UNet trainable. With the override `demo.freeze_unet=true`, the variants with a motion branch
train only that branch. Both encoders get the same caption, as in the paper.
`footage_variants.py` lists the variants. The measures are:

- direction: videos that pan in the prompted direction. Chance is 25%.
- speed: signed displacement along that direction, relative to the training clips.
- held-out direction, held-out speed: the same for held-out combinations of outfit and direction.
- held-out loss: diffusion loss on the held-out clips, with fixed noise and timesteps.

The scores are saved in `scores.json`, and each run's folder has a contact sheet of held-out videos.

The judge is validated on the clips first. Run the same command again to resume. To use several
cores or GPUs, start the command once for each, with `OMP_NUM_THREADS=1` or `CUDA_VISIBLE_DEVICES`.
"""

from __future__ import annotations

import argparse
import csv
import hashlib
import json
import shutil
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

from einops import rearrange
from filelock import FileLock
from footage_judge import NUM_FRAMES, generate_clips, read_split
from footage_pans import make_pans, score_pans
from footage_raft import hash_raft_weights, use_cached_raft
from footage_variants import (
    ALL_LOSSES,
    DEFAULT_VARIANTS,
    LOSSES,
    OPTIONAL_VARIANTS,
    RECIPE_RAFT,
    SAME_STEPS,
    SAME_TIME,
    VARIANTS,
    format_comparisons,
)
from PIL import Image
from support.ablation import Metrics, format_ablation, log_training, run_ablation
from support.held_out_loss import compute_held_out_loss

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.config import load, read_json
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import silence_library_logs, warn_once
from demo_t2v.data.video import write_video
from demo_t2v.losses.objective import Objective
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training import trainer
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.metrics import read_records
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from demo_t2v.training.run import train_stage
from demo_t2v.training.tasks.denoiser import DenoiserTask
from demo_t2v.weights.resolve import load_pipeline

PRETRAINING: Final = {"text": 0.3, "stills": 0.85, "base": 0.45}
"""Steps of the stages that all variants share, as multiples of --steps."""
FORMATS: Final = {"direction": "%", "speed": ".2f", "held-out direction": "%"}
FORMATS.update({"held-out speed": ".2f", "held-out loss": ".4f"})
FIRST_SEED: Final = 10
TIMED_STEPS: Final = 15
FPS: Final = 8


class VideoMotionTask(DenoiserTask):
    """Adds the video-motion loss to a model without a motion branch, which the trainer does not."""

    def __init__(self, config: DenoiserTrainConfig) -> None:
        super().__init__(config)
        self.objective = Objective(
            self.noise_scheduler,
            video_motion_weight=config.video_motion_weight,
            video_motion_space=config.video_motion_space,
            min_snr_gamma=config.min_snr_gamma,
        )


class Benchmark:
    """The panned clips, and one prompt for each combination of outfit and direction."""

    def __init__(self, data: Path) -> None:
        self.pans = make_pans(read_split(data / "train"))
        prompts = {pan.caption: pan for pan in self.pans}.values()
        self.trained = [pan for pan in prompts if not pan.is_held_out]
        self.held_out = [pan for pan in prompts if pan.is_held_out]

    def validate(self) -> tuple[float, float]:
        """Return the judge's direction accuracy and speed for the clips themselves."""
        return score_pans([pan.frames for pan in self.pans], self.pans)

    def hash_clips(self) -> str:
        """Return a hash of the captions and the frames."""
        digest = hashlib.sha256()
        for pan in self.pans:
            digest.update(pan.caption.encode())
            digest.update(pan.frames.numpy().tobytes())
        return digest.hexdigest()

    def write_training_set(self, folder: Path) -> None:
        """Write the clips that are not held out."""
        with (
            atomic_write(folder, new_folder=True) as new,
            (new / "metadata.csv").open("w", encoding="utf-8", newline="") as stream,
        ):
            table = csv.writer(stream)
            table.writerow(["file_name", "caption"])
            for number, pan in enumerate(pan for pan in self.pans if not pan.is_held_out):
                write_video(pan.frames.numpy(), new / f"{number:05}.mp4", FPS, "mp4")
                table.writerow([f"{number:05}.mp4", pan.caption])

    def measure(self, pipeline: DemoPipeline, limit: int | None, sheet: Path) -> dict[str, float]:
        """Generate and judge at most `limit` videos per prompt set, and save a contact sheet."""
        clips = [(pan.frames, pan.caption) for pan in self.held_out[:limit]]
        metrics = {"held-out loss": compute_held_out_loss(pipeline, clips)}
        # There are three trained directions per outfit, so both sets have the same size.
        for prefix, pans in (
            ("", self.trained[:limit]),
            ("held-out ", (3 * self.held_out)[:limit]),
        ):
            clips = generate_clips(pipeline, [pan.caption for pan in pans])
            metrics[f"{prefix}direction"], metrics[f"{prefix}speed"] = score_pans(clips, pans)
        image = rearrange(clips[: len(self.held_out)], "b f h w c -> (b h) (f w) c")
        Image.fromarray(image.numpy()).save(sheet)
        return metrics


def configure(recipe: Recipe, stage: str, steps: int, keys: Mapping[str, Any]) -> AnyTrainConfig:
    """Return the config of a stage of the recipe, with some keys replaced."""
    (found,) = [item for item in recipe.config.stages if item.name == stage]
    shared = {"preview_prompts": ()} if stage in ("base", "demo") else {}
    config = recipe.load_stage(found).scale_to_steps(steps)
    return load(AnyTrainConfig, config, (), {**shared, "tensorboard": None, **keys})


def configure_variant(
    recipe: Recipe, variant: str, steps: int, keys: Mapping[str, Any]
) -> AnyTrainConfig:
    """Return the config of a variant. All variants drop the same prompts for CFG."""
    shared = {"base": recipe.get_final_folder("base")}
    shared |= {"p_zero": 0.1, "p_zero_motion": None, "p_zero_both": 0}
    stage = "demo" if VARIANTS[variant].has_motion_branch else "base"
    return configure(
        recipe, stage, steps, {**shared, **VARIANTS[variant].get_config_keys(), **keys}
    )


def train(config: AnyTrainConfig, records: Iterator[Metrics]) -> None:
    """Train or resume a run, unless it is already finished."""
    if not (config.log_dir / "final").exists():
        log_training(str(config.log_dir), records)


def train_variant(variant: str, requested: AnyTrainConfig) -> Iterator[Metrics]:
    """Train a variant, and yield its log records."""
    if variant == RECIPE_RAFT:
        with use_cached_raft():
            yield from train_stage(requested)
    elif VARIANTS[variant].has_motion_branch or not VARIANTS[variant].weights:
        yield from train_stage(requested)
    else:
        config = prepare_config(requested, "auto")
        yield from trainer.train(VideoMotionTask(config), config, requested=requested)


def check_loss_terms(variant: str, folder: Path) -> None:
    """Raise RuntimeError unless the run has logged exactly the losses of its variant."""
    expected = {"diffusion", *VARIANTS[variant].weights}
    for record in read_records(folder / "metrics.jsonl") or [{}]:
        logged = record.keys() & {"diffusion", *LOSSES}
        if logged != expected:
            raise RuntimeError(f"{folder} logged {sorted(logged)}, expected {sorted(expected)}.")


def count_pretraining_steps(steps: int, base_steps: int | None = None) -> dict[str, int]:
    """Return the length of each shared stage, given --steps and --base-steps."""
    counts = {stage: max(1, round(factor * steps)) for stage, factor in PRETRAINING.items()}
    return counts if base_steps is None else {**counts, "base": base_steps}


def train_base(args: argparse.Namespace, resolution: int) -> Recipe:
    """Train the base model that all variants start from, and return its recipe."""
    overrides = [f"resolution={resolution}", f"num_frames={NUM_FRAMES}"]
    overrides += [f"train_dataset.sample_fps={FPS}", *args.overrides]
    # The large budget only keeps decoding from being cut short. Step counts are set below.
    recipe = prepare_from_scratch(args.out / "data", args.out / "pretraining", 25, overrides)
    for stage, steps in count_pretraining_steps(args.steps, args.base_steps).items():
        config = configure(recipe, stage, steps, {})
        train(config, train_stage(config))
    return recipe


def measure_base(benchmark: Benchmark, recipe: Recipe, args: argparse.Namespace) -> Metrics:
    """Return the scores of the base model, before any variant has continued its training."""
    file = args.out / "base_scores.json"
    if not file.exists():
        pipeline = load_pipeline(str(recipe.get_final_folder("base")), "auto", "float32")
        write_json(file, benchmark.measure(pipeline, args.videos, args.out / "base_sheet.png"))
    return dict(read_json(file))


def measure_cost_ratio(recipe: Recipe, args: argparse.Namespace) -> float:
    """Return the time of a step with the motion branch and all losses, relative to the base."""
    file, folder = args.out / "cost.json", args.out / "timing"
    if not file.exists():
        # CPU time does not depend on how busy the machine is.
        clock, seconds = time.process_time if is_cpu_training() else time.perf_counter, []
        for variant in (ALL_LOSSES, SAME_STEPS):
            shutil.rmtree(folder, ignore_errors=True)
            keys = {"log_dir": folder, "log_interval": 1}
            config = configure_variant(recipe, variant, min(TIMED_STEPS, args.steps + 1), keys)
            times = [clock() for _ in train_stage(config)]
            seconds.append(median(end - start for start, end in pairwise(times)))
        write_json(file, seconds[0] / seconds[1])
    return float(read_json(file))


def run_variant(
    benchmark: Benchmark,
    recipe: Recipe,
    args: argparse.Namespace,
    variant: str,
    seed: int,
    folder: Path,
) -> dict[str, float]:
    """Train and measure one variant."""
    factor = measure_cost_ratio(recipe, args) if variant == SAME_TIME else 1
    keys = {"log_dir": folder, "seed": args.first_seed + seed}
    if variant == RECIPE_RAFT:
        keys["raft_weights"] = args.raft_weights
    config = configure_variant(recipe, variant, max(1, round(factor * args.steps)), keys)
    train(config, train_variant(variant, config))
    check_loss_terms(variant, folder)
    shutil.rmtree(folder / "checkpoints", ignore_errors=True)
    pipeline = load_pipeline(str(folder / "final"), "auto", "float32")
    return benchmark.measure(pipeline, args.videos, folder / "sheet.png")


def write_json(file: Path, content: object) -> None:
    """Write a JSON file atomically, so that an interruption cannot corrupt it."""
    with atomic_write(file) as new:
        new.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


def check_options(args: argparse.Namespace) -> None:
    """Raise ConfigError for an invalid option, before the output folder records it."""
    for name in args.variants:
        if name not in VARIANTS:
            choices = ", ".join(f'"{choice}"' for choice in VARIANTS)
            raise ConfigError(f'Unknown variant "{name}" in --variants. Choose from {choices}.')
    if args.first_seed < 0:
        raise ConfigError(f"--first-seed must be at least 0, but is {args.first_seed}.")
    if args.base_steps is not None and args.base_steps < 1:
        raise ConfigError(f"--base-steps must be at least 1, but is {args.base_steps}.")


def check_raft_weights(args: argparse.Namespace) -> str | None:
    """Return the hash of --raft-weights, or None if unused. Raise ConfigError if unusable."""
    if RECIPE_RAFT not in args.variants:
        if args.raft_weights is not None:
            warn_once(f'--raft-weights is ignored, because --variants omits "{RECIPE_RAFT}".')
        return None
    if args.raft_weights is None:
        raise ConfigError(
            f'The variant "{RECIPE_RAFT}" needs --raft-weights FILE, a state dict of '
            "torchvision's RAFT. `demo-t2v download raft` downloads one."
        )
    return hash_raft_weights(args.raft_weights)


def record_raft_hash(args: argparse.Namespace, raft_hash: str) -> None:
    """Add the hash of RAFT's weights to the settings, or raise ConfigError if it has changed."""
    file = args.out / "settings.json"
    settings = read_json(file)
    if "raft-weights" not in settings:
        write_json(file, settings | {"raft-weights": raft_hash})
    elif settings["raft-weights"] != raft_hash:
        raise ConfigError(
            f"{args.out} was started with other RAFT weights than {args.raft_weights}. "
            "Pass the original --raft-weights to resume, or use another --out."
        )


def check_settings(args: argparse.Namespace, benchmark: Benchmark) -> None:
    """Record the settings of a new ablation, or raise ConfigError if they have changed."""
    file = args.out / "settings.json"
    settings = {
        "steps": args.steps,
        "videos": args.videos,
        "overrides": args.overrides,
        "data": benchmark.hash_clips(),
        "variants": {name: asdict(variant) for name, variant in VARIANTS.items()},
    }
    base_steps = count_pretraining_steps(args.steps, args.base_steps)["base"]
    options = {"first-seed": args.first_seed, "base-steps": base_steps}
    if not file.exists():
        if (args.out / "data").exists() or any(args.out.glob("*/figures.json")):
            raise ConfigError(f"{args.out} has runs with unknown settings. Use another --out.")
        write_json(file, settings | options)
    stored = read_json(file)
    if not isinstance(stored, dict):
        raise ConfigError(f"{file} does not hold the settings of an ablation. Use another --out.")
    if isinstance(stored.get("variants"), dict):  # folders from 0.18 and earlier lack these two
        for name in OPTIONAL_VARIANTS:
            stored["variants"].setdefault(name, asdict(VARIANTS[name]))
    if changed := [key for key, value in settings.items() if stored.get(key) != value]:
        raise ConfigError(
            f"{args.out} was started with other {' and '.join(changed)}; see {file}. "
            "Use another --out."
        )
    # Folders from 0.17 and earlier do not record these options.
    defaults = {"first-seed": FIRST_SEED, "base-steps": count_pretraining_steps(args.steps)["base"]}
    for name, value in options.items():
        original = stored.get(name, defaults[name])
        if original != value:
            raise ConfigError(
                f"{args.out} was started with --{name} {original}, not {value}. "
                f"Pass --{name} {original} to resume, or use another --out."
            )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("overrides", nargs="*", metavar="[STAGE.]KEY=VALUE")
    parser.add_argument("--out", type=Path, default=Path("runs/ablation"))
    parser.add_argument("--steps", type=int, default=350, help="Steps per variant. Default: 350.")
    parser.add_argument("--seeds", type=int, default=5, help="Default: 5.")
    parser.add_argument(
        "--first-seed",
        type=int,
        default=FIRST_SEED,
        help="Training seed of each variant's first run. Default: %(default)s.",
    )
    parser.add_argument(
        "--base-steps",
        type=int,
        help="Steps of the shared `base` stage. Default: 45%% of --steps.\n"
        "With this option, the base model is also scored, in `base_scores.json`.",
    )
    parser.add_argument(
        "--variants",
        nargs="+",
        default=DEFAULT_VARIANTS,
        metavar="NAME",
        help="\n".join(
            [
                "Variants to run and to list in `scores.json`. Default: all of",
                *(f'"{name}"' for name in DEFAULT_VARIANTS),
                "These variants run only if they are named:",
                *(f'"{name}"' for name in OPTIONAL_VARIANTS),
            ]
        ),
    )
    parser.add_argument(
        "--raft-weights",
        type=Path,
        metavar="FILE",
        help=f'State dict of torchvision\'s RAFT. Required by "{RECIPE_RAFT}".',
    )
    parser.add_argument("--videos", type=int, help="Maximum number of videos per prompt set.")
    parser.add_argument("--validate", action="store_true", help="Only validate the judge.")
    args = parser.parse_intermixed_args()
    silence_library_logs()
    with handle_cli_errors():
        check_options(args)
        benchmark = Benchmark(args.data)
        accuracy, speed = benchmark.validate()
        print(f"Judge on the real clips: direction {accuracy:.0f}%, speed {speed:.2f}.")
        if args.validate:
            return
        raft_hash = check_raft_weights(args)
        args.out.mkdir(parents=True, exist_ok=True)
        with FileLock(args.out / ".pretraining.lock"):
            check_settings(args, benchmark)
            if raft_hash is not None:
                record_raft_hash(args, raft_hash)
            if not (args.out / "data").exists():
                benchmark.write_training_set(args.out / "data")
            recipe = train_base(args, benchmark.pans[0].frames.shape[1])
            if args.base_steps is not None:
                base = {"base": [measure_base(benchmark, recipe, args)]}
                print(format_ablation("model", base, FORMATS), end="\n\n")
            if SAME_TIME in args.variants:
                ratio = measure_cost_ratio(recipe, args)
                print(f"A step with the motion branch costs {ratio:.2f}x.")
        run = partial(run_variant, benchmark, recipe, args)
        results = run_ablation(args.variants, args.seeds, args.out, run)
        write_json(args.out / "scores.json", results)
        print(format_ablation("variant", results, FORMATS), end="\n\n")
        print(format_comparisons(results))


if __name__ == "__main__":
    main()
