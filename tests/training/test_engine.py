"""Tests for the training engines, learning rate schedules, precision and accumulation."""

import math
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.distributed.model_weights import list_repeated_blocks
from demo_t2v.training.optimizers import compute_lr_multiplier, make_ema
from demo_t2v.training.trainer import train
from helpers.program import ROOT, TIMEOUT
from helpers.run_files import read_files
from helpers.stages import AUTOENCODER, load, metrics, prepared_task
from helpers.systems import IS_WINDOWS, needs_launcher, needs_signals
from helpers.tiny_task import TinyTask, run
from helpers.tiny_training import config, curve, launch, two_workers

ZERO = {
    name: {"deepspeed_config": ROOT / f"configs/deepspeed/{name}.json"}
    for name in ("train_zero1", "train_zero2_offload", "train_zero3")
}
WITHOUT_EMA = {**ZERO["train_zero3"], "ema_decay": None}  # ZeRO stage 3 does not support EMA


@needs_launcher
@pytest.mark.parametrize(
    "engines",
    [
        {"ddp": {}, "fsdp": {"fsdp": True}},
        pytest.param({**ZERO, "train_zero3": WITHOUT_EMA}, marks=pytest.mark.slow),
    ],
    ids=["torch", "deepspeed"],
)
def test_two_processes_match_one_process(
    tmp_path: Path, engines: dict[str, dict[str, Any]]
) -> None:
    """Sample 23 belongs to rank 1, in the second micro-batch of step 3."""
    shared = {"gradient_accumulation": 2, "lr_schedule": "constant", "poison": (23,)}
    run_config = [config(tmp_path / name, **shared, **engine) for name, engine in engines.items()]
    shortened = [each.model_copy(update={"num_steps": 5}) for each in run_config]
    for two, lines in zip(
        run_config, launch(*shortened, *run_config)[len(shortened) :], strict=True
    ):
        alone = {"log_dir": two.log_dir.with_name("one"), "fsdp": False, "deepspeed_config": None}
        one = two.model_copy(update=alone)
        expected = curve(run(one))
        assert [line["step"] for line in lines] == list(expected)
        assert [line["skipped"] for line in lines] == [0, 0, 1, 0, 0, 0, 0, 0]
        for step, figures in curve(lines).items():
            assert figures == pytest.approx(expected[step], rel=1e-3), (two.log_dir, step)
        ours, theirs = (load_file(c.log_dir / "final/model.safetensors") for c in (two, one))
        for name, tensor in theirs.items():
            assert torch.allclose(ours[name], tensor, rtol=1e-3, atol=1e-5), name


@needs_launcher
@pytest.mark.slow
def test_deepspeed_bf16_keeps_full_precision_weights(tmp_path: Path) -> None:
    """Frozen weights are unchanged, and trained and EMA weights are more precise than bf16."""
    engines = {"zero1": ZERO["train_zero1"], "zero3": WITHOUT_EMA}
    shared = {"mixed_precision": "bf16", "frozen": True, "num_steps": 2}
    run_config = [config(tmp_path / name, **shared, **engine) for name, engine in engines.items()]
    start = {name: w.clone() for name, w in TinyTask(run_config[0]).model.state_dict().items()}
    launch(*run_config)
    for each in run_config:
        final = load_file(each.log_dir / "final/model.safetensors")
        for key in ("0.weight", "0.bias"):
            assert torch.equal(final[key], start[key])
        trained = final["2.weight"]
        assert not torch.equal(trained, start["2.weight"])
        assert not torch.equal(trained, trained.bfloat16().float())


def test_fsdp_shards_whole_blocks() -> None:
    """The blocks cover nearly all of the full-size UNet, and each one is small."""
    with torch.device("meta"):
        network = DemoUNet()
    whole = sum(weight.numel() for weight in network.parameters())
    blocks = [sum(w.numel() for w in block.parameters()) for block in list_repeated_blocks(network)]
    assert len(blocks) == 93
    assert 0.95 * whole < sum(blocks) < whole
    assert max(blocks) < 0.05 * whole


@needs_signals
def test_a_signal_to_one_process_stops_both_after_a_checkpoint(tmp_path: Path) -> None:
    run_config = config(tmp_path, num_steps=10_000, pause=0.01)
    with two_workers(run_config) as workers:
        workers[1].send_signal(signal.SIGTERM)
        stderr = [worker.communicate(timeout=TIMEOUT)[1] for worker in workers]
    assert [worker.returncode for worker in workers] == [128 + signal.SIGTERM] * 2, stderr
    (saved,) = (run_config.log_dir / "checkpoints").iterdir()
    assert f"SIGTERM: Training stopped after step {int(saved.name)}" in stderr[0]
    assert "SIGTERM" not in stderr[1]
    lines = run(run_config.model_copy(update={"num_steps": int(saved.name) + 1, "pause": 0.0}))
    assert [line["step"] for line in lines] == [int(saved.name) + 1]


def test_gradient_accumulation_does_not_change_the_result(tmp_path: Path) -> None:
    whole = curve(run(config(tmp_path)))
    parts = run(config(tmp_path / "parts", gradient_accumulation=4))
    assert all(line["size"] == 2 for line in parts)
    for step, figures in curve(parts).items():
        assert figures == pytest.approx(whole[step], rel=1e-5)


def test_last_step_is_logged(tmp_path: Path) -> None:
    lines = run(config(tmp_path, log_interval=3, num_steps=4))
    assert [line["step"] for line in lines] == [3, 4]
    assert [line["loss"] for line in metrics(tmp_path / "run")] == [line["loss"] for line in lines]


def test_training_accepts_the_largest_inference_seed(tmp_path: Path) -> None:
    largest = 2**63 - 1
    assert InferenceConfig(seed=largest).seed == largest
    (line,) = run(config(tmp_path, seed=largest, num_steps=1, warmup_steps=0))
    assert math.isfinite(line["loss"])


def test_non_finite_steps_are_skipped(tmp_path: Path) -> None:
    clean = config(tmp_path / "clean", num_steps=2, lr_schedule="constant")
    run(clean)
    bad = config(tmp_path, poison=(17, 30), num_steps=4, log_interval=2, lr_schedule="constant")
    lines = run(bad)
    assert [line["skipped"] for line in lines] == [0, 2]
    assert "loss" in lines[0]
    assert "loss" not in lines[1]
    assert metrics(bad.log_dir)[1]["skipped"] == 2
    ours, theirs = (load_file(c.log_dir / "final/model.safetensors") for c in (bad, clean))
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)


def test_too_many_bad_steps_in_a_row_stop_the_run(tmp_path: Path) -> None:
    bad = config(tmp_path, poison=(8, 16, 32, 40, 48), max_bad_steps=3, num_steps=20)
    with pytest.raises(Exception, match=r"not finite in steps 5 to 7 \(max_bad_steps\)") as stopped:
        run(bad)
    assert stopped.value.code == 1


def test_non_finite_gradient_leaves_weights_unchanged(tmp_path: Path) -> None:
    class Steep(TinyTask):
        def loss(self, batch: Any) -> Any:
            error, figures = super().loss(batch)
            bias = self.model[2].bias
            return error + (bias - bias.detach()).abs().sqrt().sum(), figures  # infinite slope

    run_config = config(tmp_path, max_bad_steps=2)
    task = Steep(run_config)
    before = {name: p.detach().clone() for name, p in task.model.named_parameters()}
    with pytest.raises(Exception, match="not finite"):
        list(train(task, run_config))
    assert all(torch.equal(before[name], p) for name, p in task.model.named_parameters())


@pytest.mark.parametrize(
    ("settings", "factors"),
    [
        ({"lr_schedule": "cosine"}, {0: 0, 1: 0.5, 2: 1, 6: 0.5, 10: 0}),
        ({"lr_schedule": "constant"}, {0: 0, 1: 0.5, 2: 1, 6: 1, 10: 1}),
        ({"lr_schedule": "constant", "decay_steps": 5}, {0: 0, 1: 0.5, 2: 1, 6: 0.8, 10: 0}),
        (
            {"lr_schedule": "one_cycle", "lr_floor": 0.2, "warmup_steps": 4, "num_steps": 100},
            {0: 0.2, 1: 0.4, 4: 1, 6: 0.6, 8: 0.2, 99: 0.2},
        ),
    ],
)
def test_schedules(settings: dict[str, Any], factors: dict[int, float]) -> None:
    run_config = config(Path(), **{"num_steps": 10, "warmup_steps": 2, **settings})
    assert {step: compute_lr_multiplier(run_config, step) for step in factors} == pytest.approx(
        factors
    )


def test_one_cycle_matches_pytorch() -> None:
    run_config = config(Path(), num_steps=20, warmup_steps=6, lr_schedule="one_cycle")
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)
    theirs = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=20, pct_start=0.3)
    for step in range(20):
        assert compute_lr_multiplier(run_config, step) == pytest.approx(theirs.get_last_lr()[0]), (
            step
        )
        optimizer.step()
        if step < 19:
            theirs.step()


def test_raw_weights_are_exported_without_ema(tmp_path: Path) -> None:
    run_config = config(tmp_path, ema_decay=None, num_steps=3)
    run(run_config)
    (last,) = (run_config.log_dir / "checkpoints").iterdir()
    assert {file.name for file in last.iterdir()} == {
        *("weights.safetensors", "optimizer.safetensors", "state.json")
    }
    final = load_file(run_config.log_dir / "final/model.safetensors")
    for name, tensor in load_file(last / "weights.safetensors").items():
        assert torch.equal(final[name], tensor)


def test_bf16_computes_in_bf16_and_keeps_float32_weights(tmp_path: Path) -> None:
    full = curve(run(config(tmp_path / "full")))
    run_config = config(tmp_path, mixed_precision="bf16")
    mixed = curve(run(run_config))
    differences = [abs(mixed[step][0] / full[step][0] - 1) for step in full]
    assert 1e-6 < max(differences) < 0.05
    last = run_config.log_dir / "checkpoints/00000008"
    for name in ("weights", "optimizer", "average"):
        tensors = load_file(last / f"{name}.safetensors").values()
        assert {tensor.dtype for tensor in tensors} == {torch.float32}


def test_gradient_checkpointing_does_not_change_the_result(stages: Path) -> None:
    recomputed = load(stages, AUTOENCODER, "anew", "gradient_checkpointing=true")
    steps = train(prepared_task(recomputed), recomputed)
    first = [next(steps), next(steps)]
    steps.close()
    assert curve(first) == curve(metrics(stages / "autoencoder")[:2])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"gradient_accumulation": 3}, r"`batch_size` \(8\) must be divisible"),
        ({"gradient_accumulation": 16}, r"`batch_size` \(8\) must be divisible"),
        ({"gradient_checkpointing": True}, "does not support `gradient_checkpointing`"),
        pytest.param(
            {"mixed_precision": "fp16"},
            "`mixed_precision: fp16` requires a GPU",
            marks=pytest.mark.skipif(torch.cuda.is_available(), reason="fp16 is for GPUs"),
        ),
        (
            {"optimizer": "muon", **ZERO["train_zero1"]},
            "`optimizer: muon` needs full weight matrices",
        ),
        ({"optimizer_args": {"lr": 1}}, "lr`.* adamw.* top-level"),
        ({"optimizer": "sgd", "optimizer_args": {"momentun": 1}}, "did you mean momentum"),
        ({"optimizer": "sgd", "optimizer_args": {"nesterov": True}}, "requires a momentum"),
        ({"optimizer_args": {"differentiable": True}}, "Invalid `optimizer_args` for adamw"),
        pytest.param(
            {"optimizer_args": {"capturable": True}},
            "Invalid `optimizer_args` for adamw",
            marks=pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU supports it"),
        ),
        (
            {"optimizer": "muon", "optimizer_args": {"a": 1}},
            "muon` does not support `optimizer_args`",
        ),
        ({"fsdp": True, **ZERO["train_zero1"]}, "`fsdp` and `deepspeed_config`"),
        (ZERO["train_zero3"], "`ema_decay`.* stage 3"),
    ],
)
def test_invalid_settings_are_rejected(
    tmp_path: Path, settings: dict[str, Any], message: str
) -> None:
    if IS_WINDOWS and "deepspeed_config" in settings:
        message = "DeepSpeed.* Windows"
    with pytest.raises(ConfigError, match=message):
        run(config(tmp_path, **settings))
    assert not read_files(tmp_path)


def test_ema_decay_warms_up(tmp_path: Path) -> None:
    """The decays are 0, 1 - 2^-0.75, and then capped at `ema_decay`."""
    weight = nn.Parameter(torch.zeros(1))
    average = make_ema({"weight": weight}, config(tmp_path, ema_decay=0.5))
    assert average is not None
    found = []
    for _ in range(3):
        weight.data += 1
        average.step([weight])
        found.append(average.shadow_params[0].item())
    assert found == pytest.approx([1, 0.4054 * 1 + 0.5946 * 2, 0.5 * 1.5946 + 0.5 * 3], abs=1e-3)
