"""Wan 2.1 and 2.2 pipelines with motion prompts."""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import torch
from diffusers.pipelines.wan.pipeline_wan import WanPipeline, prompt_clean
from diffusers.pipelines.wan.pipeline_wan_i2v import WanImageToVideoPipeline
from torch import Tensor

from demo_t2v.backbones.guided_transformer import TextInputs
from demo_t2v.backbones.motion_prompts import MotionPromptMixin, add_motion_prompt_support

_I2V_TEXT_LENGTH: Final = 512  # fixed text length of the Wan 2.1 I2V transformer


class _WanMixin(MotionPromptMixin):
    """Text encoding and latent frame counting shared by all Wan pipelines."""

    clean_text = staticmethod(prompt_clean)
    vae_scale_factor_temporal: int
    transformer: Any
    transformer_2: Any

    @property
    def frames_per_latent(self) -> int:
        return int(self.vae_scale_factor_temporal)

    def count_latent_frames(self, num_frames: int) -> int:
        return num_frames // self.frames_per_latent + 1

    def encode_texts(self, texts: list[str], length: int) -> TextInputs:
        states, _ = self.encode_prompt(  # type: ignore[attr-defined]
            texts, do_classifier_free_guidance=False, max_sequence_length=length
        )
        return {"encoder_hidden_states": states}


class WanImageToVideoMotionPipeline(_WanMixin, WanImageToVideoPipeline):  # type: ignore[misc]
    """diffusers' `WanImageToVideoPipeline` (Wan 2.1 and 2.2) with motion prompts.

    diffusers uses one image for the whole batch. This class also accepts one image per prompt.
    """

    diffusers_class = "WanImageToVideoPipeline"
    __call__ = add_motion_prompt_support(WanImageToVideoPipeline.__call__)

    def encode_texts(self, texts: list[str], length: int) -> TextInputs:
        # diffusers treats everything before the last 512 tokens as image tokens.
        if self.image_encoder is not None and length != _I2V_TEXT_LENGTH:
            raise ValueError(
                f"Wan 2.1 I2V requires max_sequence_length={_I2V_TEXT_LENGTH}, but got {length}."
            )
        return super().encode_texts(texts, length)

    def encode_condition_images(self, first: list[Any], last: list[Any] | None, /) -> TextInputs:
        if self.image_encoder is None:  # Wan 2.2 conditions on the image through the latents only
            return {}
        # The transformer treats each pair of consecutive image embeddings as the first and last
        # frames of one video.
        pairs = first if last is None else chain(*zip(first, last, strict=True))
        return {"encoder_hidden_states_image": self.encode_image([*pairs])}

    def check_inputs(self, prompt: Any, negative_prompt: Any, image: Any, *args: Any) -> None:
        """Validate the inputs as in diffusers. If `image` is a list, check its first item."""
        height, width, states, negative_states, embeds, *rest = args
        if isinstance(image, list):
            image, embeds = image[0], None
        super().check_inputs(
            prompt, negative_prompt, image, height, width, states, negative_states, embeds, *rest
        )

    def prepare_latents(self, image: Tensor, batch_size: int, *sizes: Any) -> Any:
        """Prepare the latents as in diffusers, one image at a time if there are several."""
        if len(image) == 1:
            return super().prepare_latents(image, batch_size, *sizes)
        *shape, generator, latents, last_image = sizes
        generators = generator if isinstance(generator, list) else [generator] * batch_size
        noises = [None] * batch_size if latents is None else latents.chunk(batch_size)
        last_images = [None] * batch_size if last_image is None else last_image.chunk(batch_size)
        parts = [
            super(WanImageToVideoMotionPipeline, self).prepare_latents(
                first_image, 1, *shape, rng, noise, last
            )
            for first_image, rng, noise, last in zip(
                image.chunk(batch_size), generators, noises, last_images, strict=True
            )
        ]
        return tuple(map(torch.cat, zip(*parts, strict=True)))


class WanMotionPipeline(_WanMixin, WanPipeline):  # type: ignore[misc]
    """diffusers' `WanPipeline` (Wan 2.1 and 2.2, text to video) with motion prompts."""

    diffusers_class = "WanPipeline"
    image_to_video_class = WanImageToVideoMotionPipeline
    __call__ = add_motion_prompt_support(WanPipeline.__call__)
