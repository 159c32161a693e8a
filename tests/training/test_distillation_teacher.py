"""Tests that distilling the official ModelScopeT2V weights uses the unchanged model as teacher."""

import shutil
from pathlib import Path

import pytest

from demo_t2v.config import load
from demo_t2v.core.messages import warn_once
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.config.pretrained_models import should_add_motion_branch
from demo_t2v.training.networks import has_motion_branch
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.run import train_stage
from demo_t2v.weights.resolve import resolve
from helpers.published_layout import BASE, write_published
from helpers.shallow_layout import use_shallow_unet
from helpers.variations import extended

MODEL = "models/modelscopet2v"
KEYS = f"""task=denoiser base={MODEL} log_dir=run train_dataset.type=sprites num_steps=1 lr=1e-5
batch_size=2 resolution=32 num_frames=2 text_motion_weight=0 regularization_weight=0 p_zero=0
guidance_scale=1 num_inference_steps=1 distillation.solver_steps=1 tensorboard=off"""


@pytest.fixture(autouse=True)
def _official_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    use_shallow_unet(monkeypatch)
    Path(MODEL).mkdir(parents=True)
    write_published(Path(MODEL), *BASE)


def configure(*overrides: str) -> AnyTrainConfig:
    return load(AnyTrainConfig, None, [*KEYS.split(), *overrides])


def test_teacher_gets_a_motion_branch_only_on_request() -> None:
    assert not should_add_motion_branch(configure(), "auto")
    assert should_add_motion_branch(configure("model.motion=true"), "auto")
    assert should_add_motion_branch(configure("distillation=null"), "auto")


@pytest.mark.slow
@pytest.mark.parametrize("has_branch", [False, extended(True)])
def test_checkpoint_keeps_its_teacher(has_branch: bool, caplog: pytest.LogCaptureFixture) -> None:
    list(train_stage(configure(f"model.motion={has_branch}")))
    warn_once.cache_clear()
    caplog.clear()
    assert prepare_config(configure(), "none").base == resolve(MODEL).folder
    advised = configure("model.motion=false", "log_dir=new")
    assert prepare_config(advised).base == resolve(MODEL).folder
    assert "untrained motion branch" not in caplog.text
    assert has_motion_branch(prepare_config(configure())) == has_branch
    assert ("untrained motion branch" in caplog.text) == has_branch
    shutil.move("cache", "former-cache")
    assert resolve("run/checkpoints/00000001").has_motion == has_branch
