"""Training warns about keys that another setting leaves without effect."""

import re

import pytest

from demo_t2v.config import load
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.preflight import prepare_config

KEYS = {"task": "denoiser", "base": "sprites", "train_dataset": {"type": "sprites"}}
KEYS |= {"num_steps": 1, "batch_size": 1, "lr": 1e-3, "regularization_weight": 0}


@pytest.mark.parametrize(
    ("overrides", "ignored"),
    [
        ("raft_weights=a.pth", ["raft_weights"]),
        ("raft_weights=a.pth flow=raft text_motion_weight=0", []),
        ("motion_lr=0.1 lora.target=network", ["motion_lr"]),
        ("motion_lr=0.1 model.motion=false", ["motion_lr"]),
        ("motion_lr=0.1 lora.target=all", []),
        ("motion_lr=0.1 lora.target=motion", []),
        ("motion_lr=0.1", []),
        ("lora.target=network", []),
    ],
)
def test_only_keys_without_effect_get_a_warning(overrides, ignored, tmp_path, caplog):
    prepare_config(load(AnyTrainConfig, None, overrides.split(), KEYS | {"log_dir": tmp_path}))
    assert re.findall(r"ignores `(\w+)`", caplog.text) == ignored
