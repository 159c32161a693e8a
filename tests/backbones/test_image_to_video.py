"""Motion prompts on diffusers' pipelines that start from a picture, by tiny models."""

from functools import cache
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import (
    FirstBlockCacheConfig,
    LTXConditionPipeline,
    LTXImageToVideoPipeline,
    WanImageToVideoPipeline,
)
from PIL import Image
from torch import Tensor

from demo_t2v.motion_pipelines import (
    LTXConditionMotionPipeline,
    LTXImageToVideoMotionPipeline,
    WanImageToVideoMotionPipeline,
)
from helpers.pipelines import seeded
from helpers.tiny_video_models import ltx_components, wan_image_components

CONTENT, LEFT, UP = "in the sky, a car", "moves to the left", "rises"
TIMELINE = [(0, LEFT), (9, UP)]
MODELS = "Wan 2.1", "Wan 2.2", "Wan TI2V-5B", "LTX-Video", "LTX-Video 0.9.7"
LENGTHS = {"Wan 2.1": 512}
"""Tokens of a text; 16 in the other models of this file."""


def picture(seed: int) -> Image.Image:
    pixels = np.random.default_rng(seed).integers(0, 255, (32, 32, 3), dtype=np.uint8)
    return Image.fromarray(pixels)


@cache
def components(model: str) -> dict[str, Any]:
    name = model.removeprefix("Wan ")
    return ltx_components() if is_ltx(model) else wan_image_components(name)


def is_ltx(model: str) -> bool:
    return model.startswith("LTX")


def plain(model: str) -> Any:
    """diffusers' own pipeline."""
    kinds = {"LTX-Video": LTXImageToVideoPipeline, "LTX-Video 0.9.7": LTXConditionPipeline}
    kind: Any = kinds.get(model, WanImageToVideoPipeline)
    return kind(**components(model))


def ours(model: str) -> Any:
    kinds = {
        "LTX-Video": LTXImageToVideoMotionPipeline,
        "LTX-Video 0.9.7": LTXConditionMotionPipeline,
    }
    kind: Any = kinds.get(model, WanImageToVideoMotionPipeline)
    return kind(**components(model))


def latents(model: str, pipeline: Any, prompt: Any = CONTENT, **options: Any) -> Tensor:
    """17 frames: (B, 4, 5, 4, 4) from Wan, (B, 3, 8) or (B, 8, 3, 1, 1) from LTX-Video."""
    pipeline.set_progress_bar_config(disable=True)
    usual = {
        "image": picture(0),
        "generator": torch.Generator().manual_seed(0),
        "num_inference_steps": 2,
        "output_type": "latent",
    }
    frames: Tensor = pipeline(
        prompt=prompt,
        height=32,
        width=32,
        num_frames=17,
        max_sequence_length=LENGTHS.get(model, 16),
        **usual | options,
    ).frames
    return frames


@pytest.mark.parametrize("model", MODELS)
def test_one_motion_is_the_joined_text(model: str) -> None:
    right = latents(model, plain(model), f"{CONTENT} {LEFT}")
    pipeline = ours(model)
    assert torch.equal(latents(model, pipeline, f"{CONTENT} {LEFT}"), right)
    difference = (latents(model, pipeline, motion_prompt=LEFT) - right).abs().max()
    # diffusers runs both predictions of LTX-Video as one batch, which rounds differently.
    assert difference <= (1e-4 if is_ltx(model) else 0)
    other = latents(model, pipeline, motion_prompt=LEFT, image=picture(1))
    assert (other - right).abs().max() > 0.01


@pytest.mark.parametrize("model", MODELS)
def test_a_timeline_changes_the_frames_of_its_segment(model: str) -> None:
    pipeline = ours(model)
    changes = latents(model, pipeline, motion_prompt=TIMELINE)
    changes = (changes - latents(model, pipeline, motion_prompt=LEFT)).abs()
    # Frame 9 begins the third latent frame of 8 frames, and the fourth one of 4.
    changes = changes[:, None] if model == "LTX-Video" else changes
    first = 2 if is_ltx(model) else 3
    before, after = changes[:, :, :first].max(), changes[:, :, first:].max()
    assert after > 5 * before
    assert after > 0.01


@pytest.mark.parametrize("motion", [None, [LEFT, TIMELINE]])
@pytest.mark.parametrize("model", MODELS)
def test_each_video_of_a_batch_has_its_picture(model: str, motion: Any) -> None:
    pipeline = ours(model)
    prompts, pictures = [CONTENT, UP], [picture(1), picture(2)]
    options = {"image": pictures, "generator": seeded(1, 2), "motion_prompt": motion}
    both = latents(model, pipeline, prompts, **options)
    for number, prompt in enumerate(prompts):
        alone = latents(
            model,
            pipeline,
            prompt,
            image=pictures[number],
            generator=seeded(number + 1),
            motion_prompt=motion and motion[number],
        )
        assert torch.allclose(both[number], alone[0], atol=1e-4)


def test_two_pictures_for_one_prompt_are_refused() -> None:
    with pytest.raises(ValueError, match="image"):
        latents("Wan 2.2", ours("Wan 2.2"), image=[picture(0), picture(1)])


def test_a_later_frame_is_no_start_for_motion_prompts() -> None:
    model = "LTX-Video 0.9.7"
    assert latents(model, plain(model), frame_index=8).shape == (1, 8, 3, 1, 1)
    with pytest.raises(ValueError, match="frame_index: must be 0"):
        latents(model, ours(model), motion_prompt=LEFT, frame_index=8)


def test_wan_2_1_reads_512_tokens() -> None:
    with pytest.raises(ValueError, match="must be 512 with Wan 2"):
        latents("", ours("Wan 2.1"), motion_prompt=LEFT)


def test_both_transformers_have_a_scale_of_their_own() -> None:
    model = "Wan 2.2"
    scales = {"guidance_scale": 4.0, "guidance_scale_2": 2.0, "num_inference_steps": 3}
    right = latents(model, plain(model), f"{CONTENT} {LEFT}", **scales)
    assert torch.equal(latents(model, ours(model), motion_prompt=LEFT, **scales), right)
    other = latents(model, ours(model), motion_prompt=LEFT, **scales | {"guidance_scale_2": 3.0})
    assert (other - right).abs().max() > 1e-3


@pytest.mark.parametrize("model", ["LTX-Video", "LTX-Video 0.9.7"])
def test_the_noise_of_the_decoder(model: str) -> None:
    """The frames are diffusers' own; that has no list of generators, as for several videos."""
    options, pipeline = {"decode_timestep": 0.3, "decode_noise_scale": 0.5}, ours(model)
    right = latents(model, plain(model), output_type="np", **options)
    for seeds in (torch.Generator().manual_seed(0), [torch.Generator().manual_seed(0)]):
        found = latents(model, pipeline, output_type="np", generator=seeds, **options)
        assert np.allclose(found, right, atol=1e-4)


@pytest.mark.parametrize("model", ["Wan 2.1", "LTX-Video"])
def test_caches_of_diffusers_keep_the_guidance(model: str) -> None:
    """The first step of the first block cache is exact, if each condition has its own."""
    pipeline = ours(model)
    options = {
        "num_inference_steps": 1,
        "motion_prompt": TIMELINE,
        "content_guidance_scale": 3.0,
        "motion_guidance_scale": 8.0,
    }
    right = latents(model, pipeline, **options)
    pipeline.transformer.enable_cache(FirstBlockCacheConfig(threshold=100.0))
    try:
        assert torch.equal(latents(model, pipeline, **options), right)
    finally:
        pipeline.transformer.disable_cache()
