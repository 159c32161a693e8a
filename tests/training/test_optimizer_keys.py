"""Tests that every optimizer applies the config keys that it supports."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file

from demo_t2v.core.run_folder import OPTIMIZER_STATE, RunFolder
from demo_t2v.training.distributed.engines import make_engine
from demo_t2v.training.optimizers import ELEMENTWISE_OPTIMIZERS, make_optimizer
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import config, curve

NAMES = [*ELEMENTWISE_OPTIMIZERS, "muon"]
CHANGES = [("lr", 0.02), ("weight_decay", 0.5), ("eps", 0.1)]
CHANGES += [("betas", (0.1, 0.99)), ("betas", (0.9, 0.1))]
UNSUPPORTED = {"sgd": {"betas", "eps"}, "rmsprop": {"betas"}, "lion": {"eps"}}


def optimize(**keys: Any) -> tuple[float, ...]:
    """Return the weights after eight steps, since RAdam does not use `eps` in its first steps."""
    task = TinyTask(config(Path(), **keys))
    optimizer = make_optimizer(task.model, [{"params": [*task.model.parameters()]}], task.config)
    for step in range(8):
        optimizer.zero_grad()
        task.loss(task.batch(range(step, step + 1)))[0].backward()
        optimizer.step()
    return tuple(torch.nn.utils.parameters_to_vector(task.model.parameters()).tolist())


@pytest.mark.parametrize("name", NAMES)
def test_optimizer_applies_its_keys(name: str) -> None:
    plain = optimize(optimizer=name)
    ignored = {key for key, value in CHANGES if optimize(optimizer=name, **{key: value}) == plain}
    assert ignored == UNSUPPORTED.get(name, set())


@pytest.mark.parametrize(
    ("name", "arguments", "key"),
    [
        ("adamw", {"amsgrad": True}, "max_exp_avg_sq"),
        ("adam", {"amsgrad": True, "fused": True}, "max_exp_avg_sq"),
        ("rmsprop", {"momentum": 0.9}, "momentum_buffer"),
        ("rmsprop", {"centered": True}, "grad_avg"),
        ("sgd", {"momentum": 0.9}, "momentum_buffer"),
    ],
)
def test_run_resumes_with_and_without_optional_state(
    tmp_path: Path, name: str, arguments: dict[str, Any], key: str
) -> None:
    for step, used in ((2, {}), (4, arguments), (6, {})):
        settings = config(tmp_path, optimizer=name, optimizer_args=used, num_steps=step)
        assert not run(settings)[-1]["skipped"]
        file = RunFolder(settings.log_dir).get_checkpoint(step) / OPTIMIZER_STATE
        state = load_file(file) if file.exists() else {}
        assert (f"0.bias.{key}" in state) == bool(used)
        assert state.get("0.bias.step", step) == step


def test_optimizers_with_an_l2_penalty_default_to_no_decay() -> None:
    undecayed = [name for name in NAMES if not config(Path(), optimizer=name).weight_decay]
    assert undecayed == ["adam", "adamax", "nadam", "radam", "rmsprop"]
    for keys in ({"weight_decay": 0.01}, {"optimizer_args": {"decoupled_weight_decay": True}}):
        assert config(Path(), optimizer="adam", **keys).weight_decay == 0.01


@pytest.mark.parametrize(
    ("name", "arguments", "counter", "device"),
    [
        ("adamw", {"fused": True}, "step", "meta"),
        ("nadam", {"capturable": True}, "mu_product", "meta"),
        ("adamw", {"fused": False}, "step", "cpu"),
        ("muon", {}, "step", "cpu"),
    ],
)
def test_counters_are_restored_to_the_device_that_the_optimizer_needs(
    name: str, arguments: dict[str, bool], counter: str, device: str
) -> None:
    """The meta device stands in for a GPU."""
    task = TinyTask(config(Path(), optimizer=name, optimizer_args=arguments, weight_decay=0))
    with patch("demo_t2v.training.optimizers.is_cpu_training", return_value=False):
        engine = make_engine(task, task.config)
    engine.wrap()
    weight = engine.parameters["0.bias"] = task.model[0].bias.to("meta")
    engine.load_optimizer({f"0.bias.{counter}": torch.tensor(2.0)})
    assert engine.optimizer.state[weight][counter].device.type == device


@pytest.mark.parametrize(
    ("keys", "is_cuda", "is_offloaded", "is_fused"),
    [
        ({}, True, False, True),
        ({}, False, False, False),
        ({}, True, True, False),
        ({"optimizer_args": {"fused": False}}, True, False, False),
        ({"optimizer_args": {"foreach": True}}, True, False, False),
        ({"optimizer": "sgd"}, True, False, False),
    ],
)
def test_adamw_is_fused_on_cuda_unless_the_config_chooses(
    keys: dict[str, Any], is_cuda: bool, is_offloaded: bool, is_fused: bool
) -> None:
    task = TinyTask(config(Path(), **keys))
    with patch.object(torch.nn.Parameter, "is_cuda", is_cuda):
        optimizer = make_optimizer(task.model, task.parameter_groups(), task.config, is_offloaded)
    assert bool(optimizer.defaults["fused"]) == is_fused


@pytest.mark.parametrize("starts_fused", [False, True])
def test_run_resumes_with_the_other_adamw_kernel(tmp_path: Path, starts_fused: bool) -> None:
    expected = curve(run(config(tmp_path / "whole", lr_schedule="constant")))
    records = []
    for steps, fused in ((4, starts_fused), (8, not starts_fused)):
        with patch("demo_t2v.training.optimizers._prefers_fused", return_value=fused):
            records += run(config(tmp_path, lr_schedule="constant", num_steps=steps))
    assert curve(records) == {step: pytest.approx(expected[step], rel=1e-4) for step in expected}


def test_each_name_selects_a_different_optimizer() -> None:
    assert len({optimize(optimizer=name) for name in NAMES}) == len(NAMES)
