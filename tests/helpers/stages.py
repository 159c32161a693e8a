"""Tiny configs for each training stage, and utilities for inspecting the results."""

import json
from collections.abc import Generator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import yaml
from safetensors.torch import load_file

from demo_t2v import config as configs
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train

SHARED = {"resolution": 32, "num_frames": 4, "log_interval": 1, "save_ckp_interval": 100}
SHARED |= {"warmup_steps": 1, "threads": 1}
AUTOENCODER = {
    "task": "autoencoder", "num_steps": 12, "batch_size": 4, "lr": 1e-2,
    "model": {
        "down_block_types": ["DownEncoderBlock2D"] * 3, "layers_per_block": 1,
        "up_block_types": ["UpDecoderBlock2D"] * 3, "block_out_channels": [8, 8, 8],
        "latent_channels": 4, "norm_num_groups": 4,
    },
}  # fmt: skip
TOWER = {"hidden_size": 24, "intermediate_size": 48, "num_hidden_layers": 2}
TOWER |= {"num_attention_heads": 2}
CLIP = {
    "task": "clip", "num_steps": 4, "batch_size": 8, "lr": 1e-3, "vocab_size": 600,
    "model": {
        "projection_dim": 24,
        "text_config": {**TOWER, "max_position_embeddings": 24},
        "vision_config": {**TOWER, "image_size": 32, "patch_size": 8},
    },
}  # fmt: skip
DENOISER = {
    "task": "denoiser", "num_steps": 4, "batch_size": 2, "lr": 2e-3,
    "train_dataset": {"type": "sprites", "clips": 12},
    "model": {
        "block_out_channels": [8], "layers_per_block": 1, "norm_num_groups": 4,
        "cross_attention_dim": 24, "attention_head_dim": 8, "num_input_heads": 1,
        "attention": [False], "dropout": 0.1, "motion": False,
    },
}  # fmt: skip


def load(folder: Path, stage: dict[str, Any], log_dir: str, *overrides: str) -> Any:
    """Write a config to `folder` as YAML and load it back."""
    paths = {"log_dir": str(folder / log_dir)}
    if stage["task"] == "denoiser":
        paths |= {
            "autoencoder": str(folder / "autoencoder/final"),
            "clip": str(folder / "clip/final"),
        }
        paths |= {"latents": str(folder / "latents")}
    file = folder / f"{log_dir}.yaml"
    file.write_text(yaml.safe_dump({**SHARED, **paths, **stage}))
    return configs.load(AnyTrainConfig, file, overrides)


def prepared_task(config: Any) -> Any:
    """Encode the clips and create the training task."""
    prepare_feature_cache(config)
    return make_task(config)


def run(config: Any) -> list[dict[str, float]]:
    return list(train(prepared_task(config), config))


def learn(config: Any, most: float = 0.95) -> Any:
    """Train and return a task, asserting that its held-out loss ratio falls below `most`."""
    task = prepared_task(config)
    unseen = task.batch(range(4000, 4064))
    compute_loss = torch.no_grad()(task.loss)
    before = compute_loss(unseen)[0].item()
    assert len(list(train(task, config))) == config.num_steps
    assert compute_loss(unseen)[0].item() < most * before
    return task


def interrupt(training: Generator[Any]) -> None:
    """Abort a training run without a checkpoint, as a second Ctrl-C would."""
    with suppress(KeyboardInterrupt):
        training.throw(KeyboardInterrupt)


def assert_resumes(parts: Any, whole: Any) -> None:
    """Assert that `parts`, interrupted after step 3 and resumed, matches the finished `whole`."""
    stopped = train(prepared_task(parts), parts)
    list(islice(stopped, 3))
    interrupt(stopped)
    assert [path.name for path in (parts.log_dir / "checkpoints").iterdir()] == ["00000002"]
    assert not (parts.log_dir / "final").exists()
    torch.manual_seed(99)  # the global RNG state must not matter
    run(parts)
    assert metrics(parts.log_dir) == metrics(whole.log_dir)
    assert_same_weights(parts.log_dir / "final", whole.log_dir / "final")


def metrics(folder: Path) -> list[dict[str, float]]:
    """Read the logged metrics, excluding timing and memory."""
    lines = [
        json.loads(line) for line in (folder / "metrics.jsonl").read_text("utf-8").splitlines()
    ]
    timing = {"seconds_per_step", "clips_per_second", "seconds_left", "data_wait", "memory"}
    return [{k: v for k, v in line.items() if k not in timing} for line in lines]


def weights(folder: Path) -> dict[str, torch.Tensor]:
    """Load every exported tensor under `folder`."""
    return {
        f"{file.relative_to(folder).as_posix()}/{name}": tensor
        for file in sorted(folder.rglob("*.safetensors"))
        for name, tensor in load_file(file).items()
    }


def assert_same_weights(first: Path, second: Path) -> None:
    ours, theirs = weights(first), weights(second)
    assert ours
    assert ours.keys() == theirs.keys()
    assert [name for name in ours if not torch.equal(ours[name], theirs[name])] == []
