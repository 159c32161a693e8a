"""The training sides of this project, which run `demo-t2v train` until they have been timed.

Models are imported inside the functions, because torchvision must be on the path before them.
"""

from __future__ import annotations

import inspect
import os
import shutil
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from demo_t2v import cli
from support.gpu.clock import reset_peak_vram
from support.gpu.counters import start_counting
from support.gpu.session import Session
from support.gpu.settings import ROOT, Settings
from support.gpu.steps import (
    StepTimer,
    make_lora_timer,
    require_deepspeed_compiler,
    write_deepspeed_config,
)


def get_lora_batch(settings: Settings, gigabytes: int) -> tuple[int, int]:
    """Return the batch size and the frames per clip that `train --clips` chooses for a GPU."""
    from demo_t2v.training.lora_config import GPU_SETTINGS

    chosen = GPU_SETTINGS[gigabytes]
    frames = settings.workload.frames
    return chosen["batch_size"], min(frames, chosen.get("num_frames", frames))


def get_lora_precision(settings: Settings) -> str:
    if settings.is_small:
        return "no"
    return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"


def _train(timer: StepTimer, settings: Settings, arguments: Sequence[str]) -> None:
    """Run the CLI in this process, with `timer` as the training loop's step callback."""
    from demo_t2v.training import trainer

    train = trainer.train

    def train_with_timer(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(train).bind(*args, **kwargs).arguments
        config = call["config"]
        trained = [weight for weight in call["task"].model.parameters() if weight.requires_grad]
        sizes = (config.batch_size, config.num_frames, sum(map(torch.numel, trained)))
        on_start = call["on_start"]

        def start(step: int) -> None:
            on_start(step)
            timer.start()

        return train(**call | {"on_start": start, "on_step": lambda _: timer.count_step(*sizes)})

    start_counting()
    trainer.train = train_with_timer
    shutil.copytree(ROOT / "data/webvid", "data/webvid")
    reset_peak_vram()
    sys.argv = ["demo-t2v", "train", "--device", settings.device, *arguments, "preview_prompts=[]"]
    cli.main()


def time_recipe(session: Session, fused: bool) -> None:
    session.require("torchvision", "deepspeed")
    require_deepspeed_compiler(session)
    from torchvision.models.optical_flow import raft_small
    from transformers.utils.constants import OPENAI_CLIP_MEAN, OPENAI_CLIP_STD

    from demo_t2v.data.image_preprocessing import ImagePreprocessing
    from support.gpu.models import build_clip, save_base_model, save_once

    settings = session.settings
    clip = save_once(settings, "clip", lambda: build_clip(settings))
    model = Path("model")  # the base model and the image encoder, as after a conversion
    shutil.copytree(save_base_model(settings), model, copy_function=os.link)
    shutil.copytree(clip, model / "clip", copy_function=os.link)
    ImagePreprocessing(224, 224, OPENAI_CLIP_MEAN, OPENAI_CLIP_STD).save(model / "clip")
    torch.save(raft_small().state_dict(), "raft.pth")
    arguments = [
        *("--config", str(ROOT / "configs/t2v_train_deepspeed.yaml")),
        f"pretrained={model}",
        "raft_weights=raft.pth",
        f"fused_kernels={str(fused).lower()}",
        f"deepspeed_config={write_deepspeed_config(settings, ROOT)}",
        "num_steps=400",  # the check of the free disk space counts the run's checkpoints
    ]
    if settings.is_small:
        workload = settings.workload
        arguments += [f"num_frames={workload.frames}", f"resolution={workload.resolution}"]
        arguments += ["stop_grad_index=0"]
        import_module("deepspeed.comm.torch").build_shm_op = lambda: None  # needs a compiler
    name = "recipe" if fused else "recipe-unfused"
    timer = StepTimer(session, name, warm_up=1, settling=1, timed=2, fused=fused)
    _train(timer, settings, arguments)


def time_lora(session: Session, name: str, gigabytes: int, fused: bool) -> None:
    session.require("peft")
    from support.gpu.models import save_base_model

    settings = session.settings
    batch_size, frames = get_lora_batch(settings, gigabytes)
    arguments = [
        *("--clips", "data/webvid", "--model", str(save_base_model(settings))),
        f"batch_size={batch_size}",
        f"num_frames={frames}",
        f"mixed_precision={get_lora_precision(settings)}",
        "gradient_checkpointing=true",
        f"fused_kernels={str(fused).lower()}",
    ]
    _train(make_lora_timer(session, name, gigabytes, fused), settings, arguments)


def time_tiny_lora(session: Session) -> None:
    """Time the README's LoRA on other clips, whose content does not affect a step."""
    session.require("peft")
    timer = StepTimer(session, "lora-tiny", warm_up=3, settling=1, timed=15)
    arguments = ["--clips", "data/webvid", "--model", "tiny"]
    if session.settings.is_small:
        arguments.append(f"num_frames={session.settings.workload.frames}")
    _train(timer, session.settings, arguments)
