"""Wan 2.1 and 2.2 pipelines with motion prompts."""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import torch
from diffusers.pipelines.wan.pipeline_wan import WanPipeline, prompt_clean
from diffusers.pipelines.wan.pipeline_wan_i2v import WanImageToVideoPipeline
from torch import Tensor

from demo_t2v.backbones.guided_transformer import TextInputs
from demo_t2v.backbones.motion_prompts import MotionPromptMixin, with_motion_prompts

_LENGTH: Final = 512  # tokens of a text in Wan 2.1's network for pictures


class _WanMixin(MotionPromptMixin):
    """What all pipelines of Wan have in common."""

    clean_text = staticmethod(prompt_clean)
    vae_scale_factor_temporal: int
    vae_scale_factor_spatial: int
    transformer: Any
    transformer_2: Any

    @property
    def frames_per_latent(self) -> int:
        return int(self.vae_scale_factor_temporal)

    def count_latents(self, num_frames: int) -> int:
        return num_frames // self.frames_per_latent + 1

    def encode_texts(self, texts: list[str], length: int) -> TextInputs:
        states, _ = self.encode_prompt(  # type: ignore[attr-defined]
            texts, do_classifier_free_guidance=False, max_sequence_length=length
        )
        return {"encoder_hidden_states": states}


class WanImageToVideoMotionPipeline(_WanMixin, WanImageToVideoPipeline):  # type: ignore[misc]
    """diffusers' `WanImageToVideoPipeline` (Wan 2.1 and 2.2) with motion prompts.

    diffusers takes one picture for all videos of a call; this takes one for each, too.
    """

    diffusers_class = "WanImageToVideoPipeline"
    __call__ = with_motion_prompts(WanImageToVideoPipeline.__call__)

    def encode_texts(self, texts: list[str], length: int) -> TextInputs:
        # diffusers takes what stands before the last 512 tokens for the picture's.
        if self.image_encoder is not None and length != _LENGTH:
            raise ValueError(f"max_sequence_length: must be {_LENGTH} with Wan 2.1, not {length}")
        return super().encode_texts(texts, length)

    def encode_pictures(self, first: list[Any], last: list[Any] | None, /) -> TextInputs:
        if self.image_encoder is None:  # Wan 2.2 has the picture in the latents only
            return {}
        # The transformer reads the states of two successive pictures as those of one video.
        pairs = first if last is None else chain(*zip(first, last, strict=True))
        return {"encoder_hidden_states_image": self.encode_image([*pairs])}

    def check_inputs(
        self, prompt: Any, negative_prompt: Any, image: Any, *sizes_and_states: Any
    ) -> None:
        """As in diffusers, with the first picture of a list."""
        height, width, states, negative_states, embeds, *rest = sizes_and_states
        if isinstance(image, list):
            image, embeds = image[0], None
        super().check_inputs(
            prompt, negative_prompt, image, height, width, states, negative_states, embeds, *rest
        )

    def prepare_latents(self, image: Tensor, batch_size: int, *sizes: Any) -> Any:
        """As in diffusers, picture by picture where there are several."""
        if len(image) == 1:
            return super().prepare_latents(image, batch_size, *sizes)
        *shape, generator, latents, last_image = sizes
        generators = generator if isinstance(generator, list) else [generator] * batch_size
        given = [None] * batch_size if latents is None else latents.chunk(batch_size)
        lasts = [None] * batch_size if last_image is None else last_image.chunk(batch_size)
        parts = [
            super(WanImageToVideoMotionPipeline, self).prepare_latents(
                picture, 1, *shape, own, noise, last
            )
            for picture, own, noise, last in zip(
                image.chunk(batch_size), generators, given, lasts, strict=True
            )
        ]
        return tuple(map(torch.cat, zip(*parts, strict=True)))


class WanMotionPipeline(_WanMixin, WanPipeline):  # type: ignore[misc]
    """diffusers' `WanPipeline` (Wan 2.1 and 2.2, text to video) with motion prompts."""

    diffusers_class = "WanPipeline"
    picture_class = WanImageToVideoMotionPipeline
    __call__ = with_motion_prompts(WanPipeline.__call__)
