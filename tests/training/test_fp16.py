"""Tests that train in fp16 on the CPU, with GradScaler and with DeepSpeed's loss scaler."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from demo_t2v.training.distributed import deepspeed_config, engines
from demo_t2v.training.trainer import TrainingStopped, train
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT
from helpers.stages import metrics
from helpers.systems import needs_deepspeed
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import config, curve, zero

ALLOW_FP16 = """
import sys
from deepspeed.accelerator import get_accelerator
from demo_t2v.training.distributed import deepspeed_config, engines
from helpers import tiny_task

type(get_accelerator()).is_fp16_supported = lambda _: True
deepspeed_config.is_cpu_training = engines.is_cpu_training = lambda: False
for file in sys.argv[1:]:
    try:
        tiny_task.main([file])
    except tiny_task.TrainingStopped as stopped:  # also a run that ends during the search
        print(stopped, file=sys.stderr)
        tiny_task.AcceleratorState._reset_state(reset_partial_state=True)
"""


@pytest.fixture(autouse=True)
def _allow_fp16_on_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (deepspeed_config, engines):
        monkeypatch.setattr(module, "is_cpu_training", lambda: False)


class LargeLoss(TinyTask):
    """A task whose gradients overflow fp16 until the loss scale has been halved about 12 times."""

    def loss(self, batch: Any) -> Any:
        loss, figures = super().loss(batch)
        return loss.float() * 2**11, figures


class InfiniteGradient(TinyTask):
    """A task with a finite loss whose gradient is not finite at any loss scale."""

    def loss(self, batch: Any) -> Any:
        loss, figures = super().loss(batch)
        bias = self.model[2].bias
        return loss + (bias - bias.detach()).abs().sqrt().sum(), figures


@pytest.mark.parametrize("grad_clip", [0, 0.1])
def test_gradients_are_unscaled_before_clipping(tmp_path: Path, grad_clip: float) -> None:
    """Unlike Adam's, the updates of SGD depend on the scale of the gradients."""
    shared = {"optimizer": "sgd", "lr": 0.2, "grad_clip": grad_clip, "gradient_accumulation": 8}
    full = curve(run(config(tmp_path / "full", **shared)))
    half = curve(run(config(tmp_path / "half", mixed_precision="fp16", **shared)))
    for step, loss_and_norm in full.items():
        assert half[step] == pytest.approx(loss_and_norm, rel=0.01)


def test_search_for_the_loss_scale_is_not_divergence(tmp_path: Path) -> None:
    """A short trial ends during the search, and resuming continues from the same scale."""
    trial = config(tmp_path, mixed_precision="fp16", num_steps=4, max_bad_steps=2)
    with pytest.raises(TrainingStopped, match=r"No step changed .* loss scale .* more steps"):
        list(train(LargeLoss(trial), trial))
    assert not (trial.log_dir / "final").exists()
    lines = metrics(trial.log_dir)
    assert [line["loss_scale"] for line in lines] == [2**15, 2**14, 2**13, 2**12]
    assert [line["skipped"] for line in lines] == [1, 1, 1, 1]
    longer = trial.model_copy(update={"num_steps": 16})
    lines = list(train(LargeLoss(longer), longer))
    assert lines[0]["loss_scale"] == 2**11
    assert sum(line["skipped"] for line in metrics(longer.log_dir)) > 8  # most of the steps
    final = load_file(longer.log_dir / "final/model.safetensors")
    assert not torch.equal(final["2.bias"], LargeLoss(longer).model[2].bias)


def test_overflow_at_the_lowest_loss_scale_stops_the_run(tmp_path: Path) -> None:
    run_config = config(tmp_path, mixed_precision="fp16", num_steps=40, max_bad_steps=2)
    with pytest.raises(TrainingStopped, match=r"not finite in steps 17 to 18 .* try bf16"):
        list(train(InfiniteGradient(run_config), run_config))
    assert metrics(run_config.log_dir)[-1]["loss_scale"] == 1


def test_repeating_a_run_with_a_skipped_last_step_keeps_its_outcome(tmp_path: Path) -> None:
    trained = config(tmp_path / "trained", mixed_precision="fp16", poison=(56,))
    untrained = config(tmp_path / "untrained", mixed_precision="fp16", poison=(56,))
    for _ in range(2):
        run(trained)
        with pytest.raises(TrainingStopped, match="try bf16"):
            list(train(LargeLoss(untrained), untrained))


def test_non_finite_loss_is_a_bad_step_at_any_loss_scale(tmp_path: Path) -> None:
    run_config = config(tmp_path, mixed_precision="fp16", poison=(0, 8), max_bad_steps=2)
    with pytest.raises(TrainingStopped, match="not finite in steps 1 to 2"):
        run(run_config)


@needs_deepspeed
def test_stage_0_uses_the_loss_scale_of_the_json(tmp_path: Path) -> None:
    shared = {"mixed_precision": "fp16", "num_steps": 2, "max_bad_steps": 2}
    file = zero(tmp_path, zero_optimization={}, fp16={"enabled": True, "initial_scale_power": 32})
    trial = config(tmp_path / "dynamic", deepspeed_config=file, **shared)
    with pytest.raises(TrainingStopped, match="No step changed the weights"):
        run(trial)
    lines = metrics(trial.log_dir)
    assert [line["loss_scale"] for line in lines] == [2**31, 2**30]
    file = zero(tmp_path, zero_optimization={}, fp16={"enabled": True, "loss_scale": 2**32})
    with pytest.raises(TrainingStopped, match="not finite in steps 1 to 2"):
        run(config(tmp_path / "static", deepspeed_config=file, **shared))
    for steps, fp16 in ((4, {"loss_scale": 8}), (6, {"loss_scale_window": 2})):  # resume
        file = zero(tmp_path, zero_optimization={}, fp16={"enabled": True, **fp16})
        shared["num_steps"] = steps
        lines += run(config(tmp_path / "dynamic", deepspeed_config=file, **shared))
    assert [line["loss_scale"] for line in lines[2:]] == [8, 8, 8, 16]


@pytest.mark.slow
def test_deepspeed_searches_for_the_loss_scale(tmp_path: Path) -> None:
    """Each run resumes during the search. The last run cannot lower its scale far enough."""
    files, shared = [], {"mixed_precision": "fp16", "ema_decay": None, "max_bad_steps": 3}
    offload = {"offload_optimizer": {"device": "cpu"}}
    runs = {
        "stage1": ({"stage": 1}, {}),
        "stage2": ({"stage": 2, **offload}, {}),
        "stage3": ({"stage": 3}, {}),
        "stuck": ({"stage": 2}, {"min_loss_scale": 2**28}),
    }
    for name, (sharding, fp16) in runs.items():
        (tmp_path / name).mkdir()
        fp16 = {"enabled": True, "initial_scale_power": 32, **fp16}
        sharding = {"reduce_bucket_size": 1000, **sharding}
        file = zero(
            tmp_path / name,
            zero_optimization=sharding,
            fp16=fp16,
            zero_force_ds_cpu_optimizer=False,
        )
        for steps in (4, 24):
            run_config = config(tmp_path / name, deepspeed_config=file, num_steps=steps, **shared)
            files.append(tmp_path / name / f"{steps}.json")
            files[-1].write_text(run_config.model_dump_json())
    done = subprocess.run(
        [PYTHON, "-c", ALLOW_FP16, *files],
        cwd=ROOT / "tests", env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT,
        check=False,
    )  # fmt: skip
    assert "not finite in steps 6 to 8 (max_bad_steps)" in done.stderr
    for name in ("stage1", "stage2", "stage3"):
        lines = metrics(tmp_path / name / "run")
        assert [line["loss_scale"] for line in lines[:6]] == [2**n for n in range(32, 26, -1)]
        assert all(line["skipped"] for line in lines[:12])
        assert lines[-1]["grad_norm"] > 0
        state = json.loads(
            (tmp_path / name / "run/checkpoints/00000024/state.json").read_text("utf-8")
        )
        assert state["progress"]["all_skipped"] == 0
