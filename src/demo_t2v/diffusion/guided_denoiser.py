"""A denoiser that combines the UNet, the prompt embeddings and the guidance settings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from typing import Any, Self

import torch
from torch import Tensor

from demo_t2v.diffusion.caching import StepCache
from demo_t2v.diffusion.guidance import PROMPTS, Condition, ContentMotionGuidance
from demo_t2v.diffusion.prepared_unet import PreparedUNet
from demo_t2v.diffusion.windows import average_windows
from demo_t2v.models.text import TextEmbeddings
from demo_t2v.models.unet import DemoUNet, DemoUNetOutput


@dataclass
class GuidedDenoiser:
    """Maps noisy latents (B, C, F, h, w) and a timestep to a guided prediction."""

    unet: DemoUNet
    num_train_timesteps: int
    prompt_embeds: TextEmbeddings
    negative_prompt_embeds: TextEmbeddings | None
    guider: ContentMotionGuidance
    motion_strength: float = 1.0
    attention: list[Tensor] | None = None
    """If set, each call appends the prompts' motion attention map (B, F, h, w) to this list."""
    cache: StepCache | None = None
    """The step cache. The caller must call `next_step` before each denoising step."""
    adjust_guider: Callable[[ContentMotionGuidance], ContentMotionGuidance] | None = None
    """If set, maps `guider` to the guidance of the current step."""
    prepared: PreparedUNet | None = None
    """If set, runs the UNet passes. With `attention` or `cache`, it must not allow graphs."""

    def __call__(self, latents: Tensor, timestep: Tensor) -> Tensor:
        noise_level = float(timestep) / self.num_train_timesteps
        guider = self.guider if self.adjust_guider is None else self.adjust_guider(self.guider)
        if timestep.device != latents.device:  # unlike an upload, this does not wait for the GPU
            dtype = torch.float32 if timestep.is_floating_point() else timestep.dtype  # for MPS
            timestep = latents.new_full((), timestep.item(), dtype=dtype)
        return guider(partial(self._predict, latents, timestep), noise_level)

    def select_frames(self, window: slice) -> Self:
        """Return a denoiser for a window of frames, slicing any per-frame embeddings."""
        negative = self.negative_prompt_embeds
        if not (
            self.prompt_embeds.is_per_frame or (negative is not None and negative.is_per_frame)
        ):
            return self
        return replace(
            self,
            prompt_embeds=self.prompt_embeds.select_frames(window),
            negative_prompt_embeds=negative and negative.select_frames(window),
        )

    @cached_property
    def dtype(self) -> torch.dtype:
        """The UNet's dtype. The value is cached because computing it iterates over all layers."""
        dtype: torch.dtype = self.unet.dtype
        return dtype

    def _predict(
        self, latents: Tensor, timestep: Tensor, conditions: Sequence[Condition]
    ) -> list[Tensor]:
        """Compute one prediction per condition. The bypass condition needs a second UNet pass."""
        with_motion = tuple(condition for condition in conditions if not condition.bypass)
        predictions = self._run_unet(latents, timestep, with_motion, self.motion_strength)
        if len(with_motion) < len(conditions):
            predictions += self._run_unet(latents, timestep, (PROMPTS,), 0.0)
        return predictions

    def _run_unet(
        self,
        latents: Tensor,
        timestep: Tensor,
        conditions: tuple[Condition, ...],
        motion_strength: float,
    ) -> list[Tensor]:
        """Run the UNet once, with the conditions stacked along the batch dimension."""
        states = reduce(TextEmbeddings.concatenate, map(self._select_embeddings, conditions))
        attention = self.attention if motion_strength else None
        embeddings = [states.content] if states.motion is None else [states.content, states.motion]
        sample = torch.cat([latents] * len(conditions)).to(self.dtype)
        inputs = sample, timestep, *(tensor.to(self.dtype) for tensor in embeddings)
        unet: Any = self.unet  # mypy cannot see that a diffusers model is callable
        forward: Callable[..., DemoUNetOutput] = partial(
            unet,
            motion_strength=motion_strength,
            eot_index=None if attention is None else states.eot_index,
            cache=self.cache and self.cache.get_next_pass_cache((conditions, motion_strength)),
            num_conditions=len(conditions),
        )

        def predict(*tensors: Tensor) -> Tensor:
            output = forward(*tensors)
            if attention is not None:
                maps = output.mean_eot_attention.chunk(len(conditions))
                attention.append(maps[conditions.index(PROMPTS)].cpu())
            return output.sample

        if self.prepared is None:
            prediction = predict(*inputs)
        else:
            prediction = self.prepared.run(predict, *inputs, key=(len(conditions), motion_strength))
        return list(prediction.float().chunk(len(conditions)))

    def _select_embeddings(self, condition: Condition) -> TextEmbeddings:
        """Select the positive or negative embeddings for each encoder."""
        content = self.prompt_embeds if condition.content else self.negative_prompt_embeds
        motion = self.prompt_embeds if condition.motion else self.negative_prompt_embeds
        if content is None or motion is None:
            raise ValueError(
                "CFG cannot be turned on during a call, because the negative prompt was not "
                "encoded. Start with a `guidance_scale` above 1, and pass `guidance_interval` to "
                "skip CFG in the first steps."
            )
        return replace(motion, content=content.content)


def merge_attention_maps(attention: Sequence[Tensor], windows: Sequence[slice]) -> Tensor:
    """Merge per-window attention maps from T steps into one tensor (B, T, F, h, w)."""
    steps = [attention[first:][: len(windows)] for first in range(0, len(attention), len(windows))]
    return torch.stack([average_windows(maps, windows, dim=1) for maps in steps], dim=1)
