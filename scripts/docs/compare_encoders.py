"""Compare a single text encoder with DEMO's two encoders on otherwise identical models.

    python scripts/docs/compare_encoders.py --device cuda
    python scripts/docs/compare_encoders.py --out runs/try --steps 4 --seeds 1
    python scripts/docs/compare_encoders.py --rows "two encoders" --steps 3000

Each variant trains a small UNet from scratch on 16 objects moving left, right, up or down, with the
same architecture, steps and clips. First, a copy of the `sprites-base` text encoder is fine-tuned
to predict clips from their captions while preserving its object embeddings. The variants are:

- `one encoder`: all transformers use the fine-tuned encoder, which continues to train.
- `two encoders`: only the motion transformers use the fine-tuned encoder. The content transformers
  use the frozen `sprites-base` encoder.
- `two encoders, text-motion loss`: adds the paper's text-motion loss (arXiv 2410.24219, eq. 10).
- `two encoders, all losses`: also adds the video-motion and regularization losses.

The table reports the mean over seeds with a 95% confidence interval. `motion` and `thing` are the
percentages of videos with the prompted motion and object. For `other motion` and `same thing`, the
motion prompt is another clip's caption, so the video should show that caption's motion with the
content prompt's object. One in five object-motion pairs is held out from training. Rerunning the
command resumes an interrupted comparison. Each step count has its own folder in `--out`, and each
run stores its scores in `figures.json`.

With `--raft-weights`, the script instead compares the optical flow estimators of the text-motion
loss on `two encoders`: no loss, Lucas-Kanade at 32 px, and RAFT at 128 px as in the official
recipe. `motion` is the primary measure. These rows need torchvision, and `demo-t2v download raft`
fetches the weights. On a CPU, each RAFT run takes hours. The attention maps are only 4x4, and RAFT
reads the horizontal motion of these clips as a pan, so the result does not apply to full size.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from itertools import combinations, product
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.cli.errors import handle_cli_errors
from demo_t2v.config import load
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.host_resources import count_cpus
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.data.clips import CaptionedClip
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.losses.objective import DenoiserBatch
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.models.text import encode_penultimate_hidden_states
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.classifier import classify_video
from demo_t2v.synthetic.sprites.renderer import render_clip, sample_trajectory
from demo_t2v.synthetic.sprites.sampling import is_held_out_pair
from demo_t2v.training.config import (
    AnyTrainConfig,
    DenoiserTrainConfig,
    MotionEncoderTrainConfig,
    resolve_models,
)
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.metrics import read_records
from demo_t2v.training.tasks import make_task
from demo_t2v.training.tasks.denoiser import DenoiserTask
from demo_t2v.training.tasks.pretrained import load_encoder
from demo_t2v.training.tasks.synthetic.motion_encoder import MotionEncoderTask
from demo_t2v.training.trainer import train

sys.path.append(str(Path(__file__).resolve().parents[2] / "benchmarks"))
from support.ablation import (
    Metrics,
    format_ablation,
    format_difference,
    log_training,
    run_ablation,
)
from support.held_out_loss import compute_held_out_loss

CONFIGS: Final = Path(__file__).parents[2] / "configs" / "sprites"
BASE: Final = "sprites-base"
THREADS: Final = count_cpus()
THINGS: Final = (
    *("car", "rocket", "balloon", "fish", "bus", "airplane", "sailboat", "banana"),
    *("carrot", "strawberry", "tree", "umbrella", "duck", "frog", "whale", "ghost"),
)
MOTIONS: Final = ("left", "right", "up", "down")
PLACE: Final = "in the sky"
WORDINGS: Final = 5
"""Number of captions per object-motion pair."""
NETWORK: Final = {
    "block_out_channels": [64],
    "attention": [True],
    "attention_head_dim": 32,
    "layers_per_block": 1,
    "num_input_heads": 2,
    "norm_num_groups": 8,
    "dropout": 0.0,
    "frame_embedding": True,
    "patch_size": 2,
}
LOSSES: Final = ("video_motion_weight", "text_motion_weight", "regularization_weight")
NETWORKS: Final[Mapping[str, Sequence[str]]] = {
    "one encoder": (),
    "two encoders": (),
    "two encoders, text-motion loss": ("text_motion_weight",),
    "two encoders, all losses": LOSSES,
}
"""The losses that each variant enables, with a weight of 0.1. The others are disabled."""
FIGURES: Final = ("motion", "thing", "other motion", "same thing")
FLOW_MEASURES: Final = {"motion": "%", "held-out loss": ".4f", "seconds per step": ".2f"}
FIRST_FLOW_SEED: Final = 10
"""The flow comparison avoids the seeds that showed Lucas-Kanade to help in this setting."""
SAMPLING: Final = ClipSamplingConfig(resolution=128, frames=8)


class FewClips:
    """A dataset of all training or held-out pairs, with one fixed trajectory per motion."""

    def __init__(self, sampling: ClipSamplingConfig, held_out: bool = False) -> None:
        self.sampling = sampling
        pairs = [pair for pair in product(THINGS, MOTIONS) if is_held_out_pair(*pair) == held_out]
        self.cases = [(*pair, wording) for pair in pairs for wording in range(WORDINGS)]

    def __len__(self) -> int:
        return len(self.cases)

    def clip(self, index: int, seed: int) -> CaptionedClip:  # noqa: ARG002
        """Render clip `index`. The seed is ignored."""
        thing, motion, wording = self.cases[index]
        path = sample_trajectory(motion, "", np.random.default_rng(0), self.sampling.frames)
        frames = render_clip(thing, PLACE, path, self.sampling.resolution)
        words = write_caption(thing, motion, "", PLACE, np.random.default_rng(index))
        return CaptionedClip(frames, words, f"{thing} {motion} {wording}")


class ClipTunedEncoderTask(MotionEncoderTask):
    """Fine-tunes the base model's text encoder on clips while preserving its object embeddings."""

    def __init__(self, config: MotionEncoderTrainConfig) -> None:
        super().__init__(config)
        self.before = load_encoder(config.clip / "content_encoder").requires_grad_(False)
        self.encoder.load_state_dict(self.before.state_dict())

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
        """Add the mean squared drift of the embeddings to the pixel prediction loss."""
        error, figures = super().loss(batch)
        states, before = (
            encode_penultimate_hidden_states(encoder, batch[0])
            for encoder in (self.encoder, self.before)
        )
        return error + F.mse_loss(states, before), figures


class SingleEncoderTask(DenoiserTask):
    """Trains a UNet that uses a single text encoder for both content and motion."""

    def encode_content(self, batch: DenoiserBatch) -> Tensor:
        """Encode the content prompts into (B, L, D) with the trainable encoder."""
        assert self.condition.motion_encoder is not None
        return encode_penultimate_hidden_states(self.condition.motion_encoder, batch.content_ids)

    def build_pipeline(self) -> DemoPipeline:
        """Build a pipeline that uses the trained encoder for both prompts."""
        pipeline = super().build_pipeline()
        pipeline.register_modules(content_encoder=pipeline.motion_encoder)
        return pipeline


def train_encoders(out: Path, steps: int) -> None:
    """Train the motion encoder, and the image encoder that the regularization loss needs."""
    keys = {"num_steps": steps, "batch_size": 64, "decay_steps": steps // 2, "threads": THREADS}
    if not (out / "motion-encoder" / "final").exists():
        overrides = {"clip": BASE, "lr": 1e-3, "log_dir": out / "motion-encoder"}
        config = resolve_models(
            load(AnyTrainConfig, CONFIGS / "motion-encoder.yaml", (), keys | overrides)
        )
        torch.manual_seed(config.seed)
        log_training("motion encoder", train(ClipTunedEncoderTask(config), config))
    if not (out / "clip" / "final").exists():
        overrides = {"text": BASE, "log_dir": out / "clip"}
        config = resolve_models(load(AnyTrainConfig, CONFIGS / "clip.yaml", (), keys | overrides))
        log_training("image encoder", train(make_task(config), config))


def train_network(
    name: str, seed: int, folder: Path, out: Path, steps: int, **overrides: Any
) -> DemoPipeline:
    """Train one variant, with `overrides` for its config keys, and return its pipeline."""
    config = resolve_models(
        DenoiserTrainConfig(
            task="denoiser",
            autoencoder=BASE,
            clip=out / "clip" / "final",
            pretrained_motion_encoder=out / "motion-encoder" / "final",
            train_dataset={"type": "custom", "class": "compare_encoders:FewClips"},
            latents=out / "features",
            resolution=SAMPLING.resolution,
            num_frames=SAMPLING.frames,
            model=NETWORK,
            beta_end=0.02,
            optimizer="muon",
            lr=2e-3,
            motion_lr=1e-3,
            lr_schedule="constant",
            weight_decay=0,
            warmup_steps=50,
            decay_steps=steps * 3 // 10,
            ema_decay=0.99,
            num_steps=steps,
            batch_size=8,
            num_inference_steps=8,
            guidance_scale=2,
            threads=THREADS,
            log_dir=folder,
            seed=seed,
            tensorboard=None,
            **{loss: 0.1 * (loss in NETWORKS[name]) for loss in LOSSES},
        ).model_copy(update=overrides)
    )
    prepare_feature_cache(config)
    torch.manual_seed(seed)
    task = (SingleEncoderTask if name == "one encoder" else DenoiserTask)(config)
    log_training(f"{name}, seed {seed}", train(task, config))
    return task.build_pipeline()


def measure(pipeline: DemoPipeline) -> dict[str, float]:
    """Return the percentage of correct videos for each criterion in FIGURES."""
    pipeline.set_progress_bar_config(disable=True)
    cases = list(product(THINGS, MOTIONS))
    texts = [write_caption(*case, "", PLACE) for case in cases]
    correct = dict.fromkeys(FIGURES, 0)
    shift = len(MOTIONS) + 1  # the next object and the next motion
    for number, (thing, motion) in enumerate(cases):
        other = (number + shift) % len(cases)
        seeds = [torch.Generator().manual_seed(number) for _ in range(2)]
        videos = pipeline(
            [texts[number]] * 2, motion_prompt=[texts[number], texts[other]], generator=seeds
        ).frames
        plain, swapped = (
            classify_video((video * 255).round().astype(np.uint8)) for video in videos
        )
        found = (plain.motion == motion, plain.thing == thing)
        found += (swapped.motion == cases[other][1], swapped.thing == thing)
        for figure, is_correct in zip(FIGURES, found, strict=True):
            correct[figure] += is_correct
    return {figure: 100 * count / len(cases) for figure, count in correct.items()}


def compare_estimators(weights: Path, out: Path, steps: int, seeds: int) -> str:
    """Train without the text-motion loss and with each flow estimator, and return the tables."""
    runs = out / f"flow-{steps}-steps-{hash_path(weights)[:8]}"
    raft = {"flow": "raft", "flow_resolution": 128, "raft_weights": weights}
    rows = {
        "loss off": {"text_motion_weight": 0.0},
        "Lucas-Kanade": {"text_motion_weight": 0.1},
        "RAFT": {"text_motion_weight": 0.1, "latents": runs / "features", **raft},
    }
    dataset = FewClips(SAMPLING, held_out=True)
    clips = [dataset.clip(index, 0) for index in range(0, len(dataset), WORDINGS)]
    held_out = [(torch.from_numpy(clip.frames), clip.caption) for clip in clips]

    def run(row: str, seed: int, folder: Path) -> dict[str, float]:
        print(f"{row}: training in {folder}", flush=True)
        seed += FIRST_FLOW_SEED
        keys = rows[row] | {"log_interval": 10, "save_ckp_interval": 50}
        pipeline = train_network("two encoders", seed, folder, out, steps, **keys)
        records = read_records(folder / "metrics.jsonl")
        return measure(pipeline) | {
            "held-out loss": compute_held_out_loss(pipeline, held_out),
            "seconds per step": median(record["seconds_per_step"] for record in records),
        }

    results = run_ablation(rows, seeds, runs, run)
    return f"{format_ablation('flow', results, FLOW_MEASURES)}\n\n{format_differences(results)}"


def format_differences(results: Mapping[str, Sequence[Metrics]]) -> str:
    """Format a Markdown table of the differences between each two rows, paired by seed."""
    lines = ["| difference | motion | held-out loss |", "|---|---|---|"]
    for control, row in combinations(results, 2):
        cells = [f"{row} minus {control}"]
        for name, spec in (("motion", ".0f"), ("held-out loss", ".4f")):
            values = [run[name] for run in results[row]]
            controls = [run[name] for run in results[control]]
            cells.append(format_difference(values, controls, spec))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def compare_networks(out: Path, steps: int, seeds: int, rows: Sequence[str] = ()) -> str:
    """Train the variants in `rows`, by default all of NETWORKS, and return the table."""

    def run(name: str, seed: int, folder: Path) -> dict[str, float]:
        return measure(train_network(name, seed, folder, out, steps))

    results = run_ablation(rows or NETWORKS, seeds, out, run)
    return format_ablation("network", results, dict.fromkeys(FIGURES, "%"))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--out", type=Path, default=Path("runs/encoders"))
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--steps", type=int, default=1000, help="training steps per variant")
    parser.add_argument("--seeds", type=int, default=3)
    rows = parser.add_mutually_exclusive_group()
    rows.add_argument(
        "--rows", nargs="+", choices=NETWORKS, default=(), metavar="ROW", help="variants to train"
    )
    rows.add_argument("--raft-weights", type=Path, help="compare the flow estimators instead")
    args = parser.parse_args()
    if args.device == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    silence_library_logs()
    with handle_cli_errors():
        if args.raft_weights:
            Raft(args.raft_weights)  # refuses missing or wrong weights before any training
        out = args.out / f"{args.steps}-steps"
        train_encoders(out, min(500, args.steps))
        if args.raft_weights:
            print(compare_estimators(args.raft_weights, out, args.steps, args.seeds))
        else:
            print(compare_networks(out, args.steps, args.seeds, args.rows))


if __name__ == "__main__":
    main()
