"""Sample videos of a training: what the network makes of the same prompts and noise on the way.

They are files in `log_dir/samples`, whose names sort by the step. Each prompt has a video with the
motion branch and one without it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from einops import rearrange
from numpy.typing import NDArray
from safetensors.torch import load_file

from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.devices import free_memory, process_device, trains_on_cpu
from demo_t2v.core.file_names import slug
from demo_t2v.core.launch import world_size
from demo_t2v.losses.optical_flow import lucas_kanade, video_flow
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.checkpointing import Checkpoints, read_weights
from demo_t2v.training.config import DenoiserTrainConfig, SpritesDataset
from demo_t2v.training.distributed.base import PRECISIONS
from demo_t2v.training.distributed.model_weights import load_weights, named_weights
from demo_t2v.training.task import Task
from demo_t2v.training.tasks import make_task

PREVIEW_FPS: Final = 8
_NAME_LENGTH: Final = 60


@dataclass(frozen=True)
class Preview:
    """One sample video."""

    name: str
    frames: NDArray[np.uint8]
    """(F, H, W, 3) RGB"""
    flow: float
    """Mean length of the optical flow between neighbouring frames, in pixels."""
    flicker: float
    """Mean absolute difference of neighbouring frames, in grey levels (0 to 255)."""


class SampleVideos:
    """The sample videos of one run: before its first step, at intervals, and of `final/`.

    They show the averaged weights, as the checkpoint of the same step has them. Where several
    processes share the weights, they show the last checkpoint, by a second copy of the networks.
    Only the main process makes them.
    """

    def __init__(self, task: Task, config: DenoiserTrainConfig) -> None:
        self._task, self._config = task, config
        self._sharded = config.deepspeed_config is not None or (config.fsdp and world_size() > 1)
        self._reached: int | None = None
        """The step up to which all videos that were due are made; None: not known yet."""
        self._shown = -1
        """The step of the last videos."""
        self._seconds = 0.0
        """What the last videos took."""

    def begin(self, step: int) -> Iterator[tuple[int, Preview]]:
        """The videos before the first step; a run that continues after `step` has them already.

        Those that an earlier run made of later steps go into the folder `old`.
        """
        self._reached = step
        for file in (self._config.log_dir / "samples").glob("*-*.mp4"):
            made_after = file.name.partition("-")[0]
            if made_after.isdecimal() and (not step or int(made_after) > step):
                make_folder(file.parent / "old")
                file.replace(file.parent / "old" / file.name)
        if not step:
            yield from self._make(step)

    def after(self, step: int) -> Iterator[tuple[int, Preview]]:
        """The videos that have become due since the last call, each with its step."""
        interval, before, self._reached = self._config.preview_interval, self._reached, step
        if before is None:
            before = max(0, step - self._config.log_interval)
        if step // interval > before // interval and step < self._config.num_steps:
            yield from self._make(step)

    def finish(self) -> Iterator[tuple[int, Preview]]:
        """The videos of the trained model."""
        yield from self._make(self._config.num_steps)

    def seconds_left(self) -> float:
        """The time that all further videos will take, as far as it is known."""
        config = self._config
        interval = max(config.preview_interval, config.log_interval)
        rounds = 1 + (config.num_steps - 1) // interval - (self._reached or 0) // interval
        return rounds * self._seconds

    def _make(self, step: int) -> Iterator[tuple[int, Preview]]:
        """Make the videos after `step`, and write each one before the next."""
        if not self._config.preview_prompts:
            return
        start, task = time.monotonic(), self._task
        if self._sharded:
            step, task = self._whole_task(step)
        if step == self._shown:
            return
        self._shown, network = step, task.model
        was_training = network.training
        network.to("cpu" if trains_on_cpu() else process_device()).eval()
        try:
            for preview in self._run(task):
                self._write(preview, step)
                yield step, preview
        finally:
            network.train(was_training)
            del task, network
            free_memory()
        self._seconds = time.monotonic() - start

    def _whole_task(self, step: int) -> tuple[int, Task]:
        """A task on this process alone with the trained weights, or with those of the last
        checkpoint, and the step that they are from.
        """
        alone = {"fsdp": False, "deepspeed_config": None, "latents": None, "validation_clips": 0}
        # Its clips are not used, and those of the training may take minutes to open.
        clips = SpritesDataset(type="sprites", clips=1, data_seed=0)
        task = make_task(self._config.model_copy(update=alone | {"train_dataset": clips}))
        if step == self._config.num_steps:
            load_weights(task.model, dict(named_weights(self._task.model)))
        elif folder := Checkpoints(self._config).find("auto"):
            average = folder / "average.safetensors"
            averaged = load_file(average) if average.is_file() else {}
            load_weights(task.model, read_weights(folder, task.model) | averaged)
            step = int(folder.name)
        else:
            step = 0
        return step, task

    def _run(self, task: Task) -> Iterator[Preview]:
        pipeline: DemoPipeline = task.pipeline()  # type: ignore[attr-defined]
        pipeline.set_progress_bar_config(disable=True)
        precision = PRECISIONS[self._config.mixed_precision]
        with torch.autocast(pipeline.device.type, precision, enabled=precision is not None):
            yield from make_previews(pipeline, self._config.preview_prompts, self._config.seed)

    def _write(self, preview: Preview, step: int) -> None:
        from demo_t2v.data.video.writing import write_video

        prompt, _, kind = preview.name.rpartition("/")
        folder = self._config.log_dir / "samples"
        make_folder(folder)
        with atomic_write(folder / f"{step:08}-{slug(prompt, _NAME_LENGTH)}-{kind}.mp4") as partial:
            write_video(preview.frames, partial, PREVIEW_FPS, "mp4")


def make_previews(pipeline: DemoPipeline, prompts: Sequence[str], seed: int) -> Iterator[Preview]:
    """Each prompt's video with the motion branch and, where there is one, without it.

    The n-th prompt starts from the same noise, `seed` + n, in every call.
    """
    strengths = {"base": 0.0}
    if pipeline.motion_encoder is not None:
        strengths = {"motion": 1.0, **strengths}
    for number, prompt in enumerate(prompts):
        for name, strength in strengths.items():
            video: NDArray[np.float32] = pipeline(
                prompt,
                motion_strength=strength,
                generator=torch.Generator().manual_seed(seed + number),
            ).frames[0]  # type: ignore[assignment]
            yield _measure(f"{prompt}/{name}", video)


def _measure(name: str, video: NDArray[np.float32]) -> Preview:
    """`video` (F, H, W, 3) in [0, 1]; a single frame has neither flow nor flicker."""
    frames = np.rint(video * 255).clip(0, 255).astype(np.uint8)
    if len(video) < 2:
        return Preview(name, frames, 0.0, 0.0)
    clip = rearrange(torch.from_numpy(video), "f h w c -> 1 c f h w") * 2 - 1
    flow = video_flow(lucas_kanade, clip)  # (1, F-1, 2, H, W)
    flicker = np.abs(np.diff(video, axis=0)).mean() * 255
    return Preview(name, frames, flow.norm(dim=2).mean().item(), float(flicker))
