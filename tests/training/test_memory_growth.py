"""Training keeps neither the activations of earlier steps nor the encoders of the feature cache."""

import math
import weakref
from unittest.mock import patch

import pytest
import torch
from PIL import Image
from torch.multiprocessing.reductions import StorageWeakRef

from demo_t2v.models.resnet import ResnetBlock
from demo_t2v.training.data import features
from demo_t2v.training.data.feature_cache import cache_clip_features, prepare_feature_cache
from demo_t2v.training.trainer import train
from helpers.lifetimes import without_automatic_collection
from helpers.short_runs import LORA, RUNS, build_task, make_config, write_inputs

pytestmark = pytest.mark.usefixtures("quick_models")  # returns copies, and keeps none of them

VIDEO = {"type": "folder", "folder": "@videos"}
FULL = RUNS["motion"] | {"text_motion_weight": 0.1}
TASKS = {
    "full": FULL,
    "lora": FULL | LORA,
    "distillation": RUNS["distill_motion"],
    "motion_token": RUNS["motion_token"],
}
CASES = [
    (name, event)
    for name in TASKS
    for event in ("dropped_prompt", "photo", "non_finite")
    if name != "motion_token" or event == "non_finite"
]


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize(("name", "event"), CASES)
def test_no_activation_outlives_its_step(world, tmp_path, name, event, checkpointing):
    keys = TASKS[name] | {"num_steps": 2, "batch_size": 1}
    if event == "dropped_prompt":
        keys["p_zero"] = 1
    if event == "photo":
        Image.new("RGB", (16, 16), "red").save(tmp_path / "car.png")
        (tmp_path / "car.txt").write_text("a car", encoding="utf-8")
        keys["train_dataset"] = {"type": "folder", "folder": str(tmp_path)}
    if name != "motion_token":
        keys["gradient_checkpointing"] = checkpointing
    inputs = write_inputs(world)
    config = make_config(keys, inputs, tmp_path / "run")
    task = build_task(config, inputs)
    if name == "motion_token" and checkpointing:  # as `learn-motion` does on a GPU
        task.unet.enable_gradient_checkpointing()
    activations = []
    survivors = []

    def track(_layer, arguments):
        if torch.is_grad_enabled():
            activations.append(StorageWeakRef(arguments[0].untyped_storage()))

    def count_survivors(_step):
        survivors.append(sum(not storage.expired() for storage in activations))

    for layer in task.unet.modules():
        if isinstance(layer, ResnetBlock):
            layer.register_forward_pre_hook(track)
    if event == "non_finite":
        task.unet.conv_out.register_forward_hook(
            lambda _layer, _arguments, output: output if survivors else output * math.nan
        )
    with (
        without_automatic_collection(),
        patch("demo_t2v.training.trainer.export_model"),
        patch("demo_t2v.training.trainer.CheckpointManager.save"),
    ):
        records = list(train(task, config, on_step=count_survivors))
    assert sum(record["skipped"] for record in records) == (event == "non_finite")
    assert activations
    assert survivors == [0, 0]


@pytest.mark.parametrize("command", ["train", "data encode"])
def test_encoders_are_freed_after_each_dataset(world, tmp_path, monkeypatch, command):
    keys = FULL | {"latents": str(tmp_path / "cache"), "encode_text": True}
    keys |= {"regularization_weight": 0.1, "train_dataset": [VIDEO, VIDEO]}
    config = make_config(keys, write_inputs(world), tmp_path / "run")
    encoders = weakref.WeakSet()
    counts = []
    load = features.load_component

    def track(*arguments, **options):
        encoder = load(*arguments, **options)
        encoders.add(encoder)
        counts.append(len(encoders))
        return encoder

    monkeypatch.setattr(features, "load_component", track)
    with without_automatic_collection():
        if command == "train":
            prepare_feature_cache(config)
        else:
            for dataset in config.split_by_dataset():
                cache_clip_features(dataset)
        assert not encoders
    assert counts == [1, 2, 3] * 2  # the VAE and CLIP's text and image encoders
