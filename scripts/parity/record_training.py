"""Record three optimizer steps of the official `train.py`. `compare.py` runs this.

Six patches give the official trainer this project's deliberate changes, which docs/method.md
explains. `--without-patches` omits them. This script reads private attributes of the DeepSpeed
version in `constraints.txt`.
"""

import json
import sys
from collections import defaultdict
from importlib import import_module
from itertools import count
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import av
import numpy as np
import torch
from torch import Tensor, nn

from helpers.golden_training_setup import (
    SETUP,
    SmallFlow,
    fixed_dropout,
    read_deepspeed_config,
    summarize_groups,
    write_dataset,
)
from parity.official_on_cpu import (
    Function,
    Tensors,
    announce,
    around,
    enter_workspace,
    read_config,
    run_official,
    save,
    start_recorder,
)

TERMS = ("diffusion", "video_motion", "text_motion", "regularization")


def round_to_fp16(tensor: Tensor) -> Tensor:
    return tensor.half().float()


def inject_randomness(trainer: ModuleType, tools: ModuleType, is_patched: bool) -> None:
    """Give each micro-batch the random numbers that `DenoiserTask._sample_noise` draws."""
    announce("Setup: the same sample order, noise, timesteps and dropout masks on both sides")
    current = SimpleNamespace()
    numbers = count()

    @around(trainer.ModelWrapper, "forward")
    def draw(forward: Function, *args: Any) -> Any:
        # This repeats `derive_sample_seed`, so that the official side never imports demo_t2v.
        state = np.random.SeedSequence([SETUP["seed"], next(numbers)]).generate_state(1, np.uint64)
        rng = torch.Generator().manual_seed(int(state[0] >> 1))
        current.noise = torch.randn(1, 4, 16, 8, 8, generator=rng)
        torch.randn(4, 16, generator=rng)  # the unused noise offset
        current.draws = torch.rand(6, generator=rng)
        current.posterior = torch.randn(4, 16, 8, 8, generator=rng).transpose(0, 1)
        return forward(*args)

    def sample_latents(posterior: Any, scale: float) -> Tensor:
        mean, std = scale * posterior.mean, scale * posterior.std
        if is_patched:  # part of patch 3
            mean, std = round_to_fp16(mean), round_to_fp16(std)
        return mean + std * current.posterior

    trainer.torch = SimpleNamespace(**vars(torch))
    trainer.torch.rand = lambda _: current.draws[:1]
    trainer.torch.randint = lambda _, high, *__, **___: (current.draws[3:4] * high).long()
    tools.DiffusionDDIM.sample_loss = lambda *_: current.noise
    tools.modules.autoencoder.get_first_stage_encoding = sample_latents
    torch.nn.functional.dropout = fixed_dropout


def patch_losses(tools: ModuleType, config: dict[str, Any]) -> None:
    announce("Patch 1: no gradient checkpointing, so that the text-motion loss has a gradient")
    config["UNet"]["use_checkpoint"] = False
    announce("Patch 2: the attention maps are rescaled to [-1, 1] before the flow estimator")
    announce("Patch 3: the VAE posterior, the real flow and the image embedding round to fp16")

    @around(tools.train.loss_utils, "estimate_optical_flow_raft")
    def rescale_maps(estimate: Function, model: nn.Module, video: Tensor) -> Tensor:
        if video.shape[1] == 3:  # a real clip
            return round_to_fp16(estimate(model, video))
        low, high = video.min(), video.max()
        return estimate(model, (2 * video - low - high) / (high - low + 1e-4))

    announce("Patch 4: the regularization frame is mapped to [0, 255] before the cast to uint8")

    @around(tools.FrozenOpenCLIPVisualEmbedder, "forward")
    def convert_frame(embed: Function, encoder: nn.Module, image: Tensor) -> Tensor:
        frame = ((image + 1) * 127.5).round().byte()
        return round_to_fp16(embed(encoder, frame))


def patch_optimizer(engine: Any) -> None:
    announce("Patch 5: the motion encoder trains at `motion_lr`, 1/50 of the UNet's rate")
    announce("Patch 6: Adam's beta1 starts at 0.99 instead of 0.85")
    encoder = set(engine.module.motion_encoder.parameters())
    for number, group in enumerate(engine.optimizer.param_groups):
        group["betas"] = (0.99, 0.99)
        if engine.optimizer.bit16_groups[number][0] in encoder:
            group["lr"] /= 50
            engine.lr_scheduler.min_lrs[number] /= 50
            engine.lr_scheduler.max_lrs[number] /= 50


def observe(engine: Any, found: Tensors, series: dict[str, list[float]]) -> None:
    """Record the losses, the gradients that reach Adam, and the change of the weights."""
    zero = engine.optimizer
    models = (engine.module.model, engine.module.motion_encoder.model)
    names = {p: name for model in models for name, p in model.named_parameters()}
    initial = {p: p.detach().clone() for p in names}
    members = dict(zip(zero.single_partition_of_fp32_groups, zero.bit16_groups, strict=True))
    gradients: Tensors = {}

    def read_terms(_: nn.Module, __: Any, values: tuple[Tensor, ...]) -> None:
        for term, value in zip(TERMS, values, strict=True):
            series[term].append(value.item())

    def read_gradients(adam: torch.optim.Optimizer, *_: Any) -> None:
        for (flat,) in (group["params"] for group in adam.param_groups):
            parts = flat.grad.clone().split([p.numel() for p in members[flat]])
            gradients.update(zip(map(names.get, members[flat]), parts, strict=True))

    engine.module.register_forward_hook(read_terms)
    zero.optimizer.register_step_pre_hook(read_gradients)

    @around(engine, "backward")
    def read_loss(backward: Function, loss: Tensor) -> None:
        series["loss"].append(loss.item())
        backward(loss)

    @around(zero, "step")
    def read_step(step: Function) -> None:
        series["lr"].append(zero.param_groups[0]["lr"])
        step()
        series["grad_norm"].append(float(zero._global_grad_norm))
        updates = {name: p.detach() - initial[p] for p, name in names.items()}
        changed = {name for name, update in updates.items() if update.any()}
        assert changed <= {name for group in SETUP["trained"].values() for name in group}
        kinds = {f"clipped_gradient.{engine.global_steps}": gradients, "update": updates}
        for kind, tensors in kinds.items():
            for group, summary in summarize_groups(tensors).items():
                found[f"{kind}.{group}"] = summary


def write_inputs(clone: Path) -> dict[str, Any]:
    """Write the dataset and the DeepSpeed config, and return the training config."""
    announce("Setup: two 64x64 clips per step, clipping at 0.5 and no stair counts on both sides")
    write_dataset(Path("data/webvid"), SETUP["clips"])
    settings = read_deepspeed_config(clone)
    announce("Setup: PyTorch's Adam, and no profiler, TensorBoard or pinned memory")
    settings |= {key: {"enabled": False} for key in ("fp16", "flops_profiler")}
    # PyTorch's AdamW needs no compiler, but unlike DeepSpeed's, it decays the weights by default.
    settings["optimizer"]["params"] |= {"torch_adam": True, "weight_decay": 0}
    settings["zero_force_ds_cpu_optimizer"] = False
    settings["zero_optimization"]["offload_optimizer"]["pin_memory"] = False
    Path("ds.json").write_text(json.dumps(settings), "utf-8")
    config = read_config(clone, "train") | {"deepspeed_config": "ds.json", "num_steps": 6}
    config["train_dataset"]["resolution"] = [64, 64]
    config["Pretrain"]["key_file"] = str(clone / "key_file.json")
    return config


def open_capture(path: str) -> dict[str, float]:
    """Stand in for `cv2.VideoCapture`, from which the official code gets only the frame rate."""
    with av.open(path) as video:
        return {"fps": float(video.streams.video[0].average_rate)}


def record(clone: Path, is_patched: bool) -> Tensors:
    tools = import_module("tools")
    trainer = import_module("tools.train.train_t2v_deepspeed")
    found: Tensors = {}
    series: dict[str, list[float]] = defaultdict(list)
    config = write_inputs(clone)
    vars(sys.modules["cv2"]).update(VideoCapture=open_capture, CAP_PROP_FPS="fps")
    announce("Setup: a small stand-in for RAFT on both sides")
    trainer.raft_small = lambda **_: SmallFlow()
    announce("Setup: no GPU memory report, and no broadcast of the weights")
    trainer.memory_status = lambda _: None
    trainer.deepspeed.DeepSpeedEngine._broadcast_model = lambda _: None  # fails on scalar weights
    inject_randomness(trainer, tools, is_patched)
    if is_patched:
        patch_losses(tools, config)

    @around(trainer.deepspeed, "initialize")
    def prepare_engine(initialize: Function, training_data: Any, **keys: Any) -> tuple[Any, ...]:
        engine, optimizer, _, schedule = initialize(**keys)
        if is_patched:
            patch_optimizer(engine)
        observe(engine, found, series)
        order = np.random.default_rng([SETUP["seed"], 0]).permutation(len(training_data))
        loader = torch.utils.data.DataLoader(training_data, sampler=order.tolist())
        return engine, optimizer, loader, schedule

    run_official(clone, "train", config)
    return found | {key: torch.tensor(values).view(3, -1).mean(1) for key, values in series.items()}


def main() -> None:
    clone, out = start_recorder()
    is_patched = "--without-patches" not in sys.argv
    with enter_workspace(SETUP["shapes"], image_size=56):
        save(record(clone, is_patched), out / "training.safetensors", **SETUP)


if __name__ == "__main__":
    main()
