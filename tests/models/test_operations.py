"""Tests for the UNet's layers, and regression limits on the amount of computation.

If a change reduces the computation, run the test and lower the limit to the value that it reports.
If a change raises a limit, explain why in the commit message.
"""

import runpy
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from diffusers.models.resnet import ResnetBlock2D
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.models import device_layers
from demo_t2v.models.attention import Attention, FeedForward
from demo_t2v.models.device_layers import FEED_FORWARD_CHUNK_SIZE, Linear
from demo_t2v.models.resnet import ResnetBlock
from demo_t2v.models.unet import DemoUNetOutput
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import load_pipeline
from helpers.pipelines import latents_of
from helpers.sensitive_model import make_sensitive_pipeline

TIMING = Path(__file__).parents[2] / "benchmarks/timing.py"
count_flops = runpy.run_path(str(TIMING))["count_flops"]

# FLOPs (counting a multiply-add as two) and operator calls of one forward pass, for one sample at
# the model's native size.
FORWARD_PASS = 3_892_684_800, 852

# Forward passes and total samples for one default `sprites` video: six guided steps with two
# samples each, and two unguided steps with one.
DEFAULT_VIDEO = 8, 14


class OperatorCounter(TorchDispatchMode):
    """Counts operator calls, excluding views, and tracks the size of the largest input tensor."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = self.largest = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.calls += not func.is_view
        sizes = [arg.numel() for arg in args if isinstance(arg, torch.Tensor)]
        self.largest = max([self.largest, *sizes])
        return func(*args, **(kwargs or {}))


@pytest.fixture(scope="module")
def built_in() -> DemoPipeline:
    return load_pipeline("sprites", device="cpu", dtype="float32")


@torch.no_grad()
def test_forward_pass_stays_within_its_compute_budget(built_in: DemoPipeline) -> None:
    sizes = built_in.unet.config
    side = sizes.sample_size
    sample = torch.zeros(1, sizes.in_channels, sizes.sample_frames, side, side)
    states = torch.zeros(1, 77, sizes.cross_attention_dim)

    def run() -> None:
        built_in.unet(sample, 500, states, states)

    flops: int = count_flops(run)
    with OperatorCounter() as operators:
        run()
    assert flops <= FORWARD_PASS[0], (flops, operators.calls)
    assert operators.calls <= FORWARD_PASS[1], (flops, operators.calls)


def test_default_video_stays_within_its_forward_pass_budget(
    built_in: DemoPipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples: list[int] = []

    def counted(sample: torch.Tensor, *_: Any, **__: Any) -> DemoUNetOutput:
        samples.append(len(sample))
        return DemoUNetOutput(torch.zeros_like(sample))

    monkeypatch.setattr(built_in.unet, "forward", counted)
    built_in("a car moves to the left", output_type="latent")
    assert 0 < len(samples) <= DEFAULT_VIDEO[0], samples
    assert sum(samples) <= DEFAULT_VIDEO[1], samples


def make_linear_pair(
    bias: bool = True, dtype: torch.dtype = torch.float32
) -> tuple[Linear, nn.Linear]:
    """Create our `Linear` and a `torch.nn.Linear` with the same weights."""
    ours, theirs = Linear(12, 20, bias=bias, dtype=dtype), nn.Linear(12, 20, bias=bias, dtype=dtype)
    theirs.load_state_dict(ours.state_dict())
    return ours, theirs


@pytest.mark.parametrize("shape", [(12,), (1, 12), (5, 12), (2, 3, 12), (2, 3, 4, 12)])
@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.usefixtures("intel")
def test_linear_matches_torch_in_values_and_gradients(shape: tuple[int, ...], bias: bool) -> None:
    layers = make_linear_pair(bias)
    inputs = [torch.randn(shape, requires_grad=True)]
    inputs.append(inputs[0].detach().clone().requires_grad_())
    outputs = [layer(x) for layer, x in zip(layers, inputs, strict=True)]
    assert outputs[0].is_contiguous()
    torch.testing.assert_close(outputs[0], outputs[1])
    for output in outputs:
        output.square().sum().backward()
    torch.testing.assert_close(inputs[0].grad, inputs[1].grad)
    for one, other in zip(layers[0].parameters(), layers[1].parameters(), strict=True):
        torch.testing.assert_close(one.grad, other.grad)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.usefixtures("intel")
@torch.no_grad()
def test_linear_does_not_copy_its_weight_for_strided_input(dtype: torch.dtype, bias: bool) -> None:
    ours, theirs = (layer.requires_grad_(False) for layer in make_linear_pair(bias, dtype))
    x = torch.randn(12, 4, 3, dtype=dtype).permute(2, 1, 0)
    torch.testing.assert_close(ours(x), theirs(x), rtol=2e-2, atol=2e-2)
    # Our layer uses the weight once, while PyTorch expands it for each of three batch elements.
    for layer, largest in ((ours, 240), (theirs, 720)):
        with OperatorCounter() as operators:
            layer(x)
        assert operators.largest == largest


@pytest.mark.parametrize("features", [2560, 5120])
@pytest.mark.parametrize("avx512", [False, True])
def test_wide_linear_is_a_convolution_only_with_avx512(
    intel: bool, monkeypatch: pytest.MonkeyPatch, features: int, avx512: bool
) -> None:
    capabilities = {**torch.cpu.get_capabilities(), "avx512_f": avx512}
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities)
    layer, x = Linear(features, 4), torch.randn(2, 3, features)
    with mock.patch.object(nn.functional, "conv2d", wraps=nn.functional.conv2d) as conv:
        torch.testing.assert_close(layer(x), nn.functional.linear(x, layer.weight, layer.bias))
    is_amd = not intel and device_layers.has_onednn()
    assert conv.called == (is_amd and (avx512 or features == 2560))


@pytest.mark.parametrize(("architecture", "is_conv"), [("x86_64", True), ("arm64", False)])
def test_linear_is_not_a_convolution_on_arm(monkeypatch, architecture, is_conv) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"architecture": architecture})
    monkeypatch.setattr(device_layers, "has_onednn", lambda: True)
    monkeypatch.setattr(device_layers, "is_intel_cpu", lambda: False)
    with mock.patch.object(nn.functional, "conv2d", wraps=nn.functional.conv2d) as conv:
        Linear(8, 4)(torch.randn(2, 8))
    assert conv.called == is_conv


class Quantized(Tensor):
    """A weight that supports matrix multiplication but not slicing, like torchao's."""

    @classmethod
    def __torch_function__(cls, function: Any, *args: Any) -> Any:
        assert function is not Tensor.__getitem__
        return super().__torch_function__(function, *args)


@pytest.mark.usefixtures("intel")
@torch.no_grad()
def test_linear_supports_quantized_weights() -> None:
    ours, theirs = make_linear_pair()
    ours.weight = nn.Parameter(ours.weight.as_subclass(Quantized), requires_grad=False)
    x = torch.randn(3, 12)
    torch.testing.assert_close(ours(x).as_subclass(Tensor), theirs(x))


@pytest.mark.parametrize(("frames", "small"), [(2, True), (3, False)])
@torch.no_grad()
def test_spatial_conv_matches_torch(intel: bool, frames: int, small: bool) -> None:
    layer = device_layers.SpatialConv(5, 24, 3, padding=1)
    x = torch.randn(frames, 5, 3, 4).contiguous(memory_format=torch.channels_last)
    with torch.profiler.profile() as profiled:
        y = layer(x)
    torch.testing.assert_close(y, nn.functional.conv2d(x, layer.weight, layer.bias, padding=1))
    assert y.is_contiguous(memory_format=torch.channels_last)
    assert any("conv" in event.name for event in profiled.events()) != (intel and small)


@pytest.mark.parametrize(
    "options",
    [
        {"kernel_size": 1, "padding": 0},
        {"kernel_size": 1},
        {"padding": 0},
        {"stride": 2},
        {"dilation": 2},
        {"groups": 2},
        {"padding_mode": "circular"},
    ],
    ids=str,
)
@pytest.mark.usefixtures("intel")
@torch.no_grad()
def test_spatial_conv_supports_the_options_of_conv2d(options: dict[str, Any]) -> None:
    layer = device_layers.SpatialConv(4, 24, **{"kernel_size": 3, "padding": 1} | options)
    x = torch.randn(1, 4, 4, 4)
    torch.testing.assert_close(layer(x), nn.Conv2d.forward(layer, x))


@pytest.mark.usefixtures("intel")
def test_lora_on_every_layer_matches_the_fused_lora() -> None:
    pipeline = make_sensitive_pipeline()
    add_lora(pipeline.unet, pipeline.motion_encoder, "network", 4)
    for name, weight in pipeline.unet.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(weight, std=0.02)
    size = 2 * pipeline.vae_scale_factor  # few positions, which selects the Intel kernel
    options = {"num_frames": 1, "height": size, "width": size}
    active = latents_of(pipeline, **options)
    pipeline.fuse_lora()
    pipeline.unload_lora_weights()
    torch.testing.assert_close(active, latents_of(pipeline, **options), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("extra_keys", [0, 1], ids=["matmul", "fp32"])
def test_bf16_training_attention_matches_torch(extra_keys: int) -> None:
    query = torch.randn(2, 2, 5, 8).bfloat16()
    keys, values = torch.randn(2, 2, 2, device_layers.MAX_MATMUL_ATTENTION_KEYS + extra_keys, 8)
    with torch.autocast("cpu", torch.bfloat16):
        attended = device_layers.scaled_dot_product_attention(
            query, keys.bfloat16(), values.bfloat16()
        )
    expected = nn.functional.scaled_dot_product_attention(query.float(), keys, values)
    torch.testing.assert_close(attended, expected.bfloat16(), atol=0.02, rtol=0.02)


@pytest.fixture(
    params=[("AMD EPYC", "avx512_bf16"), ("AMD EPYC", "avx2"), ("Intel Xeon", "avx512_bf16")],
    ids=" ".join,
)
def cpu(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> tuple[str, str]:
    name, capability = request.param
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"cpu_name": name, capability: True})
    monkeypatch.setattr(device_layers, "is_intel_cpu", device_layers.is_intel_cpu.__wrapped__)
    return name, capability


@pytest.mark.parametrize("chunk_size", [1, 60, 200, 1 << 22], ids=["row", "rows", "batch", "all"])
@torch.no_grad()
def test_bf16_inference_attention_matches_fp32(cpu, monkeypatch, chunk_size) -> None:
    monkeypatch.setattr(device_layers, "ATTENTION_CHUNK_SIZE", chunk_size)
    query, (keys, values) = torch.randn(3, 2, 7, 8), torch.randn(2, 3, 2, 6, 8)
    with torch.profiler.profile() as profiled:
        attended = device_layers.scaled_dot_product_attention(
            query.bfloat16(), keys.bfloat16(), values.bfloat16()
        )
    expected = nn.functional.scaled_dot_product_attention(query, keys, values)
    torch.testing.assert_close(attended, expected.bfloat16(), atol=0.03, rtol=0.03)
    is_fused = any("scaled_dot_product" in event.name for event in profiled.events())
    assert is_fused == (cpu != ("AMD EPYC", "avx512_bf16"))


@pytest.mark.parametrize(
    ("out_features", "bias", "grad", "is_conv"),
    [
        (20, True, False, True),
        (12, True, False, True),
        (8, True, False, False),
        (20, False, False, False),
        (20, True, True, False),
    ],
)
def test_bf16_linear_is_a_convolution_only_where_that_is_faster(
    cpu, monkeypatch, out_features, bias, grad, is_conv
) -> None:
    monkeypatch.setattr(device_layers, "has_onednn", lambda: True)
    layer, x = Linear(12, out_features, bias=bias), torch.randn(2, 3, 12)
    expected = nn.Linear.forward(layer, x).bfloat16()
    with (
        torch.set_grad_enabled(grad),
        mock.patch.object(nn.functional, "conv2d", wraps=nn.functional.conv2d) as conv,
    ):
        torch.testing.assert_close(layer.bfloat16()(x.bfloat16()), expected, atol=0.03, rtol=0.03)
    assert conv.called == (is_conv and cpu == ("AMD EPYC", "avx512_bf16"))


def test_chunked_feed_forward_matches_unchunked() -> None:
    layer = FeedForward(4)
    x = torch.randn(2, FEED_FORWARD_CHUNK_SIZE, 4)[:, 5:]
    torch.testing.assert_close(layer(x), layer.net(x))


def test_bf16_attention_gradients_match_fp32() -> None:
    layer, gradients = Attention(16, heads=2, head_dim=8, cross_attention_dim=None), []
    x = torch.randn(3, 5, 16)
    for mixed in (False, True):
        layer.zero_grad()
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=mixed):
            output = layer(x)
        assert output.dtype == (torch.bfloat16 if mixed else torch.float32)
        output.float().square().sum().backward()
        gradients.append({name: weight.grad for name, weight in layer.named_parameters()})
    for name, gradient in gradients[0].items():
        torch.testing.assert_close(gradients[1][name], gradient, rtol=5e-2, atol=5e-2, msg=name)


@pytest.mark.parametrize("out_channels", [4, 8])
def test_resnet_block_matches_diffusers_for_a_seed(out_channels, monkeypatch) -> None:
    torch.manual_seed(0)
    reference = ResnetBlock2D(
        in_channels=4,
        out_channels=out_channels,
        temb_channels=6,
        groups=2,
        eps=1e-5,
        skip_time_act=True,
    )
    torch.manual_seed(0)
    resnet = ResnetBlock(4, out_channels, 6, groups=2, dropout=0.0)
    assert list(resnet.state_dict()) == list(reference.state_dict())
    torch.testing.assert_close(resnet.state_dict(), reference.state_dict(), rtol=0, atol=0)
    called = []

    def prefer_matmul(layer: nn.Module, _: Tensor) -> bool:
        called.append(layer)
        return True

    monkeypatch.setattr(device_layers.SpatialConv, "_prefers_matmul", prefer_matmul)
    x, temb = torch.randn(1, 4, 2, 2), torch.randn(1, 6)
    torch.testing.assert_close(resnet(x, temb), reference(x, temb))
    assert called == [resnet.conv1, resnet.conv2]
