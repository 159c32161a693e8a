"""Tests for the pipeline's `output_attention` option."""

import pytest
import torch

from demo_t2v.models.unet import DemoUNet, DemoUNetOutput
from helpers.pipelines import changed, seeded
from helpers.sensitive_model import make_sensitive_pipeline

PROMPTS = ["a car falls", "a pear grows"]


@pytest.fixture(scope="module")
def pipeline():
    return make_sensitive_pipeline()


def call(pipeline, **options):
    return pipeline(PROMPTS, **{"generator": seeded(1, 2), "output_type": "latent", **options})


def attention(pipeline, **options):
    return call(pipeline, output_attention=True, **options).attention


def test_attention_maps_are_resized_and_averaged_over_layers():
    coarse = torch.tensor([[[[0.2, 0.6]]]])  # (B, h, w, F): one position, two frames
    fine = torch.zeros(1, 2, 2, 2)
    fine[0, 0, 0] = torch.tensor([0.8, 0.0])
    output = DemoUNetOutput(torch.zeros(1, 4, 2, 2, 2), (coarse, fine))
    expected = [[[0.5, 0.1], [0.1, 0.1]], [[0.3, 0.3], [0.3, 0.3]]]
    assert torch.allclose(output.mean_eot_attention, torch.tensor([expected]))
    with pytest.raises(ValueError, match="The forward pass returned no attention maps"):
        DemoUNetOutput(torch.zeros(1, 4, 2, 2, 2)).mean_eot_attention  # noqa: B018


@pytest.mark.parametrize("guidance_scale", [1.0, 3.0])
def test_output_has_one_map_per_video_step_and_frame(pipeline, guidance_scale):
    options = {"guidance_scale": guidance_scale, "num_inference_steps": 2}
    output = call(pipeline, output_attention=True, **options)
    batch, _, frames, height, width = output.frames.shape
    assert output.attention.shape == (batch, 2, frames, height, width)
    assert output.attention.min() >= 0
    assert output.attention.max() <= 1
    plain = call(pipeline, **options)
    assert plain.attention is None
    torch.testing.assert_close(output.frames, plain.frames, atol=1e-4, rtol=1e-4)


def test_attention_comes_from_the_conditional_prediction(pipeline):
    """For any guidance, the first map matches a plain forward pass on the initial noise."""
    side, frames = pipeline.unet.config.sample_size, pipeline.unet.config.sample_frames
    pixels = side * pipeline.vae_scale_factor
    noise = pipeline.prepare_latents(2, frames, pixels, pixels, generator=seeded(1, 2))
    pipeline.scheduler.set_timesteps(1)
    timestep = pipeline.scheduler.timesteps[0]
    states, _ = pipeline.encode_prompt(PROMPTS)
    with torch.no_grad():
        output = pipeline.unet(
            pipeline.scheduler.scale_model_input(noise, timestep),
            timestep,
            states.content,
            states.motion,
            eot_index=states.eot_index,
        )
    for guidance in (
        {"guidance_scale": 1.0},
        {"guidance_scale": 3.0},
        {"content_guidance_scale": 2.0, "motion_guidance_scale": 4.0},
        {"guidance_scale": 3.0, "bypass_guidance_scale": 1.0},
    ):
        found = attention(pipeline, negative_prompt="snow", **guidance)
        torch.testing.assert_close(found[:, 0], output.mean_eot_attention, atol=1e-5, rtol=1e-4)


def test_attention_supports_timelines_and_tuple_output(pipeline):
    timeline = [[(0, "a car falls"), (2, "a car grows and grows")], "a pear grows"]
    frames, maps = call(pipeline, motion_prompt=timeline, output_attention=True, return_dict=False)
    assert len(frames) == len(maps) == 2
    plain = attention(pipeline)
    assert (maps[0, 0, :2] - plain[0, 0, :2]).abs().max() < 1e-5
    assert (maps[0, 0, 2:] - plain[0, 0, 2:]).abs().max() > 1e-5
    assert len(call(pipeline, return_dict=False)) == 1


def test_attention_requires_active_motion_transformers(pipeline):
    with pytest.raises(ValueError, match="requires motion transformers and a nonzero"):
        attention(pipeline, motion_strength=0.0)
    unet = DemoUNet.from_config({**pipeline.unet.config, "motion": False})
    with pytest.raises(ValueError, match="`output_attention` requires motion transformers"):
        attention(changed(pipeline, motion_encoder=None, unet=unet))
