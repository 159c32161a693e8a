"""Tests for what `demo-t2v train` sets up and rejects before it resolves any model."""

import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.config import load
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import set_default_environment
from demo_t2v.training.config import AnyTrainConfig, CustomDatasetConfig
from demo_t2v.training.data.sources import import_dataset_class
from demo_t2v.training.preflight import prepare_config
from helpers.systems import needs_deepspeed

CONFIG = {
    "task": "denoiser", "base": "missing.pth", "log_dir": "run", "num_steps": 1, "batch_size": 2,
    "lr": 0.1, "train_dataset": {"type": "sprites"},
}  # fmt: skip
"""Resolving `base` would fail, so any other error shows that its check came first."""


@pytest.fixture(autouse=True)
def _workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])  # as in `demo-t2v`


@needs_deepspeed
@pytest.mark.parametrize("before_launch", [False, True])
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"optimizer": {"type": "OneBitAdam"}}, "optimizer.type.*OneBitAdam"),
        ({"optimizer": {"type": "SGD", "params": {"betas": 1}}}, "betas is not supported by SGD"),
        ({"optimizer": {"type": "SGD", "params": {"momentum": -1}}}, "Invalid momentum"),
        ({"scheduler": {"type": "Cosine"}}, "scheduler.type.*Cosine"),
        ({"zero_optimization": {"stage": 3}}, "`ema_decay`.* stage 3"),
        ({"zero_optimization": {"stage": 2, "ofload": {}}}, "zero_optimization.ofload: extra"),
        ({"fp16": {"initial_scale_power": "high"}}, "fp16.initial_scale_power: input should"),
    ],
)
def test_deepspeed_config_is_checked_first(
    settings: dict[str, Any], message: str, before_launch: bool
) -> None:
    Path("ds.json").write_text(json.dumps(settings))
    config = load(AnyTrainConfig, None, ["deepspeed_config=ds.json"], CONFIG)
    with pytest.raises(ConfigError, match=message):
        prepare_config(config, before_launch=before_launch)


@pytest.mark.parametrize(
    ("override", "resume", "message"),
    [
        ("gradient_accumulation=3", "auto", r"`batch_size` \(2\) must be divisible"),
        ("seed=0", Path("nowhere"), "nowhere is not a checkpoint"),
        ("train_dataset={type: custom, class: 'typo:Clips'}", "auto", "SyntaxError: .*line 1"),
        ("base=run/checkpoints/00000001", "none", "would replace run"),
    ],
)
def test_options_are_checked_first(override: str, resume: Any, message: str) -> None:
    Path("typo.py").write_text("class Clips(\n")
    if override.startswith("base"):
        Path("run/checkpoints/00000001").mkdir(parents=True)
        Path("run/checkpoints/00000001/state.json").touch()
    with pytest.raises(ConfigError, match=message):
        prepare_config(load(AnyTrainConfig, None, [override], CONFIG), resume)


def test_dataset_class_is_found_in_the_working_directory() -> None:
    Path("local_tools/datasets").mkdir(parents=True)
    Path("local_tools/datasets/videos.py").write_text("class Clips: ...\n")
    dataset = CustomDatasetConfig(
        **{"type": "custom", "class": "local_tools.datasets.videos:Clips"}
    )
    assert import_dataset_class(dataset).__name__ == "Clips"


def test_single_process_gets_a_free_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {})
    set_default_environment()
    first = os.environ["MASTER_PORT"]
    with socket.create_server(("127.0.0.1", int(first))):
        os.environ.clear()
        set_default_environment()
    assert os.environ["MASTER_PORT"] != first
    monkeypatch.setattr(os, "environ", {"MASTER_PORT": "1234"})
    set_default_environment()
    assert os.environ["MASTER_PORT"] == "1234"
