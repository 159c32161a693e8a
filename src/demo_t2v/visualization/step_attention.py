"""Record the motion attention at a few denoising steps, for `explain` and the web UI."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from demo_t2v.diffusion.guidance import ContentMotionGuidance
from demo_t2v.diffusion.guided_denoiser import GuidedDenoiser
from demo_t2v.diffusion.windows import average_windows
from demo_t2v.inference.batch_calls import StepState
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import get_prompt_arguments
from demo_t2v.inference.runner import Runner
from demo_t2v.weights.model import is_demo_pipeline


@dataclass
class AttentionRecorder:
    """A step callback that records the motion attention of `job` in extra forward passes.

    The pipeline's `output_attention` needs no extra pass, but changes the video slightly through
    rounding and is incompatible with the step cache.
    """

    runner: Runner
    job: Job
    maps: dict[str, NDArray[np.float32]] = field(default_factory=dict)
    """The recorded maps (F, h, w), keyed by a label such as "After step 2 of 8"."""

    def __post_init__(self) -> None:
        # Encode the prompts now. With offloading, the text encoders may not fit next to the UNet.
        self._window_maps: list[Tensor] = []
        frames = self.runner.config.num_frames
        self._denoiser = build_unguided_denoiser(self.runner, self.job, frames, self._window_maps)

    def __call__(self, step: StepState) -> None:
        if step.number in select_attention_steps(step.total):
            self.maps[f"After step {step.number} of {step.total}"] = self._compute_map(step)

    @torch.no_grad()
    def _compute_map(self, step: StepState) -> NDArray[np.float32]:
        """Compute the attention of the next step, in the same windows as the pipeline."""
        pipeline = self.runner.pipeline
        assert is_demo_pipeline(pipeline)
        call = pipeline.call_state
        assert call is not None
        latents = call.append_padding(step.latents)

        timesteps = pipeline.scheduler.timesteps
        timestep = timesteps[min(step.number, len(timesteps) - 1)]
        noisy = pipeline.scheduler.scale_model_input(latents, timestep)
        self._window_maps.clear()
        for window in call.windows:
            self._denoiser.select_frames(window)(noisy[:, :, window], timestep)
        merged = average_windows(self._window_maps, call.windows, dim=1)
        attention: NDArray[np.float32] = merged[0, : call.num_frames].numpy()
        return attention


def select_attention_steps(steps: int) -> list[int]:
    """Return the numbers of the steps after which attention is recorded, counting from 1.

    Attention is recorded at about 25%, 50% and 75% of `steps`, and at the second-to-last step.
    """
    quarters = {max(1, round(steps * quarter / 4)) for quarter in (1, 2, 3)}
    return sorted(quarters | {max(1, steps - 1)})


def build_unguided_denoiser(
    runner: Runner, job: Job, num_frames: int, attention: list[Tensor] | None = None
) -> GuidedDenoiser:
    """Build a denoiser conditioned on the job's prompts, without CFG."""
    pipeline = runner.pipeline
    assert is_demo_pipeline(pipeline)
    jobs = [job.with_substitutes_applied]
    arguments = get_prompt_arguments(
        jobs, runner.config, runner.prompt_embeds, pipeline.speed_calibration
    )
    embeddings = arguments.get("prompt_embeds")
    if embeddings is None:
        arguments["negative_prompt"] = None
        embeddings, _ = pipeline.encode_prompt(**arguments, num_frames=num_frames)
    return pipeline.prepare_denoiser(
        embeddings, None, ContentMotionGuidance(), runner.config.motion_strength, attention
    )
