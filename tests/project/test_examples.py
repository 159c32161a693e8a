"""The standalone examples match the pipeline and the trainer bit for bit."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch

from demo_t2v.config import load
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.tasks import make_task
from helpers.program import ROOT

sys.path.append(str(ROOT / "examples"))
import generate
import train

TRAINING = {
    "task": "denoiser",
    "base": "sprites-base",
    "train_dataset": {"type": "sprites", "clips": 64},
    "num_steps": 1,
    "batch_size": 4,
    "lr": 5e-4,
    "p_zero": 0.5,
    "regularization_weight": 0,
    "resolution": 64,
    "model": {"motion": True},
}


def test_generate(tmp_path: Path) -> None:
    latents = generate.main(tmp_path / "frog.mp4")
    assert (tmp_path / "frog.mp4").stat().st_size > 1000
    pipe = DemoPipeline.from_pretrained("sprites", dtype=torch.float32)
    seed = torch.Generator().manual_seed(generate.SEED)
    options = {"motion_prompt": generate.MOTION, "generator": seed, "output_type": "latent"}
    assert torch.equal(latents, pipe(generate.CONTENT, **options).frames)


def test_train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    task = make_task(
        resolve_models(load(AnyTrainConfig, None, (), TRAINING | {"log_dir": tmp_path}))
    )
    batch = task.batch(range(4))
    ids, prompted = batch.content_ids, batch.has_motion_prompt
    loss, terms = train.demo_loss(
        batch.latents, batch.flow, ids, prompted, batch.noise, batch.timesteps
    )
    assert (loss, terms) == task.loss(batch)
    monkeypatch.setattr(train, "STEPS", 2)
    monkeypatch.setattr(train, "BATCH_SIZE", 2)
    train.main(tmp_path / "mine")
    trained = DemoPipeline.from_pretrained(tmp_path / "mine")
    assert trained.unet.config.motion
    assert trained.config.guidance_scale == 2.5
