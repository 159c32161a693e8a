"""This project's training run for `training.safetensors`. `make parity` uses it too."""

import json
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from demo_t2v.config import load
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from demo_t2v.weights.convert.exporter import export
from demo_t2v.weights.convert.importer import convert
from demo_t2v.weights.convert.key_maps import map_official_names
from demo_t2v.weights.convert.openclip import convert_to_openclip
from helpers.golden import DATA, write_weights
from helpers.golden_training_setup import (
    SETUP,
    SmallFlow,
    fixed_dropout,
    read_deepspeed_config,
    summarize_groups,
    write_dataset,
)

ROOT = DATA.parents[1]


def to_official(task, select):
    """Return `select(parameter)` for each trainable parameter, by its official name."""

    unet, encoder = (
        {n: select(p).detach().clone() for n, p in model.named_parameters() if p.requires_grad}
        for model in task.model.values()
    )
    names = map_official_names(task.unet)
    return {names[name]: value for name, value in unet.items()} | convert_to_openclip(encoder)


def write_inputs(folder):
    write_weights(folder / "official", SETUP["shapes"])
    write_dataset(folder, SETUP["clips"])
    convert(folder / "official", folder / "base", image_tower=True)
    settings = read_deepspeed_config(ROOT) | {"zero_optimization": {"stage": 0}}
    (folder / "ds.json").write_text(json.dumps(settings), "utf-8")


def run_recipe(folder, name, *overrides, detach_maps=False):
    """Train with the official config, and record the gradients and learning rates of each step."""
    words = [f"pretrained={folder}/base", f"deepspeed_config={folder}/ds.json"]
    words += [f"log_dir={folder / name}", f"train_dataset.csv_path={folder}/train_sample.csv"]
    words += [f"train_dataset.video_folder={folder}/videos", f"seed={SETUP['seed']}"]
    words += ["resolution=64", "log_interval=2", "flow=lucas_kanade", *overrides]
    config = prepare_config(load(AnyTrainConfig, ROOT / "configs/t2v_train_deepspeed.yaml", words))
    run = SimpleNamespace(gradients=[], rates=[])
    flow = SmallFlow()
    if detach_maps:
        flow.register_forward_pre_hook(lambda _, maps: tuple(each.detach() for each in maps))

    def record_step(optimizer, *_):
        run.gradients.append(summarize_groups(to_official(task, lambda p: p.grad)))
        run.rates.append([group["lr"] for group in optimizer.param_groups])

    with (
        patch("torch.nn.functional.dropout", fixed_dropout),
        patch("demo_t2v.training.data.features.lucas_kanade", Raft(network=flow)),
        register_optimizer_step_pre_hook(record_step),
    ):
        task = make_task(config)
        run.initial = to_official(task, lambda p: p)
        run.records = list(train(task, config))
    return run


def export_updates(folder, run):
    """Export the run named `run` in the official format, and summarize its weight changes."""
    export(folder / "run", folder / "export", folder / "official/open_clip_pytorch_model.bin")
    final = torch.load(folder / "export/demo.pth", weights_only=True)["unet_state_dict"]
    final |= torch.load(folder / "export/motion_encoder.pth", weights_only=True)
    updates = {name: final[name] - initial for name, initial in run.initial.items()}
    return summarize_groups(updates)
