"""A ready configuration: an adapter of a model, from a folder of clips."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from demo_t2v.config import ConfigError, load
from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.devices import name_and_memory, process_device, trains_on_cpu
from demo_t2v.core.launch import world_size
from demo_t2v.data.clips.captions import find_video
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.training.config import AnyTrainConfig, Lora, find_models
from demo_t2v.training.data.feature_cache import cached_videos
from demo_t2v.training.data.videos import split_videos
from demo_t2v.training.networks import check_config

RUNS: Final = Path("runs")
MIN_STEPS: Final = 100
SAVED: Final = 50
"""Steps between two checkpoints."""
MIN_EPOCHS: Final = 5
"""Of all clips of long videos."""
LORA: Final = Lora(target="network", rank=8)
GPU_SETTINGS: Final[dict[int, dict[str, Any]]] = {
    8: {"batch_size": 1, "num_frames": 8, "preview_prompts": []},  # samples take too much
    24: {"batch_size": 4},
    80: {"batch_size": 16},
}
"""For the published model, by the GPU's memory in GB; counted by `scripts/gpu/memory.py`."""


def adapter_config(
    clips: Path, name: str | None = None, model: str | None = None, overrides: Sequence[str] = ()
) -> Path:
    """The file `runs/NAME.yaml`, with defaults that fit the clips, the model and this machine.

    `name` is by default that of the folder. An existing file stays as it is; its clips may have
    been moved. Raises ConfigError if it is that of other clips or another model, and UserError for
    clips that training cannot use.
    """
    name = _name_of(clips) if name is None else name
    if not re.fullmatch(r"[A-Za-z0-9][\w-]*", name, re.ASCII):
        raise ConfigError(f"--name {name!r}: should have only the letters a to z, digits, - and _")
    file = RUNS / f"{name}.yaml"
    if file.exists():
        earlier = load(AnyTrainConfig, file)
        given: dict[str, Any] = {"base": model} if model else {}
        if not _has_clips(earlier, clips):
            given["train_dataset.folder"] = clips
        if load(AnyTrainConfig, file, (), given) != earlier:
            raise ConfigError(
                f"{file}: is a training of other clips or another model; take another --name, or "
                "delete the file"
            )
        return file
    defaults = _defaults(clips, name, model or "sprites")
    steps = load(AnyTrainConfig, None, overrides, defaults).num_steps
    defaults |= {"warmup_steps": steps // 10, "preview_interval": max(1, steps // 2)}
    defaults["keep_every"] = SAVED * max(1, steps // SAVED // 4)  # a few adapters to compare
    config = load(AnyTrainConfig, None, overrides, defaults)
    check_config(find_models(config))  # a refused training leaves no file to the next one
    settings = config.model_dump(mode="json", by_alias=True, exclude_unset=True)
    make_folder(RUNS)
    with atomic_write(file) as partial:
        ordered = dict.fromkeys(defaults) | settings
        text = yaml.safe_dump(ordered, sort_keys=False, allow_unicode=True)
        partial.write_text(f"# demo-t2v train --config {file}\n{text}", encoding="utf-8")
    return file


def _name_of(clips: Path) -> str:
    """The name of a folder, with - for other characters than a name may have."""
    name = re.sub(r"[^A-Za-z0-9_]+", "-", clips.resolve().name).strip("-_")
    if not name:
        raise ConfigError(f"--clips {clips}: its name has no letters a to z; give --name, too")
    return name


def _has_clips(config: AnyTrainConfig, clips: Path) -> bool:
    """Whether a folder is that of a training, or seems to have a clip that it has encoded.

    The feature cache then compares the contents.
    """
    folder = getattr(getattr(config, "train_dataset", None), "folder", None)
    if folder is None or not clips.is_dir():
        return False
    if folder.is_dir() and folder.samefile(clips):
        return True
    cached = cached_videos(config.latents) if config.latents else {}
    files = {find_video(clips, path): size for path, size in cached.items()}
    return any(file.is_file() and file.stat().st_size == size for file, size in files.items())


def _defaults(clips: Path, name: str, model: str) -> dict[str, Any]:
    """The keys of a training. Raises UserError."""
    if not clips.is_dir():
        raise ConfigError(f"--clips {clips}: is no folder; give one with videos and their captions")
    made = resolve(model, to_train=True).defaults
    device = _device_settings(model)
    frames = device.get("num_frames", made.frames)
    videos = VideoClips(clips, clips, frames=frames, fps=made.fps, repeat_frames=True, split=True)
    captions = [caption for caption, _ in videos.look(0)]
    if not captions:
        videos.clip(0, 0)  # raises the error that says why none can be used
    count = len(split_videos(videos))
    # Each process has a clip of a step, though it be the same one.
    batch_size = -(-min(device["batch_size"], count) // world_size()) * world_size()
    # Those of the published model are usual values, which are untested.
    epochs, lr = (20, 3e-3) if model in BUILT_IN else (100, 1e-4)
    samples = max(epochs * len(videos), MIN_EPOCHS * count)
    steps = max(MIN_STEPS, samples // batch_size)
    dataset = {"type": "folder", "folder": clips, "sample_fps": made.fps, "repeat_frames": True}
    return {
        "task": "denoiser",
        "log_dir": RUNS / name,
        "base": model,
        "train_dataset": dataset,
        "latents": RUNS / name / "latents",
        "encode_text": True,
        "resolution": made.side,
        "num_frames": made.frames,
        "lora": LORA.model_dump(exclude_unset=True),
        "num_steps": steps,
        "preview_prompts": [*dict.fromkeys(captions)][:2],
        **device,
        "batch_size": batch_size,
        "lr": lr,
        "ema_decay": None,
        "text_motion_weight": 0,
        "regularization_weight": 0,
        "log_interval": 10,
        "save_ckp_interval": SAVED,
    }


def _device_settings(model: str) -> dict[str, Any]:
    """What depends on the machine's memory, which the built-in models never fill."""
    if model in BUILT_IN or trains_on_cpu():
        return {"batch_size": 2}
    memory = name_and_memory(process_device())[1] / 1e9
    size = max((size for size in GPU_SETTINGS if size <= memory), default=min(GPU_SETTINGS))
    return {"mixed_precision": "bf16", "gradient_checkpointing": True, **GPU_SETTINGS[size]}
