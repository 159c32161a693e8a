"""Generate preview videos during training, always from the same prompts and noise.

Previews are written to `log_dir/samples` with file names that sort by step. Each prompt is rendered
with the motion branch on and off.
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
from demo_t2v.core.file_names import slugify
from demo_t2v.core.launch import world_size
from demo_t2v.data.video.writing import write_video
from demo_t2v.losses.optical_flow import lucas_kanade, video_flow
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.checkpointing import CheckpointManager, read_weights
from demo_t2v.training.config import DenoiserTrainConfig, SpritesDataset
from demo_t2v.training.distributed.base import PRECISIONS
from demo_t2v.training.distributed.model_weights import load_weights, named_weights
from demo_t2v.training.task import Task
from demo_t2v.training.tasks import make_task

PREVIEW_FPS: Final = 8
_MAX_SLUG_LENGTH: Final = 60


@dataclass(frozen=True)
class Preview:
    """A preview video and its motion metrics."""

    name: str
    frames: NDArray[np.uint8]
    """RGB frames (F, H, W, 3)."""
    flow: float
    """Mean optical flow magnitude between consecutive frames, in pixels."""
    flicker: float
    """Mean absolute difference between consecutive frames, on a scale of 0 to 255."""


class PreviewGenerator:
    """Generates previews on rank 0 before the first step, at intervals and for the final model.

    Previews use the EMA weights, matching the checkpoint of the same step. With FSDP or DeepSpeed,
    the latest checkpoint is loaded into a second copy of the model instead.
    """

    def __init__(self, task: Task, config: DenoiserTrainConfig) -> None:
        self._task, self._config = task, config
        self._sharded = config.deepspeed_config is not None or (config.fsdp and world_size() > 1)
        self._checked_step: int | None = None
        """The step up to which all due previews have been generated, or None if not yet known."""
        self._last_preview_step = -1
        """Step of the most recent previews."""
        self._seconds = 0.0
        """Time in seconds that the most recent previews took."""

    def begin(self, step: int) -> Iterator[tuple[int, Preview]]:
        """Yield the initial previews, unless the run is resuming from a `step` above 0.

        Previews of later steps from an earlier run are moved to the `old` subfolder.
        """
        self._checked_step = step
        for file in (self._config.log_dir / "samples").glob("*-*.mp4"):
            file_step = file.name.partition("-")[0]
            if file_step.isdecimal() and (not step or int(file_step) > step):
                make_folder(file.parent / "old")
                file.replace(file.parent / "old" / file.name)
        if not step:
            yield from self._generate(step)

    def generate_due_previews(self, step: int) -> Iterator[tuple[int, Preview]]:
        """Yield `(step, preview)` for the previews that became due since the last call."""
        interval, before = self._config.preview_interval, self._checked_step
        self._checked_step = step
        if before is None:
            before = max(0, step - self._config.log_interval)
        if step // interval > before // interval and step < self._config.num_steps:
            yield from self._generate(step)

    def finish(self) -> Iterator[tuple[int, Preview]]:
        """Yield the previews of the final model."""
        yield from self._generate(self._config.num_steps)

    def seconds_left(self) -> float:
        """Estimate the time for the remaining previews from the duration of the last round."""
        config = self._config
        interval = max(config.preview_interval, config.log_interval)
        rounds = 1 + (config.num_steps - 1) // interval - (self._checked_step or 0) // interval
        return rounds * self._seconds

    def _generate(self, step: int) -> Iterator[tuple[int, Preview]]:
        """Generate the previews for `step`, saving each one before starting the next."""
        if not self._config.preview_prompts:
            return
        start, task = time.monotonic(), self._task
        if self._sharded:
            step, task = self._build_unsharded_task(step)
        if step == self._last_preview_step:
            return
        self._last_preview_step, network = step, task.model
        was_training = network.training
        network.to("cpu" if trains_on_cpu() else process_device()).eval()
        try:
            for preview in self._run_pipeline(task):
                self._save_preview(preview, step)
                yield step, preview
        finally:
            network.train(was_training)
            del task, network
            free_memory()
        self._seconds = time.monotonic() - start

    def _build_unsharded_task(self, step: int) -> tuple[int, Task]:
        """Build an unsharded task from the final weights or the latest checkpoint.

        Returns the step that the weights come from, and the task.
        """
        unsharded = {
            "fsdp": False,
            "deepspeed_config": None,
            "latents": None,
            "validation_clips": 0,
        }
        # Use a dummy dataset: no clips are needed, and the real one may take minutes to open.
        clips = SpritesDataset(type="sprites", clips=1, data_seed=0)
        task = make_task(self._config.model_copy(update=unsharded | {"train_dataset": clips}))
        if step == self._config.num_steps:
            load_weights(task.model, dict(named_weights(self._task.model)))
        elif folder := CheckpointManager(self._config).find("auto"):
            average = folder / "average.safetensors"
            averaged = load_file(average) if average.is_file() else {}
            load_weights(task.model, read_weights(folder, task.model) | averaged)
            step = int(folder.name)
        else:
            step = 0
        return step, task

    def _run_pipeline(self, task: Task) -> Iterator[Preview]:
        pipeline: DemoPipeline = task.pipeline()  # type: ignore[attr-defined]
        pipeline.set_progress_bar_config(disable=True)
        precision = PRECISIONS[self._config.mixed_precision]
        with torch.autocast(pipeline.device.type, precision, enabled=precision is not None):
            yield from make_previews(pipeline, self._config.preview_prompts, self._config.seed)

    def _save_preview(self, preview: Preview, step: int) -> None:
        prompt, _, variant = preview.name.rpartition("/")
        folder = self._config.log_dir / "samples"
        make_folder(folder)
        with atomic_write(
            folder / f"{step:08}-{slugify(prompt, _MAX_SLUG_LENGTH)}-{variant}.mp4"
        ) as partial:
            write_video(preview.frames, partial, PREVIEW_FPS, "mp4")


def make_previews(pipeline: DemoPipeline, prompts: Sequence[str], seed: int) -> Iterator[Preview]:
    """Yield previews of each prompt with the motion branch enabled (if present) and disabled.

    Prompt n always uses the seed `seed + n`.
    """
    strengths = {"base": 1.0} if pipeline.motion_encoder is None else {"motion": 1.0, "base": 0.0}
    for number, prompt in enumerate(prompts):
        for name, strength in strengths.items():
            video: NDArray[np.float32] = pipeline(
                prompt,
                motion_strength=strength,
                generator=torch.Generator().manual_seed(seed + number),
            ).frames[0]  # type: ignore[assignment]
            yield _measure_motion(f"{prompt}/{name}", video)


def _measure_motion(name: str, video: NDArray[np.float32]) -> Preview:
    """Measure the flow and flicker of a video (F, H, W, 3) in [0, 1]. Both are 0 for one frame."""
    frames = np.rint(video * 255).clip(0, 255).astype(np.uint8)
    if len(video) < 2:
        return Preview(name, frames, 0.0, 0.0)
    clip = rearrange(torch.from_numpy(video), "f h w c -> 1 c f h w") * 2 - 1
    flow = video_flow(lucas_kanade, clip)  # (1, F-1, 2, H, W)
    flicker = np.abs(np.diff(video, axis=0)).mean() * 255
    return Preview(name, frames, flow.norm(dim=2).mean().item(), float(flicker))
