"""`enable_model_offload` relies on diffusers' hook list, and on pipelines calling `vae.encode`."""

from types import SimpleNamespace

import pytest
import torch
from PIL import Image

from demo_t2v.loaders.offloading import enable_model_offload
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanImageToVideoMotionPipeline
from helpers.tiny_video_models import ltx_components, wan_image_components


@pytest.mark.parametrize("family", ["wan", "ltx"])
def test_other_components_are_offloaded_before_the_vae_encodes(family):
    if family == "wan":
        pipeline = WanImageToVideoMotionPipeline(**wan_image_components("2.1"))
    else:
        pipeline = LTXMotionPipeline(**ltx_components())
    enable_model_offload(pipeline, torch.device("cpu"))
    assert pipeline.text_encoder in [hook.model for hook in pipeline._all_hooks if hook.offload]
    events = []
    on_device = torch.nn.Linear(1, 1, device="meta")
    hook = SimpleNamespace(model=on_device, offload=lambda: events.append("offload"))
    pipeline._all_hooks.append(hook)
    pipeline.vae.encoder.register_forward_pre_hook(lambda *_: events.append("encode"))
    size = {"height": 32, "width": 32, "num_frames": 1, "max_sequence_length": 8}
    image = Image.new("RGB", (32, 32))
    pipeline.as_image_to_video()(image=image, prompt="a dog", num_inference_steps=1, **size)
    assert events[:3] == ["offload", "encode", "offload"]
