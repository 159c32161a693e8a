"""A value on the command line takes effect despite a DeepSpeed JSON, or is refused."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.data.video import write_video
from demo_t2v.training.distributed.deepspeed_conflicts import check_typed_keys
from demo_t2v.training.settings import Override, RunSettings, load_run
from helpers import in_process
from helpers.program import ROOT
from helpers.run_model import CONFIG, WEIGHTS, SumTask, read_weight
from helpers.systems import needs_deepspeed

pytestmark = needs_deepspeed

OFFICIAL = Path("configs/t2v_train_deepspeed.yaml")
FILE = Path("train.yaml")
BATCH = ["train_micro_batch_size_per_gpu", "gradient_accumulation_steps"]
SGD = {"optimizer": {"type": "SGD", "params": {"lr": 0.5, "momentum": 0.0}}}


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "configs", "configs")
    shutil.copytree(ROOT / "ds_configs", "ds_configs")


def list_named_keys(file, words, world=1):
    """Return the JSON keys that the refusal names."""
    request = load_run(file, words.split())
    try:
        check_typed_keys(request.config, request.typed_keys, world)
    except ConfigError as error:
        return re.findall("`(.*?)`", str(error).partition("Edit")[2])
    return []


def write_config(settings, base="tiny"):
    Path("deepspeed.json").write_text(json.dumps(settings), "utf-8")
    keys = {"num_steps": 2, "lr": 1, "base": str(base), "deepspeed_config": "deepspeed.json"}
    FILE.write_text(yaml.safe_dump(CONFIG | keys), "utf-8")


def scheduler(kind, **params):
    return {"scheduler": {"type": kind, "params": params}}


@pytest.mark.parametrize(
    ("words", "keys"),
    [
        ("lr=1e-4", ["optimizer.params.lr", "scheduler.params.cycle_max_lr"]),
        (
            "lr=1e-6",
            ["optimizer.params.lr", *(f"scheduler.params.cycle_{n}_lr" for n in ("max", "min"))],
        ),
        ("batch_size=8", BATCH),
        ("gradient_accumulation=2", BATCH),
        ("grad_clip=0", ["gradient_clipping"]),
        ("mixed_precision=bf16", ["fp16.enabled"]),
        ("optimizer=lion", ["optimizer.type"]),
        ("optimizer_args.amsgrad=true", ["optimizer.params.amsgrad"]),
        ("betas=[0.9,0.999]", ["scheduler.params.cycle_momentum"]),
        ("eps=1e-6", ["optimizer.params.eps"]),
        ("weight_decay=0.1", ["optimizer.params.weight_decay"]),
        ("lr_schedule=cosine", ["scheduler.type"]),
        ("decay_steps=5", ["scheduler.type"]),
        ("warmup_steps=10", ["scheduler.params.cycle_first_step_size"]),
        ("lr_floor=0.5", ["scheduler.params.cycle_min_lr"]),
        ("tensorboard=curves", ["tensorboard.output_path"]),
        ("", []),
        ("lr=5e-5 batch_size=16 gradient_accumulation=4 grad_clip=1 eps=1e-8 weight_decay=0", []),
        ("lr_schedule=one_cycle warmup_steps=2000 lr_floor=0.2 decay_steps=0 optimizer=adam", []),
        ("motion_lr=1e-3 num_steps=8 tensorboard=off mixed_precision=fp16", []),
        ("deepspeed_config=null lr=1e-4 batch_size=8 warmup_steps=10", []),
    ],
)
def test_official_recipe_refuses_what_its_json_replaces(words, keys):
    assert list_named_keys(OFFICIAL, words) == keys


@pytest.mark.parametrize("words", ["use_fp16=false", "mixed_precision=no"])
@pytest.mark.parametrize("is_cpu", [True, False])
def test_float32_conflicts_with_fp16_only_on_a_gpu(monkeypatch, words, is_cpu):
    module = "demo_t2v.training.distributed.deepspeed_config"
    monkeypatch.setattr(f"{module}.is_cpu_training", lambda: is_cpu)
    assert list_named_keys(OFFICIAL, words) == ([] if is_cpu else ["fp16.enabled"])


@pytest.mark.parametrize(("world", "keys"), [(None, []), (1, BATCH), (2, [])])
def test_batch_size_counts_all_processes(world, keys):
    assert list_named_keys(OFFICIAL, "batch_size=32", world) == keys


@pytest.mark.parametrize(
    ("settings", "words", "key"),
    [
        (scheduler("WarmupLR", warmup_max_lr=0.1), "lr=0.2", "warmup_max_lr"),
        (scheduler("WarmupLR", warmup_min_lr=0.3, warmup_max_lr=0.2), "lr=0.2", "warmup_min_lr"),
        (scheduler("WarmupLR", warmup_max_lr="auto"), "lr=0.2 lr_schedule=constant", None),
        (scheduler("WarmupDecayLR", total_num_steps=9), "lr=0.2", "warmup_max_lr"),
        (scheduler("WarmupCosineLR", total_num_steps="auto"), "lr=0.2 betas=[0.5,0.6]", None),
        (scheduler("WarmupLR"), "warmup_steps=5", "warmup_num_steps"),
        (scheduler("WarmupLR", warmup_num_steps=5), "warmup_steps=5", None),
        (scheduler("WarmupLR", warmup_num_steps="auto"), "warmup_steps=7", None),
        (scheduler("WarmupLR"), "lr_floor=0.1", "type"),
        (scheduler("LRRangeTest"), "lr=0.2", "lr_range_test_min_lr"),
        (scheduler("LRRangeTest"), "warmup_steps=3", "type"),
        (SGD, "optimizer_args={momentum:\t0.9}", "momentum"),
        (SGD, "optimizer_args.momentum=0", None),
        ({"optimizer": {"type": "AdamW", "params": {"lr": "auto"}}}, "lr=0.2", None),
        ({"train_batch_size": 4}, "batch_size=2", "train_batch_size"),
        ({"train_batch_size": 4}, "gradient_accumulation=2", None),
        ({"bf16": {"enabled": False}}, "mixed_precision=bf16", "enabled"),
    ],
)
def test_other_json_files_replace_only_what_they_set(settings, words, key):
    write_config(settings)
    request = load_run(FILE, words.split(" "))
    if key is None:
        assert check_typed_keys(request.config, request.typed_keys, 1) is None
    else:
        with pytest.raises(ConfigError, match=rf"Edit `[\w.]*{key}` in"):
            check_typed_keys(request.config, request.typed_keys, 1)


@pytest.mark.usefixtures("quick_models")
def test_only_the_command_is_refused_and_a_remembered_override_is_not(flat_folder, monkeypatch):
    def train(*words):
        return in_process.run(Path.cwd(), "train", "--config", FILE, *words)

    monkeypatch.setattr("demo_t2v.training.tasks.make_task", lambda *_: SumTask(None))
    write_config(SGD, flat_folder)
    Path("clips").mkdir()
    write_video(np.zeros((2, 32, 32, 3), np.uint8), Path("clips/a.mp4"), 8)
    Path("clips/a.txt").write_text("1 dogs run", "utf-8")
    run = RunFolder(Path("run"))
    assert train("--lr", "0.25").returncode == 2
    assert not run.path.exists()
    assert train("--lr", "0.5").returncode == 0
    replace(RunSettings.read(run), overrides={"lr": Override(0.25, "")}).write(run)
    assert train("--steps", "3").returncode == 0
    assert read_weight(run.final / WEIGHTS) == 1.5
    *_, restart = re.findall(r"`demo-t2v train --config \S+ ([^`]*)`", train("seed=1").stderr)
    assert train(*restart.split()).returncode == 0
