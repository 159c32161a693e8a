"""LTX-Video reads texts, images and seeds as its authors' code does."""

import os
from unittest import mock

import numpy as np
import pytest
import torch
from diffusers import FlowMatchEulerDiscreteScheduler, LTXVideoTransformer3DModel
from PIL import Image

from demo_t2v.backbones.image_compression import compress_with_h264
from demo_t2v.backbones.ltx import compress_image
from demo_t2v.inference.records import RECORD_VERSION
from demo_t2v.motion_pipelines import LTXMotionPipeline
from helpers import in_process
from helpers.pipelines import seeded
from helpers.tiny_video_models import ltx_components

SMALL = {"height": 32, "width": 32, "num_frames": 9, "num_inference_steps": 3}


@pytest.fixture
def pipe():
    pipeline = LTXMotionPipeline(**ltx_components())
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def generate(pipe, *seeds, prompt="a red car", **options):
    options |= {"generator": seeded(*seeds), "output_type": "latent", "guidance_scale": 1.0}
    return pipe(prompt=[prompt] * len(seeds), **SMALL, **options).frames[0]


@pytest.mark.parametrize("motion", [None, "car"])
@pytest.mark.parametrize("prompt", ["a red car", "car " * 200 + "frog"], ids=["short", "long"])
def test_the_whole_prompt_is_encoded_without_padding(pipe, prompt, motion):
    model = LTXVideoTransformer3DModel
    with mock.patch.object(model, "forward", autospec=True, side_effect=model.forward) as call:
        generate(pipe, 0, prompt=prompt, motion_prompt=motion)
    ids = pipe.tokenizer(f"{prompt} {motion or ''}".strip(), return_tensors="pt").input_ids
    received = call.call_args.kwargs["encoder_hidden_states"][:, : ids.shape[1]]
    torch.testing.assert_close(received, pipe.text_encoder(ids)[0], atol=1e-4, rtol=1e-4)


def test_stochastic_sampling_follows_the_seed(pipe):
    config = pipe.scheduler.config
    pipe.scheduler = FlowMatchEulerDiscreteScheduler.from_config(config, stochastic_sampling=True)
    torch.testing.assert_close(generate(pipe, 1), generate(pipe, 1, 2), atol=1e-4, rtol=1e-4)
    assert not torch.allclose(generate(pipe, 1), generate(pipe, 2), atol=1e-3)
    assert "step" not in vars(pipe.scheduler)


def test_scheduler_that_ignores_its_generator_gives_the_same_video(pipe):
    """Before 0.39, diffusers draws the noise of a step with `torch.randn_like`."""
    config = pipe.scheduler.config
    pipe.scheduler = FlowMatchEulerDiscreteScheduler.from_config(config, stochastic_sampling=True)
    expected = generate(pipe, 1, 2)
    with mock.patch(
        f"{FlowMatchEulerDiscreteScheduler.__module__}.randn_tensor",
        lambda shape, **_: torch.randn_like(torch.empty(shape)),
        create=True,
    ):
        assert torch.equal(generate(pipe, 1, 2), expected)


def test_an_image_loses_fine_detail_but_keeps_its_colors(pipe):
    noise = np.random.default_rng(0).integers(0, 80, (32, 32, 3))
    image = Image.fromarray((noise + np.array([150, 60, 20])).astype(np.uint8))
    before, after = np.asarray(image), np.asarray(compress_image(image, 32, 32))
    assert np.allclose(after.mean((0, 1)), before.mean((0, 1)), atol=4)
    assert (after.std((0, 1)) < before.std((0, 1)) / 2).all()
    from_image = pipe.as_image_to_video()
    tensor = torch.tensor(after).permute(2, 0, 1)[None] / 255
    expected = generate(from_image, 0, image=tensor)
    torch.testing.assert_close(generate(from_image, 0, image=image), expected)


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs CPU affinity")
def test_compressed_image_does_not_depend_on_the_number_of_cores():
    image = Image.fromarray(np.random.default_rng(0).integers(256, size=(256, 256, 3), dtype="u1"))
    expected, cores = compress_with_h264(image, 29), os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    try:
        assert compress_with_h264(image, 29) == expected != image
    finally:
        os.sched_setaffinity(0, cores)


def test_old_videos_stay_finished_but_get_no_company(pipe, tmp_path):
    pipe.save_pretrained(tmp_path / "ltx")
    words = ("generate", "a car", "--model", "ltx", "--out", "out", "--frames", 9, "--steps", 1)
    words += ("--height", 32, "--width", 32)
    assert in_process.run(tmp_path, *words).returncode == 0
    manifest = tmp_path / "out/manifest.jsonl"
    version = f'"version": {RECORD_VERSION}'
    manifest.write_text(manifest.read_text().replace(version, '"sampling_revision": 1'))
    again = in_process.run(tmp_path, *words)
    assert (again.returncode, again.stdout) == (0, "")
    assert in_process.run(tmp_path, *words, "--repeat", 2).returncode == 2
