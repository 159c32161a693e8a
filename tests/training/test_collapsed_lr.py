"""The warning about a zero that collapses the learning rate of `one_cycle`."""

import json

import pytest

from demo_t2v.config import load
from demo_t2v.synthetic.sprites.export import write_sprite_dataset
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.lora_config import write_lora_config
from demo_t2v.training.optimizers import compute_lr_multiplier, warn_about_collapsed_lr
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.training.recipe.scratch_stages import SIZES, build_stage_configs
from helpers.program import ROOT
from helpers.systems import needs_deepspeed


def read(*overrides):
    return load(AnyTrainConfig, ROOT / "configs/train.yaml", overrides)


@pytest.mark.parametrize(
    ("override", "rate", "steps"),
    [
        ("warmup_steps=0", "1e-05", "49,999"),
        ("lr_floor=0", "0", "46,000"),
    ],
)
def test_zero_is_reported_and_the_advice_restores_the_rate(caplog, override, rate, steps):
    warn_about_collapsed_lr(read(override))
    (message,) = caplog.messages
    assert {rate, steps, "50,000"} <= {*message.split()}
    assert "`lr_schedule=cosine`" in message
    repaired = read(override, "lr_schedule=cosine")
    warn_about_collapsed_lr(repaired)
    assert caplog.messages == [message]
    assert compute_lr_multiplier(repaired, 10_000) > 0.9


@pytest.mark.parametrize(
    "overrides",
    [
        "",
        "num_steps=1",
        "num_steps=1 warmup_steps=0",
        "lr_floor=0 warmup_steps=25000 num_steps=50001",
        "lr_floor=1 warmup_steps=0",
        "lr_floor=null warmup_steps=0",
    ],
)
def test_schedules_that_do_not_collapse_are_silent(caplog, overrides):
    warn_about_collapsed_lr(read(*overrides.split()))
    assert not caplog.messages


@pytest.mark.parametrize("overrides", [(), ("num_steps=1",)])
def test_shipped_and_generated_configs_are_silent(tmp_path, monkeypatch, caplog, overrides):
    monkeypatch.chdir(ROOT)
    configs = [load(AnyTrainConfig, "configs/t2v_train_deepspeed.yaml", overrides)]
    for file in ROOT.glob("configs/*/recipe.yaml"):
        recipe = Recipe.read(file, overrides, tmp_path)
        configs += map(recipe.load_stage, recipe.config.stages)
    monkeypatch.chdir(tmp_path)
    write_sprite_dataset(tmp_path / "clips", 2, resolution=32, frames=4)
    file = write_lora_config(tmp_path / "clips", overrides=overrides)
    configs.append(load(AnyTrainConfig, file, overrides))
    caplog.clear()
    for config in configs:
        warn_about_collapsed_lr(config)
    assert not caplog.messages
    for size in SIZES:  # as `--from-scratch` writes them
        stages = build_stage_configs(tmp_path, size, 8, 16, []).values()
        assert all(stage.get("lr_floor") is None for stage in stages)


@needs_deepspeed
@pytest.mark.parametrize("section", [{}, {"scheduler": {"type": "WarmupLR", "params": {}}}])
def test_scheduler_in_the_json_silences_the_warning(tmp_path, flat_folder, caplog, section):
    file = tmp_path / "deepspeed.json"
    file.write_text(json.dumps({"zero_optimization": {"stage": 0}, **section}), "utf-8")
    paths = (f"deepspeed_config={file}", f"base={flat_folder}", f"log_dir={tmp_path / 'run'}")
    losses = ("text_motion_weight=0", "regularization_weight=0")
    prepare_config(read(*paths, *losses, "mixed_precision=no", "lr_floor=0"))
    assert ("holds the learning rate" in caplog.text) == (not section)
