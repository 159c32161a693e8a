"""Tests for the recipe runner, its time budget and the recipes of the built-in models."""

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from demo_t2v.config import load
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.operating_system import IS_FORK_SAFE
from demo_t2v.training.config import AnyTrainConfig, resolve_models
from demo_t2v.training.data import samples
from demo_t2v.training.optimizers import compute_lr_multiplier
from demo_t2v.training.recipe import config as recipe_config
from demo_t2v.training.recipe import runner, scratch_stages
from demo_t2v.training.recipe.budget import MEASURING, TimeBudget, rescale_schedule
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.training.recipe.runner import run_recipe
from demo_t2v.training.tasks import make_task
from helpers.datasets import LATENTS, configure
from helpers.program import ROOT
from helpers.run_files import list_warnings, refused
from helpers.stages import assert_same_weights
from helpers.tiny_task import run
from helpers.tiny_training import config as tiny_config


def read(name: str, out: Path, *overrides: str) -> Recipe:
    return Recipe.read(ROOT / "configs" / name / "recipe.yaml", overrides, out)


def load_stages(recipe: Recipe) -> dict[str, Any]:
    return {stage.name: recipe.load_stage(stage) for stage in recipe.config.stages}


def write_checkpoint(log_dir: Path, step: int) -> None:
    """Give a stage an intact checkpoint of `step`."""
    config = tiny_config(log_dir.parent, num_steps=1, warmup_steps=0)
    run(config.model_copy(update={"log_dir": log_dir}))
    shutil.rmtree(log_dir / "final")
    (log_dir / "checkpoints/00000001").rename(log_dir / f"checkpoints/{step:08d}")


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make recipes, but nothing else, see a GPU and 16 cores."""
    monkeypatch.setattr(recipe_config, "is_cpu_training", lambda: False)
    monkeypatch.setattr(recipe_config, "count_cpus", lambda: 16)


def test_overrides_reach_the_stages_that_have_the_key(tmp_path: Path) -> None:
    stages = load_stages(read("toys", tmp_path, "seed=7", "p_zero=0.5", "demo.seed=8"))
    assert (stages["text"].seed, stages["stills"].seed, stages["demo"].seed) == (7, 7, 8)
    assert stages["stills"].p_zero == 0.5
    assert stages["demo"].base == tmp_path / "paths/final"
    for override in ("nonsense=1", "text.p_zero=0.5"):
        with pytest.raises(ConfigError, match=r"nonsense|p_zero"):
            read("toys", tmp_path, override)


@pytest.mark.parametrize("slowdown", [0.4, 1, 3])
@pytest.mark.parametrize("change_at", [200, 500])
def test_stage_ends_on_time_with_a_decayed_learning_rate(
    tmp_path: Path, slowdown: float, change_at: float
) -> None:
    """The speed changes before or during the decay, on a simulated clock."""
    (tmp_path / "demo.yaml").write_bytes((ROOT / "configs/tiny/demo.yaml").read_bytes())
    stages = "[{name: demo, description: DEMO, minutes: 200}]"
    text = f"out: runs/tiny\nstages: {stages}\nmodels: {{final: {{stage: demo}}}}"
    (tmp_path / "recipe.yaml").write_text(text)
    recipe, now = recipe_config.Recipe.read(tmp_path / "recipe.yaml", (), tmp_path), [0.0]
    (stage,) = recipe.config.stages
    budget = TimeBudget(recipe, minutes=10, clock=lambda: now[0])
    config, step, rates = recipe.load_stage(stage, budget.start_stage(stage)), 0, []
    while step < config.num_steps:
        rates.append(compute_lr_multiplier(config, step))
        pace = 0.5 * (slowdown if now[0] > change_at else 1)
        now[0], step = now[0] + pace, step + 1
        if step % config.log_interval == 0:
            left = pace * (config.num_steps - step)
            record = {"step": step, "seconds_per_step": pace, "seconds_left": left}
            if plan := budget.update(stage, config, record):
                config = recipe.load_stage(stage, plan)
    assert now[0] == pytest.approx(600, rel=0.08)
    assert rates[-1] < 0.03
    changes = torch.tensor(rates[20:]).diff()
    assert changes.min() > -0.03
    assert changes.max() < 0.002
    saved = json.loads((tmp_path / "plan.json").read_text("utf-8"))
    assert saved["demo"][0] == f"num_steps={step}"


@pytest.mark.parametrize("override", ["log_dir=again", "clips.log_dir=OUT/details/../poses"])
def test_stages_cannot_share_a_folder(tmp_path: Path, override: str) -> None:
    with refused(tmp_path, "poses", "`log_dir`", error=ConfigError):
        read("tiny", tmp_path, override.replace("OUT", tmp_path.as_posix()))


@pytest.mark.parametrize(
    ("seconds", "overrides", "expected"),
    [(20, [], [0, 1, 1]), (9, [], [0, 0, 0]), (20, ["num_steps=2"], [0, 0, 0])],
)
def test_slow_encoding_is_reported_while_it_runs(
    world, tmp_path, monkeypatch, caplog, seconds, overrides, expected
):
    """The stage has one minute, and each of three clips takes `seconds` on a simulated clock."""
    now, warnings = [0], []

    def encode(_config, on_clip):
        for clip in range(3):
            now[0] += seconds
            on_clip(clip)
            warnings.append(sum("--minutes" in text for text in list_warnings(caplog)))
        raise KeyboardInterrupt

    monkeypatch.setattr("demo_t2v.training.data.feature_cache.prepare_feature_cache", encode)
    monkeypatch.setattr(runner, "TimeBudget", partial(TimeBudget, clock=lambda: now[0]))
    configure(world, tmp_path)
    stages = [{"name": "train", "description": "DEMO", "minutes": 1}]
    file = tmp_path / "recipe.yaml"
    file.write_text(yaml.safe_dump({"out": str(tmp_path), "stages": stages, "models": {}}))
    with pytest.raises(KeyboardInterrupt):
        list(run_recipe(Recipe.read(file, overrides), minutes=1))
    assert warnings == expected


@pytest.mark.parametrize(
    ("spent", "overrides", "count"), [(290, [], 0), (310, [], 1), (999, ["num_steps=2"], 0)]
)
def test_losing_most_of_the_time_logs_one_warning(tmp_path, caplog, spent, overrides, count):
    recipe = read("tiny", tmp_path, *overrides)
    budget = TimeBudget(recipe, minutes=10, spent=spent, clock=lambda: 0.0)
    for stage in recipe.config.stages:
        budget.start_stage(stage)
    assert ["--minutes" in text for text in list_warnings(caplog)] == [True] * count


def test_resuming_near_the_end_does_not_warn_about_the_time(tmp_path, caplog):
    recipe = read("tiny", tmp_path)
    *finished, last = recipe.config.stages
    for stage in finished:
        recipe.get_final_folder(stage.name).mkdir(parents=True)
    write_checkpoint(tmp_path / last.name, recipe.load_stage(last).num_steps - 1)
    budget = TimeBudget(recipe, minutes=10, spent=20)
    budget.start_stage(last)
    assert budget.get_remaining_seconds() == 0
    assert not list_warnings(caplog)


def test_advice_after_an_overrun_restores_the_time_of_later_stages(tmp_path, caplog):
    recipe = read("tiny", tmp_path, "poses.num_steps=20000")
    now = [0.0]
    budget = TimeBudget(recipe, minutes=10, clock=lambda: now[0])
    for stage in recipe.config.stages:
        budget.start_stage(stage)
        recipe.get_final_folder(stage.name).mkdir(parents=True)
        now[0] += 3600
    (warning,) = caplog.messages
    named = [folder for folder in tmp_path.iterdir() if str(folder) in warning]
    assert sorted(folder.name for folder in named) == ["clips", "details"]
    for folder in named:
        shutil.rmtree(folder)
    minutes = [stage.minutes for stage in recipe.config.stages]
    budget = TimeBudget(recipe, minutes=10, clock=lambda: now[0])
    assert budget.get_remaining_seconds() == pytest.approx(600 * sum(minutes[1:]) / sum(minutes))


def test_deleted_stage_does_not_keep_its_planned_steps(tmp_path: Path) -> None:
    recipe = read("tiny", tmp_path)
    plan = ["num_steps=3", "warmup_steps=0", "decay_steps=1"]
    (tmp_path / "plan.json").write_text(json.dumps({"poses": plan, "details": plan}))
    write_checkpoint(tmp_path / "poses", 1)
    budget = TimeBudget(recipe, minutes=10)
    assert [budget.start_stage(stage) for stage in recipe.config.stages[:2]] == [plan, MEASURING]


def test_overdue_stage_without_decay_is_not_extended(tmp_path: Path) -> None:
    config = load_stages(read("tiny", tmp_path, "num_steps=1010", "decay_steps=0"))["clips"]
    assert rescale_schedule(config, config, step=1000, steps_left=-50).num_steps == 1010


def test_time_is_divided_among_the_unfinished_stages(tmp_path: Path) -> None:
    recipe = read("toys", tmp_path)  # 505 minutes, of which the first two stages take 110
    for name in ("decoder", "encoder"):
        (tmp_path / name / "final").mkdir(parents=True)
    budget = TimeBudget(recipe, minutes=505, clock=lambda: 0.0)
    assert budget.get_remaining_seconds() == pytest.approx(60 * 395)
    text = recipe.config.stages[2]
    config = recipe.load_stage(text, budget.start_stage(text))
    for step in (2, 4, 6):
        record = {"step": step, "seconds_per_step": 0.8, "seconds_left": 0}
        plan = budget.update(text, config, record)
    # 20 minutes are 1,500 more steps. The config has 30 warmup and 700 decay steps per 3,000.
    assert plan[:3] in (
        [f"num_steps={steps}", "warmup_steps=15", "decay_steps=351"] for steps in (1505, 1506)
    )


@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("name", ["sprites", "toys"])
def test_gpu_overrides_apply_to_every_stage(tmp_path: Path, name: str) -> None:
    recipe = read(name, tmp_path)
    for config in load_stages(recipe).values():
        assert (config.mixed_precision, config.num_workers) == ("bf16", 14 * IS_FORK_SAFE)
        # encode_in_step cannot be combined with a feature cache.
        assert not (getattr(config, "encode_in_step", False) and config.latents)
    assert sum(map(recipe.get_relative_duration, recipe.config.stages)) == 100


@pytest.mark.slow
@pytest.mark.usefixtures("gpu")
@pytest.mark.parametrize("name", ["toys/stills", "toys/paths", "toys/demo", "tiny/clips"])
def test_denoiser_stages_accept_the_gpu_overrides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The built-in `toys` replaces the earlier stages, and only the device check sees a GPU."""
    monkeypatch.setattr(samples, "get_process_device", lambda: "cuda:0")
    recipe_name, stage_name = name.split("/")
    recipe = read(recipe_name, tmp_path)
    (stage,) = [stage for stage in recipe.config.stages if stage.name == stage_name]
    keys = ["autoencoder=toys", "clip=toys", "train_dataset.clips=2"]
    keys += [] if stage_name == "stills" else ["base=toys"]
    task = make_task(resolve_models(recipe.load_stage(stage, keys)))
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        assert task.loss(task.batch(range(1)))[0].isfinite()


@pytest.mark.parametrize("on_cpu", [True, False])
def test_tiny_recipe_keeps_its_precision_and_losses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_cpu: bool
) -> None:
    monkeypatch.setattr(recipe_config, "is_cpu_training", lambda: on_cpu)
    config = load_stages(read("tiny", tmp_path))["clips"]
    shipped = load(AnyTrainConfig, ROOT / "configs/tiny/clips.yaml")
    assert (config.mixed_precision, config.log_dir) == ("bf16", tmp_path / "clips")
    assert config.base == tmp_path / "details/final"
    for key in ("text_motion_weight", "video_motion_weight", "batch_size", "lr"):
        assert getattr(config, key) == getattr(shipped, key)


@pytest.mark.parametrize(
    ("flags", "amx"),
    [("avx512_bf16", False), ("amx_bf16", False), ("avx512_bf16 amx_bf16", True)],
)
def test_cpu_with_amx_trains_in_bf16(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: str, amx: bool
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: dict.fromkeys(flags.split(), True))
    stages = load_stages(read("sprites", tmp_path))
    in_bf16 = {name for name, config in stages.items() if config.mixed_precision == "bf16"}
    assert in_bf16 == (stages.keys() - {"clip", "motion-encoder"} if amx else set())


@pytest.mark.parametrize(
    ("capability", "precision"), [("amx_bf16", "no"), ("avx512_bf16", "bf16"), ("avx2", "no")]
)
def test_from_scratch_precision_follows_the_cpu(monkeypatch, capability, precision):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {capability: True})
    assert scratch_stages.choose_precision() == precision


@pytest.mark.parametrize(
    ("device", "has_bf16", "precision"),
    [("cuda:0", True, "bf16"), ("cuda:0", False, "no"), ("mps:0", True, "no")],
)
def test_from_scratch_precision_follows_the_gpu(monkeypatch, device, has_bf16, precision):
    monkeypatch.setattr(scratch_stages, "is_cpu_training", lambda: False)
    monkeypatch.setattr(scratch_stages, "get_process_device", lambda: device)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: has_bf16)
    assert scratch_stages.choose_precision() == precision


@pytest.mark.slow
def test_new_stage_replaces_the_final_model_and_keeps_the_old_one(world, tmp_path, caplog):
    def train(*names):
        stages = [{"name": name, "description": name, "minutes": 1} for name in names]
        content = {
            "out": str(tmp_path),
            "stages": stages,
            "models": {"final": {"stage": names[-1]}},
        }
        file = tmp_path / "recipe.yaml"
        file.write_text(yaml.safe_dump(content), encoding="utf-8")
        list(run_recipe(Recipe.read(file, [*LATENTS, "latents=null"])))

    configure(world, tmp_path)
    more = yaml.safe_load((tmp_path / "train.yaml").read_text("utf-8"))
    more |= {"log_dir": str(tmp_path / "more"), "base": str(tmp_path / "train/final")}
    (tmp_path / "more.yaml").write_text(yaml.safe_dump(more), encoding="utf-8")
    train("train")
    train("train", "more")
    assert "final-previous-1" in caplog.text
    assert_same_weights(tmp_path / "final/unet", tmp_path / "more/final/unet")
    assert_same_weights(tmp_path / "final-previous-1/unet", tmp_path / "train/final/unet")
    shutil.rmtree(tmp_path / "train")
    train("train", "more")
    assert not [*tmp_path.glob("more/previous-*")]  # its base has the same weights again
    assert not (tmp_path / "final-previous-2").exists()


@pytest.mark.parametrize(
    ("override", "interval"),
    [
        ("save_ckp_interval=7", 7),
        ("text.save-ckp-interval=7", 7),
        ("demo.save_ckp_interval=7", 150),
    ],
)
def test_time_budget_keeps_an_explicit_checkpoint_interval(tmp_path, override, interval):
    recipe = read("toys", tmp_path, override)
    text = recipe.config.stages[2]
    budget = TimeBudget(recipe, minutes=505, clock=lambda: 0.0)
    config = recipe.load_stage(text, budget.start_stage(text))
    for step in (2, 4, 6):
        record = {"step": step, "seconds_per_step": 0.8, "seconds_left": 0}
        plan = budget.update(text, config, record)
    assert recipe.load_stage(text, plan).save_ckp_interval == interval
