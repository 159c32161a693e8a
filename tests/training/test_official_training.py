"""Compare with three recorded steps of the official trainer, from videos to exported weights.

The official side was aligned with this project's deliberate differences. The `recording` metadata
of `training.safetensors` lists each change.
"""

import csv
import json
import re
from types import SimpleNamespace
from unittest.mock import patch

import av
import numpy as np
import pytest
import torch
from safetensors import safe_open
from torch.nn import functional as F
from torch.optim.optimizer import register_optimizer_step_pre_hook

from demo_t2v.config import load
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.model_zoo.convert.exporter import export
from demo_t2v.model_zoo.convert.importer import convert
from demo_t2v.model_zoo.convert.key_maps import map_official_names
from demo_t2v.model_zoo.convert.openclip import convert_to_openclip
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.preflight import prepare_config
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from helpers.golden import DATA, recorded, relative_error, weight
from helpers.program import ROOT
from helpers.systems import needs_deepspeed

pytestmark = needs_deepspeed

GOLDEN = recorded("training.safetensors")
with safe_open(DATA / "training.safetensors", "pt") as opened:
    SETUP = {key: json.loads(text) for key, text in opened.metadata().items()}
TERMS = ("diffusion", "video_motion", "regularization")
DROPOUT_DRAWS = torch.from_numpy(np.random.default_rng(0).random(4096))


def fixed_dropout(x, p=0.5, training=True, inplace=False):  # noqa: ARG001
    """Apply dropout with a mask that does not depend on the generator or the batch size."""
    if not training or not p:
        return x
    mask = (p <= DROPOUT_DRAWS).to(x) / (1 - p)
    return x * mask.repeat(x.numel() // len(mask)).view(x.shape)


class SmallFlow(torch.nn.Module):
    """A fast replacement for `raft_small` that predicts one displacement per pair of frames."""

    def __init__(self):
        super().__init__()
        self.register_buffer("matrix", weight("flow", (2, 3 * 8 * 8)))

    def forward(self, first, second):
        change = F.adaptive_avg_pool2d(second - 0.9 * first, 8).flatten(1)
        shift = torch.tanh(F.linear(change, self.matrix))
        return [shift[:, :, None, None].expand(-1, -1, *first.shape[2:])]


def write_weights(folder, shapes):
    folder.mkdir(parents=True)
    for name, sizes in shapes.items():
        state = {key: weight(key, shape) for key, shape in sizes.items()}
        torch.save({"state_dict": state} if name.startswith("VQGAN") else state, folder / name)


def write_dataset(folder, clips):
    """Write lossless 96x64 videos. None is longer than a clip, so each starts at frame 0."""
    (folder / "videos").mkdir(parents=True)
    with (folder / "train_sample.csv").open("w", newline="", encoding="utf-8") as file:
        rows = [(number, clip[0], "page") for number, clip in enumerate(clips)]
        csv.writer(file).writerows([("videoid", "name", "page_dir"), *rows])
    for number, (_, fps, frames) in enumerate(clips):
        tiles = np.random.default_rng(number).integers(256, size=(8, 12, 3), dtype=np.uint8)
        image = tiles.repeat(8, 0).repeat(8, 1)
        with av.open(folder / "videos" / f"{number}.mp4", "w") as video:
            stream = video.add_stream("libx264rgb", fps, {"qp": "0", "preset": "ultrafast"})
            stream.width, stream.height, stream.pix_fmt = 96, 64, "rgb24"
            for index in range(frames):
                moved = np.roll(image, (index * (number % 3 - 1), index), (0, 1))
                video.mux(stream.encode(av.VideoFrame.from_ndarray(moved, "rgb24")))
            video.mux(stream.encode())


def summarize(tensors, names):
    """Reduce each tensor to eight sums with random weights, which preserve relative errors."""
    rows = [tensors[n].flatten() * weight(f"{n}.sketch", [tensors[n].numel()]) for n in names]
    return torch.stack([row.view(8, -1).sum(1) for row in rows])


def to_official(task, select):
    """Return `select(parameter)` for each trainable parameter, by its official name."""

    unet, encoder = (
        {n: select(p).detach().clone() for n, p in model.named_parameters() if p.requires_grad}
        for model in task.model.values()
    )
    names = map_official_names(task.unet)
    return {names[name]: value for name, value in unet.items()} | convert_to_openclip(encoder)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("official")
    write_weights(folder / "official", SETUP["shapes"])
    write_dataset(folder, SETUP["clips"])
    convert(folder / "official", folder / "base", image_tower=True)
    settings = json.loads((ROOT / "ds_configs/ds_config_train.json").read_text("utf-8"))
    settings |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}
    settings |= {"zero_optimization": {"stage": 0}, "tensorboard": {"enabled": False}}
    settings["gradient_clipping"] /= 2  # so that the gradients of the small model are clipped
    # The official code pins DeepSpeed 0.13.1, which ignores the stair counts.
    settings["scheduler"]["params"] |= {"cycle_first_stair_count": 0, "cycle_second_stair_count": 0}
    (folder / "ds.json").write_text(json.dumps(settings), "utf-8")
    return folder


def summarize_groups(tensors):
    return {group: summarize(tensors, names) for group, names in SETUP["trained"].items()}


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


def test_losses_gradients_and_exported_weights_match(folder):
    run = run_recipe(folder, "run", "num_steps=6")
    assert run.initial.keys() == {name for names in SETUP["trained"].values() for name in names}
    for term in (*TERMS, "text_motion", "loss"):
        values = [record[term] for record in run.records]
        assert values == pytest.approx(GOLDEN[term].tolist(), abs=3e-4), term
    for key, limit in (("grad_norm", 2e-3), ("lr", 1e-6)):
        values = [record[key] for record in run.records]
        assert values == pytest.approx(GOLDEN[key].tolist(), rel=limit), key
    for step in range(3):
        for group, gradient in run.gradients[step].items():
            assert relative_error(gradient, GOLDEN[f"clipped_gradient.{step}.{group}"]) < 2e-3

    export(folder / "run", folder / "export", folder / "official/open_clip_pytorch_model.bin")
    final = torch.load(folder / "export/demo.pth", weights_only=True)["unet_state_dict"]
    final |= torch.load(folder / "export/motion_encoder.pth", weights_only=True)
    updates = {name: final[name] - initial for name, initial in run.initial.items()}
    for group, update in summarize_groups(updates).items():
        assert relative_error(update, GOLDEN[f"update.{group}"]) < 2e-2


@pytest.mark.slow
def test_documented_overrides_undo_the_two_main_differences(folder):
    """In the official code, the attention maps are detached and all weights share one rate."""
    manual = (ROOT / "docs/official.md").read_text("utf-8")
    (overrides,) = re.findall(r"train_deepspeed.sh -- (motion_lr=.*)", manual)
    run = run_recipe(folder, "overridden", "num_steps=2", *overrides.split())
    detached = run_recipe(folder, "detached", "num_steps=2", detach_maps=True)
    assert run.rates[0] == pytest.approx([GOLDEN["lr"][0].item()] * 2)
    assert max(detached.rates[0]) == pytest.approx(50 * min(detached.rates[0]))
    for term in TERMS:
        assert run.records[0][term] == pytest.approx(GOLDEN[term][0].item(), abs=3e-4)
    for group, gradient in run.gradients[0].items():
        assert relative_error(gradient, detached.gradients[0][group]) < 2e-3
        assert relative_error(GOLDEN[f"clipped_gradient.0.{group}"], gradient) > 0.1
