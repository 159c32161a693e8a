"""Sub-pixel convolutions equal upsampling followed by a convolution, however the weights change."""

from copy import deepcopy

import pytest
import torch
from accelerate import cpu_offload
from diffusers import AutoencoderKL
from diffusers.hooks import apply_group_offloading
from diffusers.hooks.layerwise_casting import apply_layerwise_casting
from diffusers.models.upsampling import Upsample2D
from peft import LoraConfig, inject_adapter_in_model
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

from demo_t2v.models.upsampling import Upsample, use_subpixel_convs
from helpers.pipelines import differ, load_saved
from helpers.tiny_pipeline import make_tiny_pipeline


def upsample_then_convolve(x, weight, bias):
    return F.conv2d(F.interpolate(x, scale_factor=2.0), weight, bias, padding=1)


def count_flops(run):
    with FlopCounterMode(display=False) as counter:
        run()
    return counter.get_total_flops()


@pytest.fixture
def layer():
    return Upsample(6)


@pytest.fixture
def x():
    return torch.randn(2, 6, 3, 5)


@pytest.mark.parametrize("size", [(1, 1), (1, 4), (3, 5)], ids=str)
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
@torch.no_grad()
def test_output_is_the_same_with_four_ninths_of_the_flops(layer, size, layout):
    x = torch.randn(2, 6, *size).contiguous(memory_format=layout)
    weights = layer.conv.weight, layer.conv.bias
    torch.testing.assert_close(layer(x), upsample_then_convolve(x, *weights))
    assert size == (1, 1) or layer(x).is_contiguous(memory_format=layout)
    plain = count_flops(lambda: upsample_then_convolve(x, *weights))
    assert 9 * count_flops(lambda: layer(x)) == 4 * plain


def train_one_step(layer):
    with torch.enable_grad():
        layer(torch.ones(1, 6, 2, 2)).square().sum().backward()
    torch.optim.SGD(layer.parameters(), 0.1).step()


@pytest.mark.parametrize(
    "change",
    [
        lambda layer: layer.load_state_dict(Upsample(6).state_dict()),
        lambda layer: layer.load_state_dict(Upsample(6).state_dict(), assign=True),
        lambda layer: layer.conv.weight.data.mul_(2),
        train_one_step,
    ],
    ids=["load_state_dict", "assign", "data", "training"],
)
@torch.no_grad()
def test_output_follows_changed_weights(layer, x, change):
    before = layer(x)
    change(layer)
    assert differ(layer(x), before)
    torch.testing.assert_close(layer(x), upsample_then_convolve(x, *layer.parameters()))
    assert list(layer.state_dict()) == ["conv.weight", "conv.bias"]


@torch.no_grad()
def test_lora_applies_whether_it_is_active_fused_or_unloaded(layer, x):
    base = layer(x)
    config = LoraConfig(r=2, target_modules=["conv"], init_lora_weights=False)
    lora = inject_adapter_in_model(config, layer).conv
    merged = lora.base_layer.weight + lora.get_delta_weight("default")
    expected = upsample_then_convolve(x, merged, lora.base_layer.bias)
    assert differ(expected, base)
    torch.testing.assert_close(layer(x), expected)
    lora.merge()
    torch.testing.assert_close(layer(x), expected)
    layer.conv = lora.base_layer
    torch.testing.assert_close(layer(x), expected)
    lora.unmerge()
    torch.testing.assert_close(layer(x), base)


@pytest.mark.parametrize(
    "offload",
    [
        lambda model: cpu_offload(model, torch.device("cpu")),
        lambda model: apply_group_offloading(model, torch.device("cpu"), offload_type="leaf_level"),
    ],
    ids=["sequential", "group"],
)
@torch.no_grad()
def test_offloaded_weights_give_the_same_output(layer, x, offload):
    expected, model = layer(x), nn.Sequential(layer)
    offload(model)
    torch.testing.assert_close([model(x), model(x)], [expected, expected])


@torch.no_grad()
def test_fp8_weights_are_upcast_before_they_are_summed(layer, x):
    weights = [weight.to(torch.float8_e4m3fn).float() for weight in layer.parameters()]
    apply_layerwise_casting(layer, torch.float8_e4m3fn, torch.float32)
    torch.testing.assert_close(layer(x), upsample_then_convolve(x, *weights))
    assert layer.conv.weight.dtype == torch.float8_e4m3fn


@torch.no_grad()
def test_autocast_decides_the_dtype(layer, x):
    with torch.autocast("cpu", torch.bfloat16):
        output = layer(x)
    torch.testing.assert_close(output, layer(x).bfloat16(), atol=0.03, rtol=0.03)


@torch.no_grad()
def test_compiled_layer_follows_changed_weights(layer, x):
    compiled = torch.compile(layer, fullgraph=True, backend="eager")
    for _ in range(2):
        layer.load_state_dict(Upsample(6).state_dict())
        torch.testing.assert_close(compiled(x), upsample_then_convolve(x, *layer.parameters()))
    torch._dynamo.reset()


@torch.no_grad()
def test_vae_of_a_pipeline_needs_fewer_flops_and_saves_as_a_plain_vae(tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path)
    ours, plain = (
        deepcopy(load_saved(tmp_path).vae),
        AutoencoderKL.from_pretrained(tmp_path / "vae"),
    )
    assert Upsample2D in map(type, plain.modules())
    latents = torch.randn(2, plain.config.latent_channels, 3, 4)
    torch.testing.assert_close(ours.decode(latents).sample, plain.decode(latents).sample)
    assert count_flops(lambda: ours.decode(latents)) < count_flops(lambda: plain.decode(latents))
    ours.save_pretrained(tmp_path / "again")
    saved = load_file(tmp_path / "again/diffusion_pytorch_model.safetensors")
    torch.testing.assert_close(saved, dict(plain.state_dict()), atol=0, rtol=0)


@pytest.mark.parametrize(
    "hook",
    [
        lambda model: cpu_offload(model, torch.device("cpu")),
        lambda model: apply_group_offloading(model, torch.device("cpu"), offload_type="leaf_level"),
        lambda model: apply_layerwise_casting(model, torch.float64, torch.float32),
    ],
    ids=["sequential", "group", "casting"],
)
@torch.no_grad()
def test_model_that_already_has_hooks_gives_the_same_output(x, hook):
    model = nn.Sequential(Upsample2D(6, use_conv=True))
    expected = model(x)
    hook(model)
    use_subpixel_convs(model)
    torch.testing.assert_close(model(x), expected)


@torch.no_grad()
def test_circular_padding_of_seamless_tiles_applies(layer, x):
    layer.conv.padding_mode = "circular"
    padded = F.pad(F.interpolate(x, scale_factor=2.0), (1, 1, 1, 1), mode="circular")
    torch.testing.assert_close(layer(x), F.conv2d(padded, *layer.parameters()))
