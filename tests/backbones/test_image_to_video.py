"""Motion prompts in the diffusers image-to-video pipelines, tested with tiny models."""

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
from helpers.tiny_video_models import follow_authors, ltx_components, wan_image_components

CONTENT, LEFT, UP = "in the sky, a car", "moves to the left", "rises"
TIMELINE = [(0, LEFT), (9, UP)]
MODELS = "Wan 2.1", "Wan 2.2", "Wan TI2V-5B", "LTX-Video", "LTX-Video 0.9.7"
LENGTHS = {"Wan 2.1": 512}
"""Text length in tokens. The other models use 16."""


def random_image(seed: int) -> Image.Image:
    pixels = np.random.default_rng(seed).integers(0, 255, (32, 32, 3), dtype=np.uint8)
    return Image.fromarray(pixels)


@cache
def components(model: str) -> dict[str, Any]:
    name = model.removeprefix("Wan ")
    return ltx_components() if is_ltx(model) else wan_image_components(name)


def is_ltx(model: str) -> bool:
    return model.startswith("LTX")


def plain(model: str) -> Any:
    """Return the diffusers pipeline."""
    kinds = {"LTX-Video": LTXImageToVideoPipeline, "LTX-Video 0.9.7": LTXConditionPipeline}
    kind: Any = kinds.get(model, WanImageToVideoPipeline)
    return follow_authors(kind)(**components(model))


def motion_pipeline(model: str) -> Any:
    kinds = {
        "LTX-Video": LTXImageToVideoMotionPipeline,
        "LTX-Video 0.9.7": LTXConditionMotionPipeline,
    }
    kind: Any = kinds.get(model, WanImageToVideoMotionPipeline)
    return kind(**components(model))


def latents(model: str, pipeline: Any, prompt: Any = CONTENT, **options: Any) -> Tensor:
    """Generate 17 frames: (B, 4, 5, 4, 4) for Wan, (B, 3, 8) or (B, 8, 3, 1, 1) for LTX-Video."""
    pipeline.set_progress_bar_config(disable=True)
    defaults = {
        "image": random_image(0),
        "height": 32,
        "width": 32,
        "num_frames": 17,
        "generator": torch.Generator().manual_seed(0),
        "num_inference_steps": 2,
        "output_type": "latent",
    }
    frames: Tensor = pipeline(
        prompt=prompt,
        max_sequence_length=LENGTHS.get(model, 16),
        **defaults | options,
    ).frames
    return frames


@pytest.mark.parametrize("model", MODELS)
def test_single_motion_prompt_equals_the_concatenated_prompt(model: str) -> None:
    expected = latents(model, plain(model), f"{CONTENT} {LEFT}")
    pipeline = motion_pipeline(model)
    assert torch.equal(latents(model, pipeline, f"{CONTENT} {LEFT}"), expected)
    difference = (latents(model, pipeline, motion_prompt=LEFT) - expected).abs().max()
    # diffusers runs both predictions of LTX-Video as one batch, which rounds differently.
    assert difference <= (1e-4 if is_ltx(model) else 0)
    other = latents(model, pipeline, motion_prompt=LEFT, image=random_image(1))
    assert (other - expected).abs().max() > 0.01


@pytest.mark.parametrize("model", MODELS)
def test_a_timeline_changes_the_frames_of_its_segment(model: str) -> None:
    pipeline = motion_pipeline(model)
    changes = latents(model, pipeline, motion_prompt=TIMELINE)
    changes = (changes - latents(model, pipeline, motion_prompt=LEFT)).abs()
    # Frame 9 starts the third latent frame at ratio 8, and the fourth at ratio 4.
    changes = changes[:, None] if model == "LTX-Video" else changes
    first = 2 if is_ltx(model) else 3
    before, after = changes[:, :, :first].max(), changes[:, :, first:].max()
    assert after > 5 * before
    assert after > 0.01


@pytest.mark.parametrize("motion", [None, [LEFT, TIMELINE]])
@pytest.mark.parametrize("model", MODELS)
def test_each_video_in_a_batch_uses_its_image(model: str, motion: Any) -> None:
    pipeline = motion_pipeline(model)
    prompts, images = [CONTENT, UP], [random_image(1), random_image(2)]
    options = {"image": images, "generator": seeded(1, 2), "motion_prompt": motion}
    both = latents(model, pipeline, prompts, **options)
    for number, prompt in enumerate(prompts):
        alone = latents(
            model,
            pipeline,
            prompt,
            image=images[number],
            generator=seeded(number + 1),
            motion_prompt=motion and motion[number],
        )
        assert torch.allclose(both[number], alone[0], atol=1e-4)


def test_two_images_for_one_prompt_are_rejected() -> None:
    with pytest.raises(ValueError, match="image"):
        latents("Wan 2.2", motion_pipeline("Wan 2.2"), image=[random_image(0), random_image(1)])


def test_motion_prompt_requires_conditions_at_frame_zero() -> None:
    model = "LTX-Video 0.9.7"
    assert latents(model, plain(model), frame_index=8).shape == (1, 8, 3, 1, 1)
    with pytest.raises(ValueError, match="`frame_index` must be 0"):
        latents(model, motion_pipeline(model), motion_prompt=LEFT, frame_index=8)


def test_wan_2_1_requires_512_text_tokens() -> None:
    with pytest.raises(ValueError, match="requires max_sequence_length=512"):
        latents("", motion_pipeline("Wan 2.1"), motion_prompt=LEFT)


def test_each_transformer_has_its_guidance_scale() -> None:
    model = "Wan 2.2"
    scales = {"guidance_scale": 4.0, "guidance_scale_2": 2.0, "num_inference_steps": 3}
    expected = latents(model, plain(model), f"{CONTENT} {LEFT}", **scales)
    assert torch.equal(
        latents(model, motion_pipeline(model), motion_prompt=LEFT, **scales), expected
    )
    other = latents(
        model, motion_pipeline(model), motion_prompt=LEFT, **scales | {"guidance_scale_2": 3.0}
    )
    assert (other - expected).abs().max() > 1e-3


@pytest.mark.parametrize("scale", [0.4, 0.0, None])
@pytest.mark.parametrize("model", ["LTX-Video", "LTX-Video 0.9.7"])
def test_decoder_noise_matches_diffusers(model: str, scale: float | None) -> None:
    """A list of generators, which diffusers does not support here, gives the same frames."""
    options = {"decode_timestep": 0.3, "decode_noise_scale": scale, "output_type": "np"}
    options |= {"width": 64, "num_frames": 9}
    expected = latents(model, plain(model), **options)
    generator = seeded(0) if scale else seeded(0)[0]
    found = latents(model, motion_pipeline(model), generator=generator, **options)
    assert np.allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize("model", ["Wan 2.1", "LTX-Video"])
def test_first_block_cache_preserves_guidance(model: str) -> None:
    """The first step is exact only if each condition has a separate cache."""
    pipeline = motion_pipeline(model)
    options = {
        "num_inference_steps": 1,
        "motion_prompt": TIMELINE,
        "content_guidance_scale": 3.0,
        "motion_guidance_scale": 8.0,
    }
    expected = latents(model, pipeline, **options)
    pipeline.transformer.enable_cache(FirstBlockCacheConfig(threshold=100.0))
    try:
        assert torch.equal(latents(model, pipeline, **options), expected)
    finally:
        pipeline.transformer.disable_cache()
