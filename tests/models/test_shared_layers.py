"""The layers before the first cross-attention run once for all guidance conditions."""

import pytest
import torch
from peft import LoraConfig
from torch.utils.flop_counter import FlopCounterMode

from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.models.unet import DemoUNet
from helpers.pipelines import latents_of
from helpers.tiny_networks import tiny_unet
from helpers.tiny_pipeline import make_tiny_pipeline


def make_inputs(conditions, frames=()):
    sample = torch.randn(2, 4, 4, 4, 4).repeat(conditions, 1, 1, 1, 1)
    timesteps = torch.tensor([100, 700]).repeat(conditions)
    content, motion = torch.randn(len(sample), 5, 24), torch.randn(len(sample), *frames, 5, 24)
    return sample, timesteps, content, motion


@pytest.mark.parametrize("attention", [(True, True), (False, True), (False, False)], ids=str)
@pytest.mark.parametrize("frames", [(), (4,)], ids=["prompt", "per-frame prompts"])
@pytest.mark.parametrize("conditions", [2, 3])
@torch.no_grad()
def test_shared_layers_give_the_same_output_with_fewer_flops(attention, frames, conditions):
    unet, inputs = tiny_unet(attention=attention), make_inputs(conditions, frames)
    outputs, flops = [], []
    for count in (1, conditions):
        with FlopCounterMode(display=False) as counter:
            outputs.append(unet(*inputs, num_conditions=count).sample)
        flops.append(counter.get_total_flops())
    torch.testing.assert_close(*outputs, atol=1e-4, rtol=1e-4)
    assert flops[1] < flops[0]


def test_gradients_of_a_lora_on_the_shared_layers_are_the_same():
    unet, inputs = tiny_unet(), make_inputs(2)
    layers = ["conv_in", "conv1", "to_q"]
    targets = [
        name
        for name, module in unet.named_modules()
        if name.endswith(tuple(layers)) and isinstance(module, torch.nn.Conv2d | torch.nn.Linear)
    ]
    unet.add_adapter(LoraConfig(r=2, target_modules=targets, init_lora_weights=False))
    weights = [weight for weight in unet.parameters() if weight.requires_grad]
    gradients = [
        torch.autograd.grad(unet(*inputs, num_conditions=count).sample.square().mean(), weights)
        for count in (1, 2)
    ]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-3)


@pytest.mark.parametrize("conditions", [0, 3])
def test_conditions_must_divide_the_batch(conditions):
    with pytest.raises(ValueError, match="must divide the batch size of 4"):
        tiny_unet()(*make_inputs(2), num_conditions=conditions)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"motion_guidance_scale": 3.0, "motion_prompt": ["rises", "falls"]},
        {"motion_prompt": [[(0, "rises"), (2, "falls")]] * 2},
        {"cache": "deep", "num_inference_steps": 6},
        {"cache": "forecast", "num_inference_steps": 16},
        {"num_frames": 7},
    ],
    ids=str,
)
@pytest.mark.parametrize("attention", [(True, True), (False, True)], ids=str)
def test_pipeline_gives_the_same_latents_without_sharing(monkeypatch, attention, options):
    pipeline, counts = make_tiny_pipeline(attention=attention), []
    options = {"num_inference_steps": 2, "guidance_scale": 2.0} | options
    if mode := options.pop("cache", None):
        pipeline.enable_cache(CacheConfig(mode))
    shared = latents_of(pipeline, ["a car", "a fish"], **options)

    def forward(*arguments, num_conditions, **keywords):
        counts.append(num_conditions)
        return DemoUNet.forward(pipeline.unet, *arguments, **keywords)

    monkeypatch.setattr(pipeline.unet, "forward", forward)
    separate = latents_of(pipeline, ["a car", "a fish"], **options)
    torch.testing.assert_close(shared, separate, atol=1e-3, rtol=1e-3)
    assert max(counts) > 1
