"""Run the ablation of the DEMO paper (arXiv 2410.24219) on real footage.

    python benchmarks/footage_ablation.py DATA
    python benchmarks/footage_ablation.py DATA --validate

DATA has the layout that `score_footage.py` describes. One base model is trained as in
`demo-t2v train --from-scratch`. For each seed, every variant then continues from that base for the
same number of steps, on the same clips and noise. All variants except `base, trained longer` freeze
the base and train only the motion branch. Both encoders get the same caption, as in the paper.

A single frame reveals many actions, so the training set also has four versions of each video that
differ only in time: slow or fast, and forward or reversed. The columns of the table are:

- action, held-out action: videos that show the prompted action, for trained and held-out prompts.
- direction, speed: videos of the four versions with the prompted direction and speed.
- flow: mean optical flow relative to real clips.
- held-out loss: diffusion loss on the held-out videos, with fixed noise and timesteps.
- grad norm: median gradient norm before clipping, which reveals a loss that dominates training.

The judges are validated on real clips first. Run the same command again to resume. To use several
cores or GPUs, start the command once for each, with `OMP_NUM_THREADS=1` or `CUDA_VISIBLE_DEVICES`.
"""

from __future__ import annotations

import argparse
import csv
import json
import shutil
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

import torch
from diffusers import DDPMScheduler
from filelock import FileLock
from footage_judge import (
    NUM_FRAMES,
    STRIDE,
    RealVideo,
    TemplateJudge,
    TimedClip,
    TimingJudge,
    generate_clips,
    mean_speed,
    percent_equal,
    read_split,
    resample,
)
from torch.nn import functional as F

from demo_t2v.cli.terminal import handle_cli_errors
from demo_t2v.config import ConfigError, load, read_json
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.data.video import write_video
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.evaluation.ablation import format_ablation, log_training, run_ablation
from demo_t2v.model_zoo.resolve import load_pipeline
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from demo_t2v.training.recipe.runner import train_stage

LONGER: Final = "base, trained longer"
LOSSES: Final = ("text_motion_weight", "video_motion_weight", "regularization_weight")
LOSS_WEIGHT: Final = 0.1
VARIANTS: Final[Mapping[str, Sequence[str]]] = {
    LONGER: (),
    "motion branch": (),
    "motion branch, text-motion loss": LOSSES[:1],
    "motion branch, video-motion loss": LOSSES[1:2],
    "motion branch, regularization loss": LOSSES[2:],
    "motion branch, all losses": LOSSES,
}
"""The losses that each variant enables."""
PRETRAINING: Final = {"text": 1, "stills": 3, "base": 3}
"""Steps of the stages that all variants share, as multiples of --steps."""
FORMATS: Final = dict.fromkeys(("action", "held-out action", "direction", "speed"), "%")
FORMATS.update({"flow": ".2f", "held-out loss": ".4f", "grad norm": ".2f"})
MIN_JUDGE_ACCURACY: Final = 90
FPS: Final = 24
"""Frame rate at which all training videos are stored."""


class Benchmark:
    """The real clips and the judges that are fitted to them."""

    def __init__(self, data: Path) -> None:
        self.train, self.held_out = read_split(data / "train"), read_split(data / "held-out")
        self.timed_train = [clip for video in self.train for clip in resample(video)]
        self.timed_held_out = [clip for video in self.held_out for clip in resample(video)]
        self.templates = TemplateJudge(self.train + self.held_out)
        self.timing = TimingJudge(self.timed_train)

    def validate(self) -> dict[str, float]:
        """Return the accuracy of each judge on the held-out real clips."""
        real = [(clip, video.motion) for video in self.held_out for clip in video.windows()]
        found = [self.templates.action(clip) for clip, _ in real]
        action = percent_equal(found, [motion for _, motion in real])
        timed = self.timed_held_out
        return {"action": action, **self.timing.score([clip.frames for clip in timed], timed)}

    def write_training_set(self, folder: Path) -> None:
        """Write the training videos and their resampled versions as one dataset."""
        # Repeat the frames of the resampled clips, so that all videos are sampled at `STRIDE`.
        span = (NUM_FRAMES - 1) * STRIDE + 1
        videos = [(video.caption, video.frames) for video in self.train]
        for clip in self.timed_train:
            videos.append((clip.caption, clip.frames.repeat_interleave(STRIDE, dim=0)[:span]))
        with (
            atomic_write(folder, new_folder=True) as new,
            (new / "metadata.csv").open("w", encoding="utf-8", newline="") as stream,
        ):
            table = csv.writer(stream)
            table.writerow(["file_name", "caption"])
            for number, (caption, frames) in enumerate(videos):
                write_video(frames.numpy(), new / f"{number:05}.mp4", FPS, "mp4")
                table.writerow([f"{number:05}.mp4", caption])

    def measure(self, pipeline: DemoPipeline, limit: int | None) -> dict[str, float]:
        """Generate and judge at most `limit` videos per prompt set."""
        metrics, clips, real = {}, [], []
        for name, split in (("action", self.train[::2]), ("held-out action", self.held_out)):
            videos = split[:limit]
            generated = generate_clips(pipeline, [video.caption for video in videos])
            found = [*map(self.templates.action, generated)]
            metrics[name] = percent_equal(found, [video.motion for video in videos])
            clips += generated
            real += [clip for video in videos for clip in video.windows(hop=24)]
        timed: Sequence[TimedClip] = self.timed_held_out[:limit]
        metrics |= self.timing.score(generate_clips(pipeline, [c.caption for c in timed]), timed)
        metrics["flow"] = mean_speed(clips) / mean_speed(real)
        return metrics | {"held-out loss": compute_loss(pipeline, self.held_out[:limit])}


@torch.no_grad()
def compute_loss(pipeline: DemoPipeline, videos: Sequence[RealVideo]) -> float:
    """Return the diffusion loss of each video's middle clip at four fixed timesteps."""
    process = NoiseProcess(DDPMScheduler.from_config(pipeline.scheduler.config))
    timesteps = torch.tensor([125, 375, 625, 875], device=pipeline.device)
    generator, losses = torch.Generator().manual_seed(0), []
    for video in videos:
        windows = video.windows()
        clip = windows[len(windows) // 2].to(pipeline.device)
        latents = encode_clips(pipeline.vae, clip[None]).repeat(len(timesteps), 1, 1, 1, 1)
        noise = torch.randn(latents.shape, generator=generator).to(latents)
        text, _ = pipeline.encode_prompt([video.caption] * len(timesteps))
        noisy = process.add_noise(latents, noise, timesteps)
        target = process.get_target(latents, noise, timesteps)
        prediction = pipeline.unet(noisy, timesteps, text.content, text.motion).sample
        losses.append(F.mse_loss(prediction, target).item())
    return fmean(losses)


def train(recipe: Recipe, stage: str, steps: int, keys: Mapping[str, Any]) -> Path:
    """Train a stage of the recipe with some keys replaced, unless it is already finished."""
    (found,) = [item for item in recipe.config.stages if item.name == stage]
    shared = {"preview_prompts": ()} if stage in ("base", "demo") else {}
    config = recipe.load_stage(found).scale_to_steps(steps)
    config = load(AnyTrainConfig, config, (), {**shared, "tensorboard": None, **keys})
    if not (config.log_dir / "final").exists():
        log_training(str(config.log_dir), train_stage(config))
    return config.log_dir


def train_base(args: argparse.Namespace, resolution: int) -> Recipe:
    """Train the base model that all variants start from, and return its recipe."""
    overrides = [f"resolution={resolution}", f"num_frames={NUM_FRAMES}"]
    overrides += [f"train_dataset.sample_fps={FPS / STRIDE}", *args.overrides]
    # The large budget only keeps decoding from being cut short. Step counts are set below.
    recipe = prepare_from_scratch(args.out / "data", args.out / "pretraining", 25, overrides)
    for stage, factor in PRETRAINING.items():
        train(recipe, stage, factor * args.steps, {})
    return recipe


def run_variant(
    benchmark: Benchmark,
    recipe: Recipe,
    args: argparse.Namespace,
    variant: str,
    seed: int,
    folder: Path,
) -> dict[str, float]:
    """Train and measure one variant."""
    keys = {"log_dir": folder, "base": recipe.get_final_folder("base"), "seed": 10 + seed}
    keys |= {"p_zero": 0.1, "p_zero_motion": None, "p_zero_both": 0}
    if variant != LONGER:
        keys |= {loss: LOSS_WEIGHT * (loss in VARIANTS[variant]) for loss in LOSSES}
        keys["freeze_unet"] = True
    train(recipe, "base" if variant == LONGER else "demo", args.steps, keys)
    shutil.rmtree(folder / "checkpoints", ignore_errors=True)
    records = map(json.loads, (folder / "metrics.jsonl").read_text(encoding="utf-8").splitlines())
    norm = median(record["grad_norm"] for record in records if "grad_norm" in record)
    pipeline = load_pipeline(str(folder / "final"), "auto", "float32")
    return benchmark.measure(pipeline, args.videos) | {"grad norm": norm}


def check_settings(args: argparse.Namespace) -> None:
    """Record the settings of a new ablation, or raise ConfigError if they have changed."""
    file = args.out / "settings.json"
    settings = {"steps": args.steps, "videos": args.videos, "overrides": args.overrides}
    settings["data"] = str(args.data.resolve())
    if not file.exists():
        file.write_text(json.dumps(settings), encoding="utf-8")
    elif read_json(file) != settings:
        raise ConfigError(f"{args.out} was started with the settings in {file}. Use another --out.")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("overrides", nargs="*", metavar="[STAGE.]KEY=VALUE")
    parser.add_argument("--out", type=Path, default=Path("runs/ablation"))
    parser.add_argument("--steps", type=int, default=800, help="Steps per variant. Default: 800.")
    parser.add_argument("--seeds", type=int, default=3, help="Default: 3.")
    parser.add_argument("--videos", type=int, help="Maximum number of videos per prompt set.")
    parser.add_argument("--validate", action="store_true", help="Only validate the judges.")
    args = parser.parse_intermixed_args()
    silence_library_logs()
    with handle_cli_errors():
        benchmark = Benchmark(args.data)
        for name, accuracy in benchmark.validate().items():
            print(f"The {name} judge is correct for {accuracy:.0f}% of the held-out real clips.")
            if accuracy < MIN_JUDGE_ACCURACY:
                print(f"Do not rely on the {name} column for this footage.", file=sys.stderr)
        if args.validate:
            return
        args.out.mkdir(parents=True, exist_ok=True)
        with FileLock(args.out / ".pretraining.lock"):
            check_settings(args)
            if not (args.out / "data").exists():
                benchmark.write_training_set(args.out / "data")
            recipe = train_base(args, benchmark.train[0].frames.shape[1])
        run = partial(run_variant, benchmark, recipe, args)
        results = run_ablation(VARIANTS, args.seeds, args.out, run)
        print(format_ablation("variant", results, FORMATS))


if __name__ == "__main__":
    main()
