"""The state of one call of `DemoPipeline`, and the decorator that keeps calls apart."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import torch
from diffusers import SchedulerMixin
from torch import Tensor, nn

from demo_t2v.core.errors import is_out_of_memory
from demo_t2v.core.model_locks import lock_pipeline
from demo_t2v.diffusion.guidance import Denoiser
from demo_t2v.diffusion.guided_denoiser import GuidedDenoiser
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.diffusion.prepared_unet import PreparedUNet, mark_as_avoidable
from demo_t2v.diffusion.sampling import denoising_loop
from demo_t2v.diffusion.windows import fuse_windows


class CalledPipeline(Protocol):
    """The members of `DemoPipeline` that a call reads or writes."""

    call_state: CallState | None
    _guidance_scale: float | None
    _interrupt: bool
    cuda_graphs: bool
    spare_memory: int | None
    scheduler: SchedulerMixin
    unet: nn.Module
    content_encoder: nn.Module | None
    motion_encoder: nn.Module | None

    @property
    def interrupt(self) -> bool: ...

    def progress_bar(self, *, total: int) -> AbstractContextManager[Any]: ...


PipelineT = TypeVar("PipelineT", bound=CalledPipeline)
P = ParamSpec("P")
R = TypeVar("R")


@dataclass(frozen=True)
class StepObserver:
    """A step callback that never changes the model, so the call need not inspect it again."""

    function: Callable[..., dict[str, Any]]

    def __call__(self, *args: Any) -> dict[str, Any]:
        return self.function(*args)


@dataclass
class CallState:
    """The denoising loop of one call. While it runs, it is the pipeline's `call_state`."""

    pipeline: CalledPipeline
    denoiser: GuidedDenoiser
    windows: Sequence[slice]
    num_frames: int
    """The length of the video, which may end before the last window does."""
    callback: Callable[..., dict[str, Any]] | None
    callback_tensors: Sequence[str]
    padding: Tensor | None = None
    """The latents (B, C, P, h, w) that fill the last window. Callbacks do not receive them."""
    is_in_callback: bool = False

    def denoise(self, latents: Tensor, **step_kwargs: Any) -> Tensor:
        """Denoise padded latents, and return the latents (B, C, F, h, w) of the video."""
        denoise: Denoiser = self.denoiser
        if len(self.windows) > 1:
            denoise = fuse_windows(self.denoiser.select_frames, self.windows)
        scheduler, timesteps = self.pipeline.scheduler, self._iterate_timesteps()
        outer, self.pipeline.call_state = self.pipeline.call_state, self
        try:
            with self._prepare_unet(latents.device):
                latents = denoising_loop(
                    denoise, latents, scheduler, timesteps, self._run_callback, **step_kwargs
                )
        finally:
            self.pipeline.call_state = outer
        return latents[:, :, : self.num_frames]

    def append_padding(self, latents: Tensor) -> Tensor:
        """Extend the latents of a step callback by the frames that fill the last window."""
        if self.padding is None:
            return latents
        return torch.cat([latents, self.padding], dim=2)

    @property
    def has_used_kernels(self) -> bool:
        """True if a UNet pass of this call has run with the fused kernels."""
        return self.denoiser.prepared is not None and self.denoiser.prepared.has_used_kernels

    @property
    def _has_user_callback(self) -> bool:
        return self.callback is not None and not isinstance(self.callback, StepObserver)

    @contextmanager
    def _prepare_unet(self, device: torch.device) -> Iterator[None]:
        """Let the denoiser keep copies of weights and use CUDA graphs inside the block."""
        pipeline, denoiser = self.pipeline, self.denoiser
        # A replay would skip the Python code that fills the step cache and collects the maps.
        can_replay = denoiser.cache is None and denoiser.attention is None
        denoiser.prepared = prepared = PreparedUNet(
            denoiser.unet,
            device,
            passes=len(pipeline.scheduler.timesteps) * len(self.windows),
            allows_graphs=pipeline.cuda_graphs and can_replay,
            may_change=self._has_user_callback,
            spare_memory=pipeline.spare_memory,
        )
        try:
            yield
        except RuntimeError as error:
            if prepared.holds_memory and is_out_of_memory(error):  # between two passes
                mark_as_avoidable(error)
            raise
        finally:
            prepared.release()

    def _iterate_timesteps(self) -> Iterator[Tensor]:
        """Yield the timesteps and update the progress bar, stopping if a callback interrupts."""
        pipeline = self.pipeline
        pipeline._interrupt = False
        with pipeline.progress_bar(total=len(pipeline.scheduler.timesteps)) as progress_bar:
            for timestep in pipeline.scheduler.timesteps:
                if pipeline.interrupt:
                    break
                if self.denoiser.cache is not None:
                    self.denoiser.cache.next_step()
                yield timestep
                progress_bar.update()

    def _run_callback(
        self, step: int, timestep: Tensor, noisy: Tensor, prediction: Tensor, latents: Tensor
    ) -> Tensor:
        """Run the step-end callback and return the latents, which the callback may replace."""
        if self.callback is None:
            return latents
        if latents.shape[2] > self.num_frames:
            self.padding = latents[:, :, self.num_frames :]
        latents = latents[:, :, : self.num_frames]
        tensors = dict.fromkeys(self.callback_tensors, latents)
        if "clean" in tensors:
            times = noisy.new_full((len(noisy),), int(timestep), dtype=torch.long)
            process = NoiseProcess(self.pipeline.scheduler)
            clean, _ = process.recover_latents_and_noise(prediction, noisy, times)
            tensors["clean"] = clean[:, :, : self.num_frames]
        self.is_in_callback = True
        try:
            updated = self.callback(self.pipeline, step, timestep, tensors)
        finally:
            self.is_in_callback = False
        if self._has_user_callback and self.denoiser.prepared is not None:
            self.denoiser.prepared.inspect_model()
        return self.append_padding(updated.pop("latents", latents))


def isolate_calls(
    method: Callable[Concatenate[PipelineT, P], R],
) -> Callable[Concatenate[PipelineT, P], R]:
    """Make the calls of pipelines that share a scheduler, UNet or text encoder take turns.

    A call advances the scheduler and scales the LoRAs of the models, but does not change the VAE.
    """

    @wraps(method)
    def isolated(pipeline: PipelineT, /, *args: P.args, **options: P.kwargs) -> R:
        models = [pipeline.unet, pipeline.content_encoder, pipeline.motion_encoder]
        with lock_pipeline(pipeline, [pipeline.scheduler, *models]):
            if pipeline.call_state is None:
                return method(pipeline, *args, **options)
            # A callback has called its own pipeline, which works if it swaps the scheduler.
            # The outer call still needs these values.
            outer = pipeline._guidance_scale, pipeline._interrupt
            try:
                return method(pipeline, *args, **options)
            finally:
                pipeline._guidance_scale, pipeline._interrupt = outer

    return isolated
