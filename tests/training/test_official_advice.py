"""Tests that follow the advice printed under the official configs and scripts."""

import json
import re
import shutil
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch

from demo_t2v.cli.memory_advice import suggest_memory_settings
from demo_t2v.config import load
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training import requirements
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config
from demo_t2v.training.recipe import runner
from demo_t2v.training.trainer import TrainingStopped
from helpers import in_process, tiny_task, tiny_training
from helpers.program import ROOT
from launch import split

RECIPE = Path("configs/t2v_train_deepspeed.yaml")
JSON = Path("ds_configs/ds_config_train.json")
TOTAL, MICRO = "train_batch_size", "train_micro_batch_size_per_gpu"
STEPS = "gradient_accumulation_steps"


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("configs", "ds_configs", "data/webvid"):
        shutil.copytree(ROOT / name, name)


@pytest.fixture
def train(flat_folder, quick_models):  # noqa: ARG001
    """A function that runs one step of the official training script."""
    JSON.write_text(json.dumps({MICRO: 2, STEPS: 1}))
    short = "num_steps=1 num_frames=2 resolution=16 tensorboard=off preview_prompts=[] "
    short += "regularization_weight=0 text_motion_weight=0 stop_grad_index=0"
    words = ["train", str(RECIPE), f"pretrained={flat_folder}", *short.split()]
    return lambda *more: in_process.run(Path(), *split([*words, *more])[1])


def follow(message):
    """Write the advised values to the JSON file, and return the advised overrides."""
    values = {key: int(value) for key, value in re.findall(r'`"(\w+)": (\d+)`', message)}
    JSON.write_text(json.dumps(json.loads(JSON.read_text("utf-8")) | values))
    return re.findall(r"\w+=[\w.]+", message)


@pytest.mark.parametrize("world", [1, 8])
@pytest.mark.parametrize(
    "sizes",
    [
        {MICRO: 4, STEPS: 4},
        {MICRO: 4},
        {MICRO: 4, STEPS: "auto"},
        {STEPS: 2},
        {TOTAL: 64},
        {TOTAL: 64, MICRO: 4},
        {TOTAL: 64, MICRO: "auto", STEPS: 2},
        dict.fromkeys((TOTAL, MICRO, STEPS), "auto"),
        {"gradient_clipping": 1},
    ],
)
def test_memory_advice_keeps_the_batch_and_the_step_counts(monkeypatch, world, sizes):
    monkeypatch.setenv("WORLD_SIZE", str(world))
    monkeypatch.setenv("RANK", "0")
    JSON.write_text(json.dumps(sizes))
    before = apply_deepspeed_config(load(AnyTrainConfig, RECIPE), world)
    overrides = follow(suggest_memory_settings(before))
    after = apply_deepspeed_config(load(AnyTrainConfig, RECIPE, overrides), world)
    assert dict(after) == dict(before) | {"gradient_accumulation": before.batch_size // world}
    assert suggest_memory_settings(after) == "Lower `num_frames` (16) or `resolution` (256)."


@pytest.mark.slow
def test_run_fits_after_the_json_is_edited(train, monkeypatch):
    pytest.importorskip("deepspeed")
    forward = DemoUNet.forward

    def fit_one_clip(unet, sample, *args, **options):
        if len(sample) > 1:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return forward(unet, sample, *args, **options)

    monkeypatch.setattr(DemoUNet, "forward", fit_one_clip)
    failed = train()
    assert failed.returncode == 1, failed.stderr
    done = train(*follow(failed.stderr.splitlines()[-1]))
    assert done.returncode == 0, done.stderr


def test_recipe_advice_keeps_the_batch_of_the_json(tmp_path):
    JSON.write_text(json.dumps({MICRO: 3, STEPS: 7}))
    shutil.copy("configs/tiny/demo.yaml", "demo.yaml")
    stages = "[{name: demo, description: DEMO, minutes: 1}]"
    Path("recipe.yaml").write_text(f"out: runs/tiny\nstages: {stages}\nmodels: {{}}")
    with patch.multiple(
        runner, check_requirements=Mock(), train_stage=Mock(side_effect=MemoryError)
    ):
        failed = in_process.run(
            tmp_path, "train", "--recipe=recipe.yaml", f"deepspeed_config={JSON}"
        )
    overrides = follow(failed.stderr.splitlines()[-1])
    assert json.loads(JSON.read_text("utf-8")) == {MICRO: 1, STEPS: 21}, failed.stderr
    assert all(f"demo.{override}" in failed.stderr for override in overrides)


def test_other_tasks_name_the_batch_size_in_the_json(tmp_path):
    config = tiny_training.config(tmp_path, deepspeed_config=JSON)
    assert suggest_memory_settings(config) == f"Halve `{MICRO}` in {JSON}."


@pytest.mark.slow
def test_diverged_run_trains_with_lower_rates_in_the_json(tmp_path):
    pytest.importorskip("deepspeed")
    settings = {
        "optimizer": {"type": "Adam", "params": {"lr": 1e30}},
        "scheduler": {"type": "OneCycle", "params": {"cycle_min_lr": 1e29, "cycle_max_lr": 1e30}},
    }

    def run():
        JSON.write_text(json.dumps(settings))
        config = tiny_training.config(tmp_path, deepspeed_config=JSON)
        return tiny_task.run(apply_deepspeed_config(config, 1))

    with pytest.raises(TrainingStopped, match=JSON.name) as stopped:
        run()
    for section, key in re.findall(r"`(\w+)\.params\.(\w+)`", str(stopped.value)):
        settings[section]["params"][key] /= 1e32
    assert len(run()) == 8


@pytest.mark.parametrize(
    "fault", [{"lr": 1e30}, {"poison": range(24, 64, 4)}], ids=["diverged", "skipped"]
)
def test_renaming_the_run_starts_over(tmp_path, fault):
    tiny_task.run(tiny_training.config(tmp_path, num_steps=2))
    with pytest.raises(TrainingStopped) as stopped:
        tiny_task.run(tiny_training.config(tmp_path, **fault))
    Path(re.search(r"rename (.+?)( to start over)?\.$", str(stopped.value))[1]).rename("old")
    assert len(tiny_task.run(tiny_training.config(tmp_path))) == 8


def test_script_trains_without_deepspeed_and_with_a_caption_column(train):
    Path("data/webvid/train_sample.csv").write_text("videoid,a,b\n1,a dog runs,a cat sits\n")
    with patch.object(requirements, "find_spec", return_value=None):
        overrides = follow(train().stderr.splitlines()[-1])
    assert "--caption-column" in train(*overrides).stderr
    done = train(*overrides, "--caption-column", "b")
    assert done.returncode == 0, done.stderr


def test_script_overwrites_videos(tmp_path, flat_folder):
    Path("a.csv").write_text("id,prompt\n1,a car\n")
    words = ["generate", "configs/t2v_inference_deepspeed.yaml", f"pretrained={flat_folder}"]
    words += ["ddim_timesteps=1", "infer_dataset.repeat_times=1", "infer_dataset.csv_path=a.csv"]
    assert in_process.run(tmp_path, *split(words)[1]).returncode == 0
    words.append("guide_scale=5")
    assert "Pass --overwrite" in in_process.run(tmp_path, *split(words)[1]).stderr
    for advice in (["--out", "new"], ["--overwrite"]):
        assert in_process.run(tmp_path, *split([*words, *advice])[1]).returncode == 0


def test_diverged_motion_token_names_its_flag(tmp_path, flat_folder):
    words = ["learn-motion", "data/webvid/videos/1.mp4", "--name", "hop", "--steps", 2]
    words += ["--model", flat_folder, "--lr"]
    assert "--lr below 1e+30" in in_process.run(tmp_path, *words, 1e30).stderr
    assert in_process.run(tmp_path, *words, 0.01).returncode == 0
