"""Windows that do not overlap are denoised whole, so that no frame averages two of them."""

import pytest
import torch

from helpers.pipelines import changed, latents_of, seeded
from helpers.sensitive_model import make_sensitive_pipeline

WINDOW = 4


@pytest.fixture(scope="module")
def pipe():
    return changed(make_sensitive_pipeline(), window_stride=WINDOW)


@pytest.mark.parametrize("motion", [None, "0: it rises; 4: it falls"])
def test_a_video_is_the_start_of_one_with_whole_windows(pipe, motion):
    options = {"num_inference_steps": 2, "motion_prompt": motion}
    short, whole = (latents_of(pipe, num_frames=frames, **options) for frames in (6, 8))
    torch.testing.assert_close(short, whole[:, :, :6])
    overlapping = latents_of(pipe, num_frames=6, window_stride=2, **options)
    assert not torch.allclose(short, overlapping, atol=1e-3)


def test_callbacks_attention_and_given_noise_have_the_requested_length(pipe):
    lengths = set()

    def callback(_pipe, _step, _timestep, tensors):
        lengths.update(tensor.shape[2] for tensor in tensors.values())
        return tensors

    options = {"num_frames": 6, "num_inference_steps": 2, "output_type": "latent"}
    plain = pipe("a car", generator=seeded(0), **options).frames
    options |= {"callback_on_step_end_tensor_inputs": ["latents", "clean"]}
    called = pipe("a car", generator=seeded(0), callback_on_step_end=callback, **options)
    assert torch.equal(called.frames, plain)
    output = pipe("a car", latents=torch.randn_like(plain), output_attention=True, **options)
    assert lengths | {output.frames.shape[2], output.attention.shape[2]} == {6}
