"""Tests for how training and inference read DeepSpeed JSON configs."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.inference.backends.deepspeed import read_deepspeed_config
from demo_t2v.training.distributed.deepspeed_config import (
    apply_deepspeed_config,
    build_deepspeed_settings,
)
from demo_t2v.training.lion import Lion
from demo_t2v.training.requirements import check_requirements
from helpers.program import ROOT
from helpers.systems import needs_deepspeed, needs_launcher
from helpers.tiny_task import run
from helpers.tiny_training import SMALL_BUCKET, config, curve, launch, zero

ONE_CYCLE = {
    "type": "OneCycle",
    "params": {
        "cycle_first_step_size": 2000, "cycle_first_stair_count": 1000,
        "cycle_second_step_size": 2000, "cycle_second_stair_count": 1000,
        "decay_step_size": 10000, "cycle_min_lr": 1e-5, "cycle_max_lr": 5e-5,
        "decay_lr_rate": 0.001, "cycle_min_mom": 0.85, "cycle_max_mom": 0.99,
    },
}  # fmt: skip
PUBLISHED: dict[str, Any] = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 4,
    "gradient_clipping": 0.5,
    "optimizer": {"type": "Adam", "params": {"lr": 5e-5, "betas": [0.9, 0.999], "eps": 1e-7}},
    "scheduler": ONE_CYCLE,
    "fp16": {"enabled": True, "auto_cast": True},
}
INFERENCE = InferenceConfig(device="cpu", batch_size=3)


@needs_deepspeed
def test_json_settings_override_the_config(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = zero(tmp_path, **PUBLISHED)
    merged = apply_deepspeed_config(config(tmp_path, deepspeed_config=file), 2)
    assert (merged.batch_size, merged.gradient_accumulation, merged.grad_clip) == (32, 4, 0.5)
    assert (merged.lr, merged.betas, merged.eps) == (5e-5, (0.9, 0.999), 1e-7)
    assert merged.weight_decay == 0  # the default of DeepSpeed's Adam
    assert merged.num_steps == 8
    settings, rates = build_deepspeed_settings(merged, 2)
    assert settings["train_batch_size"] == 32
    assert settings["train_micro_batch_size_per_gpu"] == 4
    assert settings["bf16"] == {"enabled": False}
    assert not {"optimizer", "scheduler"} & settings.keys()
    assert rates is not None
    on_gpu = torch.cuda.is_available()
    assert merged.mixed_precision == ("fp16" if on_gpu else "no")
    assert settings["fp16"]["enabled"] is on_gpu
    assert any(str(file) in text and "float32" in text for text in caplog.messages) is not on_gpu


def test_overridden_yaml_keys_are_reported_in_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = zero(tmp_path, **PUBLISHED | {"fp16": {"enabled": False}, "bf16": {"enabled": True}})
    same = {"weight_decay": 0.0, "betas": (0.9, 0.999), "lr_schedule": "one_cycle"}
    apply_deepspeed_config(config(tmp_path, batch_size=16, deepspeed_config=file, **same), 1)
    assert caplog.messages == [
        f"{file} overrides the YAML: lr 5e-05 instead of 0.01, OneCycle instead of lr_schedule "
        "one_cycle, OneCycle instead of warmup_steps 2"
    ]
    caplog.clear()
    auto = {key: "auto" for key in PUBLISHED if key.startswith(("train", "gradient"))}
    for unchanged in (config(tmp_path, deepspeed_config=zero(tmp_path, **auto)), config(tmp_path)):
        assert apply_deepspeed_config(unchanged, 1) == unchanged
    assert caplog.messages == []


@needs_deepspeed
def test_one_cycle_schedule_matches_deepspeed(tmp_path: Path) -> None:
    merged = apply_deepspeed_config(
        config(tmp_path, deepspeed_config=zero(tmp_path, **PUBLISHED)), 1
    )
    _, rates = build_deepspeed_settings(merged, 1)
    assert rates is not None
    expected = {  # from 1e-5 to 5e-5 and back, then a slow decay
        0: (0.2, 0.99), 1000: (0.6, 0.92), 2000: (1.0, 0.85), 3000: (0.6, 0.92),
        4000: (0.2, 0.99), 14_000: (0.2 / 1.001, 0.99), 1: (0.2, 0.99),
    }  # fmt: skip
    for step, (factor, momentum) in expected.items():  # the schedule is stateless
        found, betas = rates(step)
        assert found == pytest.approx(factor), step
        assert betas == pytest.approx((momentum, 0.99)), step


@needs_deepspeed
def test_auto_values_come_from_the_yaml(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Uses the example from the transformers docs. Other keys get DeepSpeed's defaults."""
    auto = dict.fromkeys(("lr", "betas", "eps", "weight_decay"), "auto")
    warmup = dict.fromkeys(("warmup_min_lr", "warmup_max_lr", "warmup_num_steps"), "auto")
    offload = {"device": "auto", "pin_memory": True}
    settings = {
        "fp16": {"enabled": "auto", "loss_scale": 0},
        "bf16": {"enabled": "auto"},
        "optimizer": {"type": "AdamW", "params": auto | {"bias_correction": True, "fused": True}},
        "zero_optimization": {
            "stage": 2, "reduce_bucket_size": "auto", "overlap_comm": True,
            "offload_optimizer": offload,
        },
    }  # fmt: skip
    whole = {"type": "WarmupDecayLR", "params": warmup | {"total_num_steps": "auto"}}
    linear = {"params": warmup | {"warmup_type": "linear"}, "type": "WarmupLR"}
    for scheduler, last in ((whole, 0.4), (linear, 1.0)):
        file = zero(tmp_path, **settings, scheduler=scheduler)
        run_config = config(tmp_path, deepspeed_config=file, warmup_steps=3)
        assert apply_deepspeed_config(run_config, 1) == run_config
        completed, rates = build_deepspeed_settings(run_config, 1)
        assert "auto" not in json.dumps(completed)
        assert completed["zero_optimization"] == {
            "stage": 2, "overlap_comm": True,
            "offload_optimizer": {"device": "none", "pin_memory": True},
        }  # fmt: skip
        assert rates is not None
        assert [rates(4)[0], rates(7)[0]] == pytest.approx([1.0, last])
    assert "overrides the YAML" not in caplog.text


def adam(**params: Any) -> dict[str, Any]:
    return {"optimizer": {"type": "Adam", "params": params}}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"zero_optimization": {"stage": 4}}, "`zero_optimization.stage` must be 0, 1, 2 or 3"),
        ({"train_batch_size": "8"}, "`train_batch_size` .*integer"),
        (
            {"train_batch_size": 9, "train_micro_batch_size_per_gpu": 2},
            r"`train_batch_size` must equal .* processes \(2\) = 8, but got 9",
        ),
        ({"gradient_accumulation_steps": 0}, "gradient_accumulation: .*greater than or equal to 1"),
        ({"gradient_clipping": -1}, "grad_clip: .*greater than or equal to 0"),
        (
            {"train_batch_size": 8, "train_micro_batch_size_per_gpu": 0},
            "`train_micro_batch_size_per_gpu` must be at least 1",
        ),
        ({"optimizer": []}, "`optimizer` and `optimizer.params` must be JSON objects"),
        (
            {"optimizer": {"type": "Lamb"}},
            "optimizer.type .*Adam, .*SGD.*'Lamb'",
        ),
        (
            adam(momentum=1),
            "optimizer.params.momentum is not supported.*: lr, betas, eps, weight_decay",
        ),
        (adam(bias_correction=False), "optimizer.params.bias_correction must be true"),
        (adam(lr="fast"), "lr: .*valid number"),
    ],
)
def test_invalid_settings_are_rejected(
    tmp_path: Path, settings: dict[str, Any], message: str
) -> None:
    file = zero(tmp_path, **settings)
    run_config = config(tmp_path, gradient_accumulation=2, deepspeed_config=file)
    with pytest.raises(ConfigError, match=f"{re.escape(str(file))}: {message}"):
        apply_deepspeed_config(run_config, 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"scheduler": {"type": "Cosine"}}, "scheduler.type .*OneCycle.*'Cosine'"),
        ({"scheduler": {"type": "OneCycle"}}, "Invalid scheduler.params .*cycle_min_lr"),
        (
            {"scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 0}}},
            "Invalid scheduler.params .*positive",
        ),
        (
            PUBLISHED,
            "sets .*training config",
        ),  # without `apply_deepspeed_config`
    ],
)
@needs_deepspeed
def test_settings_that_cannot_be_completed(
    tmp_path: Path, settings: dict[str, Any], message: str
) -> None:
    file = zero(tmp_path, **settings)
    with pytest.raises(ConfigError, match=f"{re.escape(str(file))}:? {message}"):
        build_deepspeed_settings(config(tmp_path, deepspeed_config=file), 1)


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        (
            {"type": "SGD", "params": {"lr": 0.1, "momentum": 0.9}},
            {"optimizer": "sgd", "lr": 0.1, "weight_decay": 0, "optimizer_args": {"momentum": 0.9}},
        ),
        ({"type": "Lion"}, {"optimizer": "lion", "lr": 1e-3, "betas": (0.9, 0.999)}),
        (adam(adam_w_mode=False, weight_decay=1)["optimizer"], {"optimizer": "adam"}),
        (adam(torch_adam=True, weight_decay=1)["optimizer"], {"optimizer": "adamw"}),
    ],
)
def test_optimizer_is_read_from_the_json(
    tmp_path: Path, optimizer: dict[str, Any], expected: dict[str, Any]
) -> None:
    file = zero(tmp_path, optimizer=optimizer)
    merged = apply_deepspeed_config(config(tmp_path, deepspeed_config=file), 1)
    assert merged.model_dump(include=set(expected)) == expected


@needs_deepspeed
def test_only_cpu_adam_needs_a_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "no-compiler")
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    offload = {"stage": 2, "offload_optimizer": {"device": "cpu"}}
    for settings in (
        adam(torch_adam=True),
        {"optimizer": {"type": "SGD"}},
        {"zero_force_ds_cpu_optimizer": False},
        {"zero_optimization": offload | {"stage": 0}},
    ):
        file = zero(tmp_path, **{"zero_optimization": offload} | settings)
        merged = apply_deepspeed_config(config(tmp_path, deepspeed_config=file), 1)
        check_requirements(merged)
        assert build_deepspeed_settings(merged, 1)[0]["zero_force_ds_cpu_optimizer"] is False
    file = zero(tmp_path, zero_optimization=offload, **adam())
    with pytest.raises(UserError, match=r'requires a C\+\+ compiler.*add "torch_adam": true'):
        check_requirements(config(tmp_path, deepspeed_config=file))


def test_lion_matches_a_hand_computed_update() -> None:
    weight = torch.nn.Parameter(torch.tensor([1.0, 1.0]))
    optimizer = Lion([weight], lr=0.1, betas=(0.9, 0.5), weight_decay=1.0)
    for gradient in ([1.0, 1.0], [-4.0, -5.0]):  # 0.9 * 0.5 + 0.1 * g changes sign in between
        weight.grad = torch.tensor(gradient)
        optimizer.step()
    assert weight.tolist() == pytest.approx([0.8 * 0.9 - 0.1, 0.8 * 0.9 + 0.1])


@needs_deepspeed
def test_stage_0_uses_the_optimizer_and_scheduler_of_the_json(tmp_path: Path) -> None:
    cycle = {"cycle_first_step_size": 3, "cycle_min_lr": 2e-3, "cycle_max_lr": 1e-2}
    file = zero(
        tmp_path,
        zero_optimization={"stage": 0},
        optimizer={"type": "SGD", "params": {"lr": 1e-2, "momentum": 0.9}},
        scheduler={"type": "OneCycle", "params": cycle},
    )
    from_json = apply_deepspeed_config(config(tmp_path / "json", deepspeed_config=file), 1)
    lines = run(from_json.model_copy(update={"num_steps": 4})) + run(from_json)
    from_yaml = config(
        tmp_path / "yaml", lr_schedule="one_cycle", warmup_steps=3, lr_floor=0.2, weight_decay=0,
        optimizer="sgd", optimizer_args={"momentum": 0.9},
    )  # fmt: skip
    for step, metrics in curve(run(from_yaml)).items():
        assert curve(lines)[step] == pytest.approx(metrics, rel=1e-4), step


@needs_launcher
@pytest.mark.slow
def test_other_optimizers_match_a_single_process(tmp_path: Path) -> None:
    """Each run is resumed with a new weight decay, which the checkpoint must not override."""
    first, second = [], []
    for name, stage, params in (
        ("SGD", 2, {"momentum": 0.9}),
        ("Lion", 3, {}),
        ("AdamW", 1, {"torch_adam": True}),
        ("RMSprop", 0, {}),
    ):
        (tmp_path / name).mkdir()
        sharding = {"stage": stage, "offload_optimizer": {"device": "cpu"}}
        file = zero(
            tmp_path / name,
            zero_optimization=sharding | SMALL_BUCKET,
            optimizer={"type": name, "params": params | {"lr": 0.01, "weight_decay": "auto"}},
        )
        shared = {"deepspeed_config": file, "ema_decay": None, "lr_schedule": "constant"}
        merged = apply_deepspeed_config(config(tmp_path / name, **shared), 2)
        first.append(merged.model_copy(update={"num_steps": 4}))
        second.append(merged.model_copy(update={"weight_decay": 2.0}))
    for *halves, lines in zip(first, second, launch(*first, *second), strict=False):
        alone = {"deepspeed_config": None, "log_dir": halves[0].log_dir.with_name("alone")}
        expected = curve([line for half in halves for line in run(half.model_copy(update=alone))])
        assert list(curve(lines)) == list(expected)
        for step, metrics in curve(lines).items():
            assert metrics == pytest.approx(expected[step], rel=1e-3), (halves[0].optimizer, step)


def test_json_that_is_not_an_object_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "list.json").write_text("[]")
    with pytest.raises(ConfigError, match="must contain a JSON object"):
        apply_deepspeed_config(config(tmp_path, deepspeed_config=tmp_path / "list.json"), 1)


@pytest.mark.parametrize("name", ["train_zero1", "train_zero2_offload", "train_zero3"])
def test_the_shipped_settings_are_completed(tmp_path: Path, name: str) -> None:
    file = ROOT / f"configs/deepspeed/{name}.json"
    run_config = config(tmp_path, batch_size=24, deepspeed_config=file)
    assert apply_deepspeed_config(run_config, 3) == run_config
    settings, rates = build_deepspeed_settings(run_config, 3)
    assert settings["train_micro_batch_size_per_gpu"] == 8
    assert "auto" not in json.dumps(settings)
    assert rates is None


@pytest.mark.parametrize(
    ("name", "stage"), [("inference", 0), ("inference_zero3", 3), ("inference_zero3_offload", 3)]
)
def test_shipped_inference_settings_are_read(name: str, stage: int) -> None:
    settings = read_deepspeed_config(ROOT / f"configs/deepspeed/{name}.json", INFERENCE)
    assert settings["zero_optimization"]["stage"] == stage
    assert settings["train_micro_batch_size_per_gpu"] == 3
    assert "bf16" not in settings


def test_inference_uses_the_configured_dtype(tmp_path: Path) -> None:
    file = tmp_path / "plain.json"
    file.write_text('{"bf16": {"enabled": "auto"}, "train_batch_size": "auto"}')
    settings = read_deepspeed_config(file, INFERENCE.model_copy(update={"dtype": "bfloat16"}))
    assert settings["bf16"] == {"enabled": True}
    assert settings["zero_optimization"] == {"stage": 0}
    assert "train_batch_size" not in settings


@pytest.mark.parametrize(
    ("content", "line"),
    [
        ([], "must contain a JSON object"),
        ({"zero_optimization": {"stage": 2}}, "stage` must be 0 or 3"),
        ({"optimizer": {"type": "Adam"}}, "applies only to training"),
        (
            {"fp16": {"enabled": True}},
            "`fp16`.*`dtype`",
        ),
        ({"bf16": True}, "`bf16` and `bf16.params` must be JSON objects"),
    ],
)
def test_invalid_inference_settings_are_rejected(tmp_path: Path, content: Any, line: str) -> None:
    file = tmp_path / "bad.json"
    file.write_text(json.dumps(content))
    with pytest.raises(ConfigError, match=f"^{re.escape(str(file))}.*{line}"):
        read_deepspeed_config(file, INFERENCE)


@pytest.mark.parametrize("change", [{"offload": "model"}, {"max_memory": 1}, {"lora": "a"}])
def test_inference_options_incompatible_with_deepspeed_are_rejected(
    change: dict[str, object],
) -> None:
    file = ROOT / "configs" / "deepspeed" / "inference.json"
    with pytest.raises(ConfigError, match=f"`{next(iter(change))}`"):
        read_deepspeed_config(file, INFERENCE.model_copy(update=change))


@needs_launcher
@pytest.mark.slow
def test_deepspeed_one_cycle_matches_the_built_in_schedule(tmp_path: Path) -> None:
    cycle = {"cycle_first_step_size": 3, "cycle_min_lr": 2e-3, "cycle_max_lr": 1e-2}
    scheduler = {"type": "OneCycle", "params": cycle | {"cycle_momentum": False}}
    file = zero(tmp_path, **adam(lr=1e-2), scheduler=scheduler, train_micro_batch_size_per_gpu=4)
    theirs = apply_deepspeed_config(config(tmp_path / "theirs", deepspeed_config=file), 2)
    (lines,) = launch(theirs)
    ours = config(
        tmp_path / "ours", lr_schedule="one_cycle", warmup_steps=3, lr_floor=0.2, weight_decay=0,
        betas=(0.9, 0.999),
    )  # fmt: skip
    alone = run(ours)
    rates = [0.002, 0.014 / 3, 0.022 / 3, 0.01, 0.022 / 3, 0.014 / 3, 0.002, 0.002]
    for curve_of in (lines, alone):
        assert [line["lr"] for line in curve_of] == pytest.approx(rates, rel=1e-3)
    for step, metrics in curve(lines).items():
        assert metrics == pytest.approx(curve(alone)[step], rel=1e-3), step


def test_generation_enables_fp16_for_the_default_dtype_of_a_gpu() -> None:
    file = ROOT / "configs/deepspeed/inference_zero3.json"
    settings = read_deepspeed_config(file, INFERENCE.model_copy(update={"dtype": "float16"}))
    assert settings["fp16"] == {"enabled": True}
    assert "bf16" not in settings


@needs_deepspeed
@pytest.mark.parametrize(
    ("folder", "enabled", "warns"),
    [("curves", True, True), ("curves", False, False), ("logs", True, False), (None, True, False)],
)
def test_overridden_tensorboard_folder_is_reported(tmp_path, caplog, folder, enabled, warns):
    file = zero(tmp_path, tensorboard={"enabled": enabled, "output_path": "./logs/"})
    merged = apply_deepspeed_config(config(tmp_path, deepspeed_config=file, tensorboard=folder), 1)
    expected = f"{file} overrides the YAML: tensorboard.output_path logs instead of curves"
    assert caplog.messages == [expected] * warns
    assert ("tensorboard" in build_deepspeed_settings(merged, 1)[0]) == (folder is not None)


@pytest.mark.parametrize("section", [False, True, "logs"])
def test_malformed_tensorboard_section_does_not_stop_training(tmp_path, section):
    file = zero(tmp_path, tensorboard=section)
    merged = apply_deepspeed_config(config(tmp_path, deepspeed_config=file, tensorboard="a"), 1)
    assert merged.tensorboard.name == "a"
