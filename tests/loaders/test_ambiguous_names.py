"""A local folder may have the name of a built-in model. Every caller prefers the folder."""

import shutil
from pathlib import Path

import pytest

from demo_t2v.core.messages import warn_once
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig, resolve_models
from demo_t2v.training.config.denoiser import build_generate_command
from demo_t2v.weights.resolve import resolve

LORA = {"log_dir": "run", "base": "toys", "lora": {"rank": 1}, "num_steps": 1}
LORA |= {"task": "denoiser", "batch_size": 1, "lr": 0.1, "train_dataset": {"type": "toys"}}


@pytest.fixture(autouse=True)
def _local_toys(tmp_path: Path, flat_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(flat_folder, tmp_path / "toys")
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()


def test_generation_prefers_the_folder(caplog) -> None:
    assert resolve("./toys").folder == Path("toys")
    assert resolve("sprites").folder == BUILT_IN["sprites"]
    assert not caplog.messages
    assert resolve("toys").folder == Path("toys")
    assert "rename the folder" in caplog.text


def test_from_pretrained_prefers_the_folder(caplog) -> None:
    assert DemoPipeline.from_pretrained("toys").unet.num_parameters() < 1_000_000
    assert "rename the folder" in caplog.text


def test_printed_command_names_the_base_that_was_trained(caplog) -> None:
    config = DenoiserTrainConfig(**LORA)
    assert resolve_models(config).base == Path("toys")
    assert "rename the folder" in caplog.text
    assert build_generate_command(config)[3:5] == ["--model", "toys"]
    shutil.rmtree("toys")
    assert resolve_models(config).base == BUILT_IN["toys"]
    assert build_generate_command(config)[3:5] == ["--model", "toys"]


def test_training_prefers_a_local_run_folder() -> None:
    Path("sprites").mkdir()
    Path("toys").rename("sprites/final")
    config = DenoiserTrainConfig(**LORA | {"base": "./sprites"})
    assert resolve_models(config).base.samefile("sprites/final")
