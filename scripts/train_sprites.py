"""Train a built-in model: run every stage in order, then evaluate it and write a model card.

    python scripts/train_sprites.py
    python scripts/train_sprites.py --world toys
    python scripts/train_sprites.py --world tiny
    python scripts/train_sprites.py --device cuda
    python scripts/train_sprites.py --device cuda --minutes 8
    python scripts/train_sprites.py --out runs/try num_steps=3 stills.batch_size=4

`sprites` and `toys` are trained from scratch, and `tiny` is fine-tuned from the built-in `toys`.
Run the same command again to resume. With --minutes, the speed of each stage is measured and the
step counts are scaled to fit. KEY=VALUE overrides a key in every stage, and STAGE.KEY=VALUE in one
stage. The model is saved to `final` under --out. For `sprites`, the 4-step distilled model is saved
to `final-fast`.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
import yaml
from diffusers import AutoencoderKL

from demo_t2v.config import ConfigError, load
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.evaluation.synthetic.prompts import HELD_OUT, TRAINED
from demo_t2v.model_zoo.resolve import load_pipeline
from demo_t2v.synthetic import DatasetName
from demo_t2v.training.config import AnyTrainConfig, TrainConfig, find_models
from demo_t2v.training.data.feature_cache import prepare
from demo_t2v.training.distributed.base import TrainingStopped
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train as train_stage
from train_pace import measure, write_json

CONFIGS: Final = Path(__file__).parent.parent / "configs"
SECONDS_PER_CHECKPOINT: Final = 300
"""Target training time between checkpoints when --minutes is used."""


@dataclass(frozen=True)
class Stage:
    """One stage of a recipe, configured by `configs/<world>/<name>.yaml`."""

    name: str
    description: str
    minutes: float
    """Approximate duration on a CPU, used to estimate the remaining time."""
    gpu_percent: float
    """Percentage of the total time on a GPU. Kernel launches dominate the step time of small models
    there, so small stages get a larger fraction than on a CPU."""
    one_process: bool = False
    """True if the stage must run in one process, because its contrastive loss needs the full
    batch."""
    world: str = "sprites"
    """Name of the recipe that the stage belongs to."""

    @property
    def config(self) -> Path:
        """Path to the stage's config file."""
        return CONFIGS / self.world / f"{self.name}.yaml"


SPRITES: Final = (
    Stage("autoencoder", "VAE for 64x64 frames", 12, 10),
    Stage("clip", "CLIP on captions and still frames", 6, 5, one_process=True),
    Stage("motion-encoder", "motion encoder pretraining", 9, 9),
    Stage("stills", "image denoiser", 80, 15),
    Stage("base", "video model without motion conditioning", 50, 9),
    Stage("demo", "DEMO", 330, 30),
    Stage("decoder", "VAE decoder for 128x128 frames", 45, 9),
    Stage("encoder", "VAE encoder for 128x128 frames", 15, 3),
    Stage("fast", "4-step distillation", 120, 10),
)
TOYS: Final = tuple(
    replace(stage, world="toys")
    for stage in (
        Stage("decoder", "VAE decoder", 75, 14),
        Stage("encoder", "VAE encoder", 35, 6),
        Stage("text", "text encoder pretraining", 20, 16),
        Stage("stills", "image denoiser", 110, 18),
        Stage("paths", "DEMO on every fourth frame", 25, 14),
        Stage("demo", "DEMO", 220, 20),
        Stage("finish", "VAE decoder fine-tuning", 20, 12),
    )
)
TINY: Final = (Stage("demo", "DEMO on decomposed prompts", 120, 100, world="tiny"),)
RECIPES: Final[Mapping[str, Sequence[Stage]]] = {"sprites": SPRITES, "toys": TOYS, "tiny": TINY}
DATASETS: Final[Mapping[str, DatasetName]] = {"sprites": "sprites", "toys": "toys", "tiny": "toys"}
"""The synthetic dataset that each recipe is trained and evaluated on."""

GPU: Final = (
    *("mixed_precision=bf16", "threads=4"),
    # Kernel launches dominate the step time up to about these batch sizes. Learning rates scale at
    # most with the square root of the batch size, as long as AdamW and Muon remain stable.
    *("autoencoder.batch_size=128", "autoencoder.lr=7.0e-3"),
    *("clip.batch_size=256", "motion-encoder.batch_size=256", "text.batch_size=256"),
    *("stills.batch_size=512", "stills.encode_in_step=true", "stills.encode_text=false"),
    # encode_in_step cannot be combined with a feature cache.
    *("stills.latents=null", "paths.latents=null", "demo.latents=null", "fast.latents=null"),
    *("paths.batch_size=256", "paths.encode_in_step=true", "paths.encode_text=false"),
    "demo.encode_text=false",
    *("base.batch_size=128", "base.lr=2.0e-3", "base.encode_in_step=true"),
    *("demo.batch_size=128", "demo.lr=2.0e-3", "demo.motion_lr=2.0e-3", "demo.encode_in_step=true"),
    # The text-motion loss needs optical flow, which would stall on-the-fly rendering.
    *("demo.text_motion_weight=0", "demo.video_motion_weight=0.1"),
    # --minutes scales the warmup down, and these learning rates need a few dozen warmup steps.
    *("base.warmup_steps=150", "demo.warmup_steps=500"),
    *("decoder.batch_size=128", "decoder.lr=7.0e-3", "encoder.batch_size=128", "encoder.lr=5.0e-3"),
    *("finish.batch_size=8", "finish.lr=2.0e-3"),
    *("fast.batch_size=64", "fast.lr=2.0e-3", "fast.encode_in_step=true"),
)
"""GPU overrides for the recipes that train from scratch."""
TINY_GPU: Final = ("threads=4", "num_workers=0", "gradient_accumulation=1")
"""GPU overrides for `tiny`. The losses and batch size stay as configured. Its text-motion loss
computes optical flow on the GPU, which data loader workers cannot do."""
DATA: Final[Mapping[str, str]] = {
    "sprites": """\
The synthetic `sprites` dataset of DEMO-T2V, rendered during training: 32 objects with 18 motions at
3 speeds on 5 backgrounds. One fifth of the object-motion pairs is held out.
`scripts/train_sprites.py` trains all stages from scratch. Steps per stage: {stages}.""",
    "toys": """\
The synthetic `toys` dataset of DEMO-T2V, rendered during training: 24 animated characters in 12
scenes, by day and at night. `scripts/train_sprites.py --world toys` trains all stages from scratch.
Steps per stage: {stages}.""",
    "tiny": """\
The synthetic `toys` dataset of DEMO-T2V, rendered during training: 24 animated characters in 12
scenes, by day and at night. Only the motion prompt describes the true action.
`scripts/train_sprites.py --world tiny` fine-tunes the built-in model `toys`. Steps per stage:
{stages}.""",
}


def overrides_for(device: str, stages: Sequence[Stage]) -> list[str]:
    """Return the config overrides for a GPU or for this CPU.

    CPUs with bf16 matrix instructions train in bf16, except for the text encoders, because the
    backward pass of PyTorch's attention is slow in bf16. Otherwise each stage
    keeps the precision from its config.
    """
    names = [stage.name for stage in stages]
    if device == "cuda" and stages[0].world == "tiny":
        return [*TINY_GPU]
    if device == "cuda":
        return [
            item
            for item in GPU
            if "." not in (key := item.partition("=")[0]) or key.partition(".")[0] in names
        ]
    if not torch.cpu.get_capabilities().get("amx_bf16"):
        return []
    text_stages = ("clip", "motion-encoder", "text")
    return [f"{name}.mixed_precision=bf16" for name in names if name not in text_stages]


def overrides_of(stage: Stage, out: Path, given: Sequence[str]) -> list[str]:
    """Return a stage's overrides: its paths under `out`, then the applicable ones in `given`."""
    keys: Mapping[str, Any] = yaml.safe_load(stage.config.read_text(encoding="utf-8"))
    runs = f"runs/{stage.world}/"  # path prefix in the configs that `--out` replaces
    overrides = [f"tensorboard={out / 'tensorboard'}"]
    overrides += [
        f"{key}={out / value.removeprefix(runs)}"
        for key, value in keys.items()
        if isinstance(value, str) and value.startswith(runs)
    ]
    names = {item.name for item in RECIPES[stage.world]}
    for override in given:
        name, _, rest = override.partition(".")
        if name not in names:
            overrides.append(override)
        elif name == stage.name:
            overrides.append(rest)
    return overrides


def command(stage: Stage, processes: int, overrides: Sequence[str]) -> list[str]:
    """Build the command that trains one stage, using several processes if the stage allows it."""
    program = [sys.executable]
    if processes > 1 and not stage.one_process:
        program += ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={processes}"]
    return [*program, "-m", "demo_t2v", "train", "--json", f"--config={stage.config}", *overrides]


def lines_of(program: Sequence[str], device: str) -> Iterator[dict[str, float]]:
    """Run a training command and yield its log records. If it fails, exit with its exit code.

    Ctrl-C reaches the child through the terminal, and SIGTERM is forwarded. In both cases the child
    saves a checkpoint and stops.
    """
    environment = {"OMP_NUM_THREADS": "1"} | os.environ
    if device == "cpu":
        environment["CUDA_VISIBLE_DEVICES"] = ""
    with subprocess.Popen(program, env=environment, stdout=subprocess.PIPE, text=True) as training:
        signal.signal(signal.SIGTERM, lambda *_: training.terminate())
        signal.signal(signal.SIGINT, lambda *_: None)
        assert training.stdout is not None
        for line in training.stdout:
            yield json.loads(line)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if training.returncode:
        code = training.returncode
        raise SystemExit(code if code > 0 else 128 - code)


class Budget:
    """Divides a time limit among the stages, giving each a fraction of the remaining time.

    A stage's overrides are computed when it starts and saved to a file, so an interrupted stage
    resumes with the same step count. All stages run in this process, because starting a new one
    takes as long as several hundred steps.
    """

    def __init__(
        self,
        stages: Sequence[Stage],
        out: Path,
        device: str,
        minutes: float,
        overrides: Sequence[str],
    ) -> None:
        self._stages = stages
        self._out, self._device, self._overrides = out, device, overrides
        self._file = out / "plan.json"
        self.plans: dict[str, list[str]] = {}
        if self._file.exists():
            self.plans = json.loads(self._file.read_text(encoding="utf-8"))
        left = [stage for stage in stages if not (out / stage.name / "final").exists()]
        fraction = sum(map(self._weight, left)) / sum(map(self._weight, stages))
        self._end = time.monotonic() + 60 * minutes * fraction
        self._pace = self._measure() if left else {}
        self._slowdown = 1.0

    def _weight(self, stage: Stage) -> float:
        return stage.gpu_percent if self._device == "cuda" else stage.minutes

    def _measure(self) -> dict[str, dict[str, float]]:
        """Measure the speed of each stage with a short run, caching the results in a file."""
        file = self._out / "pace.json"
        pace: dict[str, dict[str, float]] = {}
        if file.exists():
            pace = json.loads(file.read_text(encoding="utf-8"))
        steps = 48 if self._device == "cuda" else 6  # more steps than the workers prefetch
        with tempfile.TemporaryDirectory() as folder:
            complete = pace.keys() == {stage.name for stage in self._stages}
            for stage in () if complete else self._stages:
                overrides = overrides_of(stage, Path(folder), self._overrides)
                config = find_models(load(AnyTrainConfig, stage.config, overrides))
                pace[stage.name] = measure(config, steps)
                log(f"Speed of {stage.name}: {json.dumps(pace[stage.name])}")
                write_json(file, pace)
        return pace

    def plan(self, number: int) -> list[str]:
        """Return the overrides that fit a stage's steps and schedule into its time slot."""
        stage = self._stages[number]
        if stage.name not in self.plans:
            left = self._end - time.monotonic()
            fraction = self._weight(stage) / sum(map(self._weight, self._stages[number:]))
            pace = self._pace[stage.name]
            seconds_per_step = pace["seconds_per_step"] * self._slowdown
            steps = max(1, int((fraction * left - pace["set_up"]) / seconds_per_step))
            overrides = overrides_of(stage, self._out, self._overrides)
            config: TrainConfig = load(AnyTrainConfig, stage.config, overrides)
            scaled = config.over(steps).model_dump()
            phases = ("num_steps", "warmup_steps", "decay_steps", "crop_steps")
            self.plans[stage.name] = [f"{key}={scaled[key]}" for key in phases if key in scaled]
            interval = min(config.log_interval, max(1, steps // 20))
            save_interval = max(1, int(SECONDS_PER_CHECKPOINT / seconds_per_step))
            self.plans[stage.name] += [
                f"log_interval={interval}",
                f"save_ckp_interval={min(steps, save_interval)}",
            ]
            write_json(self._file, self.plans)
        return self.plans[stage.name]

    def lines_of(self, stage: Stage, overrides: Sequence[str]) -> Iterator[dict[str, float]]:
        """Train a stage in this process and yield its log records. Exit if training is stopped.

        Later stages are planned using the most recent speed, in case other programs have slowed the
        machine down.
        """
        config: TrainConfig = find_models(load(AnyTrainConfig, stage.config, overrides))
        gc.collect()  # free the previous stage's memory
        try:
            prepare(config)
            for line in train_stage(make_task(config), config):
                measured = self._pace[stage.name]["seconds_per_step"]
                self._slowdown = max(1.0, line["seconds_per_step"] / measured)
                yield line
        except TrainingStopped as stopped:
            log(str(stopped))
            raise SystemExit(stopped.code) from None


def train(
    stages: Sequence[Stage],
    out: Path,
    device: str,
    processes: int,
    given: Sequence[str],
    budget: Budget | None,
) -> None:
    """Train the unfinished stages in order, logging progress and the estimated remaining time."""
    slowdown = 1.0  # relative to the recipe's nominal durations
    for number, stage in enumerate(stages):
        later = sum(other.minutes for other in stages[number + 1 :])
        head = f"stage {number + 1} of {len(stages)}, {stage.name} ({stage.description})"
        if (out / stage.name / "final").exists():
            log(f"{head}: finished")
            continue
        log(head)
        if stage.name == "fast":
            assemble(out, "demo", "final")  # save the model now in case distillation fails
        overrides = overrides_of(stage, out, given)
        overrides += budget.plan(number) if budget else []
        steps = steps_of(stage, overrides)
        program = command(stage, processes, overrides)
        lines = budget.lines_of(stage, overrides) if budget else lines_of(program, device)
        for line in lines:
            done, pace = int(line["step"]), line["seconds_per_step"]
            loss = line.get("loss", math.nan)  # absent if all steps were skipped
            left = (steps - done) * pace / 60
            if done < steps:
                slowdown = left / (stage.minutes * (1 - done / steps))
            log(
                f"  step {done} of {steps}, loss {loss:.4g}, {pace:.2f} s/step, "
                f"{format_duration(left)} left in this stage, "
                f"about {format_duration(left + later * slowdown)} in total"
            )


def steps_of(stage: Stage, overrides: Sequence[str]) -> int:
    """Return a stage's step count, raising ConfigError if the overrides are invalid."""
    return load(AnyTrainConfig, stage.config, overrides).num_steps  # type: ignore[no-any-return]


def format_duration(minutes: float) -> str:
    """Format a duration in minutes, or in hours if it is 90 minutes or more."""
    return f"{minutes:.0f} min" if minutes < 90 else f"{minutes / 60:.1f} h"


def log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def assemble(out: Path, stage: str, folder: str) -> Path:
    """Combine a stage's model with the final VAE and save it to `out / folder`."""
    final = out / folder
    if not final.exists():
        pipeline = load_pipeline(str(out / stage / "final"), "cpu", "float32")
        for vae_stage in ("encoder", "finish"):  # later stages with an improved VAE
            if (vae_folder := out / vae_stage / "final" / "vae").exists():
                vae = AutoencoderKL.from_pretrained(vae_folder, dtype=torch.float32)
                pipeline.register_modules(vae=vae)
        with atomic_write(final) as partial:
            pipeline.save_pretrained(partial)
    return final


def run_cli(*arguments: str | Path, device: str) -> None:
    """Run a `demo-t2v` command. If it fails, exit with its exit code."""
    without_gpu = {"CUDA_VISIBLE_DEVICES": ""} if device == "cpu" else {}
    program = [sys.executable, "-m", "demo_t2v", *arguments]
    done = subprocess.run(program, env=os.environ | without_gpu)
    if done.returncode:
        raise SystemExit(done.returncode)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--world", choices=list(RECIPES), default="sprites", help="Recipe to run.")
    parser.add_argument("--out", type=Path, help="Output folder. Default: runs/WORLD.")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument(
        "--processes",
        type=int,
        help="Default: the GPU count rounded down to a power of two, or 2 on a CPU.",
    )
    parser.add_argument(
        "--minutes", type=float, help="Time limit for all stages. Uses one process."
    )
    parser.add_argument(
        "--score", type=int, nargs=2, metavar=("TRAINED", "HELD_OUT"), default=(TRAINED, HELD_OUT)
    )
    parser.add_argument("overrides", nargs="*", metavar="[STAGE.]KEY=VALUE")
    args = parser.parse_args()
    args.out = args.out or Path("runs", args.world)
    stages = RECIPES[args.world]
    gpu = args.device == "cuda"
    if gpu and not torch.cuda.is_available():
        parser.error("--device cuda was requested, but PyTorch cannot find a GPU.")
    cores = os.cpu_count() or 1
    devices = torch.cuda.device_count() if gpu else min(2, cores)
    default_processes = 1 << (devices.bit_length() - 1)  # a power of two divides the batches evenly
    processes = 1 if args.minutes else args.processes or default_processes
    overrides = [*overrides_for(args.device, stages), *args.overrides]
    if gpu:
        overrides.insert(0, f"num_workers={max(1, cores // processes - 2)}")
    budget = None
    if args.minutes is not None:
        if not args.minutes > 0 or (args.processes or 1) > 1:
            parser.error("--minutes must be greater than 0 and requires a single process.")
        if not gpu:
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        silence_library_logs()
        args.out.mkdir(parents=True, exist_ok=True)
    try:
        for stage in stages:  # reject invalid overrides before training starts
            steps_of(stage, overrides_of(stage, args.out, overrides))
        if args.minutes is not None:
            budget = Budget(stages, args.out, args.device, args.minutes, overrides)
        train(stages, args.out, args.device, processes, overrides, budget)
    except ConfigError as error:
        parser.error(str(error))
    except TrainingStopped as stopped:  # interrupted while measuring speed
        log(str(stopped))
        raise SystemExit(stopped.code) from None
    plans = budget.plans if budget else {}
    complete = [
        (stage, [*overrides_of(stage, args.out, overrides), *plans.get(stage.name, ())])
        for stage in stages
    ]
    steps = ", ".join(f"{stage.name} {steps_of(stage, keys):,}" for stage, keys in complete)
    trained, held_out = map(str, args.score)
    pairs = ["--trained", trained, "--held-out", held_out]
    results = [("demo", "final", "score"), ("fast", "final-fast", "score-fast")]
    has_distillation = stages[-1].name == "fast"  # `toys` and `tiny` need no distillation
    for stage, folder, file in results[: 1 + has_distillation]:
        final, scores = assemble(args.out, stage, folder), args.out / f"{file}.json"
        card = ["--license", "mit", "--data", DATA[args.world].format(stages=steps)]
        log(f"Evaluating {folder}")
        dataset = DATASETS[args.world]
        score = ["evaluate", "sprites", "--world", dataset, "--model", final, "--base", ""]
        run_cli(*score, *pairs, "--out", scores, device=args.device)
        card += ["--scores", str(scores), "--overwrite"]
        run_cli("card", final, *card, device=args.device)


if __name__ == "__main__":
    main()
