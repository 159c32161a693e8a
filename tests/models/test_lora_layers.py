"""Our LoRA layers give the results of peft's, and leave all special cases to peft's code."""

import pickle
from contextlib import nullcontext
from copy import deepcopy
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model_state_dict, inject_adapter_in_model
from peft.tuners.lora import layer as peft_layers
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.models import device_layers, lora_layers, ops
from demo_t2v.models.device_layers import FrameConv, Linear, SpatialConv
from demo_t2v.models.lora_layers import use_fused_lora_layers
from helpers.loras import denoise, make_adapted, make_pipeline

BASES = {
    "linear": lambda: Linear(6, 10),
    "text": lambda: nn.Linear(6, 10, bias=False),
    "spatial": lambda: SpatialConv(6, 10, 3, padding=1),
    "strided": lambda: nn.Conv2d(6, 10, 3, stride=2, padding=1),
    "shortcut": lambda: nn.Conv2d(6, 10, 1),
    "frames": lambda: FrameConv(6, 10, (3, 1, 1), padding=(1, 0, 0)),
}
both_kinds = pytest.mark.parametrize("kind", ["linear", "spatial"])


def make_config(**settings):
    defaults = {"r": 2, "lora_alpha": 3, "target_modules": ["0"], "init_lora_weights": False}
    return LoraConfig(**defaults | settings)


def make_layers(kind, other=False, **settings):
    """Return our layer, peft's layer with the same weights, and an input."""
    torch.manual_seed(0)
    model = inject_adapter_in_model(make_config(**settings), nn.Sequential(BASES[kind]()))
    if other:
        with pytest.warns(UserWarning, match="Already found"):
            inject_adapter_in_model(make_config(r=3), model, "other")
    reference = deepcopy(model)
    use_fused_lora_layers(model)
    x = torch.randn(2, 5, 7, 6)
    is_linear = isinstance(model[0].base_layer, nn.Linear)
    return model[0], reference[0], x.transpose(0, 1) if is_linear else x.permute(0, 3, 1, 2)


def run(layer, x, context=None, call=None):
    """Return the output, and the gradients of the input and of the trainable weights."""
    torch.manual_seed(1)
    x = x.detach().requires_grad_()
    with context or nullcontext():
        y = layer(x) if call is None else call(x)
    dy = torch.linspace(-1, 2, y.numel()).sin().view(y.shape).to(y.dtype)
    weights = [weight for weight in layer.parameters() if weight.requires_grad]
    return [y, *torch.autograd.grad(y, [x, *weights], dy, materialize_grads=True)]


def forbid_peft():
    """Make peft's `forward` methods fail, which all start with this check."""
    return mock.patch.object(peft_layers.LoraLayer, "_check_forward_args", None)


class Operations(TorchDispatchMode):
    """Record the name and the result of each operation that is not a view."""

    def __init__(self):
        super().__init__()
        self.results = []

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        if not operation.is_view:
            self.results.append((operation.overloadpacket.__name__, result))
        return result


@pytest.mark.parametrize("kind", BASES)
def test_output_and_gradients_match_peft(kind):
    layer, reference, x = make_layers(kind)
    expected = run(reference, x)
    with forbid_peft():
        torch.testing.assert_close(run(layer, x), expected)
        recomputed = run(layer, x, call=lambda x: checkpoint(layer, x, use_reentrant=False))
        torch.testing.assert_close(recomputed, expected)
        with torch.inference_mode():
            torch.testing.assert_close(layer(x), expected[0])


@pytest.mark.parametrize("cpu", ["AMD EPYC", "Intel Xeon"])
def test_base_product_uses_the_library_that_suits_the_cpu(cpu, monkeypatch):
    capabilities = {"cpu_name": cpu, "architecture": "x86_64"}
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities)
    monkeypatch.setattr(device_layers, "is_intel_cpu", device_layers.is_intel_cpu.__wrapped__)
    layer, reference, x = make_layers("linear")
    with Operations() as operations:
        actual = run(layer, x)
    torch.testing.assert_close(actual, run(reference, x))
    uses_onednn = cpu == "AMD EPYC" and device_layers.has_onednn()
    convolutions = [name for name, _ in operations.results].count("convolution")
    assert convolutions == (2 if uses_onednn else 0)  # the forward and the backward pass


@pytest.mark.parametrize("kind", ["linear", "frames"])
@pytest.mark.parametrize(
    ("dtype", "autocast"), [(torch.float32, True), (torch.bfloat16, True), (torch.float16, False)]
)
def test_float32_lora_runs_in_half_precision(kind, dtype, autocast):
    layer, reference, x = make_layers(kind)
    exact = run(reference, x)
    layer.base_layer.to(dtype)
    x = x.to(dtype)
    context = torch.autocast("cpu", torch.bfloat16, enabled=autocast)
    half = torch.bfloat16 if autocast else dtype
    with forbid_peft():
        actual = run(layer, x, context)
    assert [each.dtype for each in actual] == [half, dtype, torch.float32, torch.float32]
    for value, expected in zip(actual, exact, strict=True):
        assert (value - expected).norm() < 4 * torch.finfo(half).eps * expected.norm()
    with context, Operations() as operations:
        layer(x)
    assert all(result.dtype == half for _, result in operations.results)


@both_kinds
def test_overflow_reaches_the_gradients(kind):
    layer, _, x = make_layers(kind)
    layer.base_layer.half()
    y = layer(x.half())
    y.backward(torch.full_like(y, 60_000))
    assert not layer.lora_B.default.weight.grad.isfinite().all()


@both_kinds
def test_output_can_be_changed_in_place(kind):
    layer, reference, x = make_layers(kind)
    actual = run(layer, x, call=lambda x: layer(x).mul_(3))
    torch.testing.assert_close(actual, run(reference, x, call=lambda x: reference(x) * 3))


@pytest.mark.parametrize("kind", ["shortcut", "frames"])
def test_gradients_have_the_strides_that_ddp_expects(kind):
    layer, _, x = make_layers(kind)
    weights = layer.lora_A.default.weight, layer.lora_B.default.weight
    gradients = torch.autograd.grad(layer(x).sum(), weights)
    assert [each.stride() for each in gradients] == [each.stride() for each in weights]


@both_kinds
def test_each_call_reads_the_state_of_peft(kind):
    layer, reference, x = make_layers(kind, other=True)
    changes = [
        lambda layer: layer.set_adapter("other"),
        lambda layer: layer.set_adapter("default"),
        lambda layer: layer.set_scale("default", -0.7),
        lambda layer: layer.set_adapter(["default", "other"]),
        lambda layer: layer.set_adapter(["in_other_layers", "other"]),
        lambda layer: layer.enable_adapters(False),
        lambda layer: layer.enable_adapters(True),
        lambda layer: layer.merge(),
        lambda layer: layer.unmerge(),
        lambda layer: layer.set_scale("other", 0),
    ]
    for change in changes:
        change(layer)
        change(reference)
        torch.testing.assert_close(run(layer, x), run(reference, x))
        with torch.no_grad():
            torch.testing.assert_close(layer(x), reference(x))


class Quantized(torch.Tensor):
    pass


def quantize(layer):
    base = layer.base_layer
    base.weight = nn.Parameter(base.weight.as_subclass(Quantized), requires_grad=False)


def double_output(_layer, _x, y):
    return 2 * y


def wrap_forward(layer):
    forward = layer.base_layer.forward
    layer.base_layer.forward = lambda x: forward(x) * 2


SPECIAL_LAYERS = {
    "trainable weight": lambda layer: layer.base_layer.weight.requires_grad_(),
    "trainable bias": lambda layer: layer.base_layer.bias.requires_grad_(),
    "quantized": quantize,
    "offloaded": wrap_forward,
    "base hook": lambda layer: layer.base_layer.register_forward_hook(double_output),
    "A hook": lambda layer: layer.lora_A.default.register_forward_pre_hook(lambda _, x: 2 * x[0]),
    "B hook": lambda layer: layer.lora_B.default.register_forward_hook(double_output),
    "backward hook": lambda layer: layer.lora_B.default.register_full_backward_hook(
        lambda _, dx, _dy: (2 * dx[0],)
    ),
    "weight norm": lambda layer: nn.utils.parametrizations.weight_norm(layer.lora_A.default),
    "tensor scale": lambda layer: layer.scaling.update(default=torch.tensor(0.3)),
}


def assert_runs_peft(layer, reference, x):
    with forbid_peft(), pytest.raises(TypeError, match="not callable"):
        layer(x)
    assert all(map(torch.equal, run(layer, x), run(reference, x)))


@both_kinds
@pytest.mark.parametrize("case", SPECIAL_LAYERS)
def test_special_layers_use_the_code_of_peft(kind, case):
    layer, reference, x = make_layers(kind)
    SPECIAL_LAYERS[case](layer)
    SPECIAL_LAYERS[case](reference)
    assert_runs_peft(layer, reference, x)


@both_kinds
@pytest.mark.parametrize(
    "settings", [{"use_dora": True}, {"lora_dropout": 0.5}, {"lora_bias": True}]
)
def test_special_loras_use_the_code_of_peft(kind, settings):
    assert_runs_peft(*make_layers(kind, **settings))


def test_convolution_uses_the_code_of_peft_unless_its_input_is_channels_last():
    layer, reference, x = make_layers("spatial")
    assert_runs_peft(layer, reference, x.contiguous())


@both_kinds
def test_batch_can_mix_loras(kind):
    layer, reference, x = make_layers(kind)
    names = ["__base__"] + ["default"] * (len(x) - 1)
    assert torch.equal(layer(x, adapter_names=names), reference(x, adapter_names=names))


def test_convolution_leaves_its_bias_to_the_caller(monkeypatch):
    def convolve_before_bias(conv, x):
        return F.conv2d(x, conv.weight, padding=1), conv.bias

    monkeypatch.setattr(ops, "convolve_before_bias", convolve_before_bias)
    layer, reference, x = make_layers("spatial")
    y, bias = layer.convolve_before_bias(x)
    torch.testing.assert_close(y + bias[:, None, None], reference(x))
    torch.testing.assert_close(run(layer, x), run(reference, x))

    layer.register_forward_hook(double_output)
    y, bias = layer.convolve_before_bias(x)
    assert bias is None
    torch.testing.assert_close(y, 2 * reference(x))


@both_kinds
def test_layer_runs_without_reading_values(kind):
    layer, reference, x = make_layers(kind)
    assert layer.to("meta")(x.to("meta")).shape == reference(x).shape


@both_kinds
def test_layer_compiles_to_one_graph(kind):
    layer, reference, x = make_layers(kind)
    compiled = torch.compile(layer, backend="eager", fullgraph=True)
    torch.testing.assert_close(run(layer, x, call=compiled), run(reference, x))


@both_kinds
@pytest.mark.parametrize("copy", [deepcopy, lambda layer: pickle.loads(pickle.dumps(layer))])
def test_copy_uses_its_own_weights(kind, copy):
    layer, reference, x = make_layers(kind)
    copied = copy(layer)
    for weight in layer.parameters():
        weight.detach().zero_()
    expected = run(reference, x)
    with forbid_peft():
        torch.testing.assert_close(run(copied, x), expected)


def test_every_way_to_add_a_lora_uses_our_layers(tmp_path):
    trained, loaded, unet = make_pipeline(), make_pipeline(), make_pipeline().unet
    add_lora(trained.unet, trained.motion_encoder, "all")
    trained.save_lora_weights(tmp_path)
    loaded.load_lora_weights(tmp_path)
    added = make_adapted().unet
    unet.load_lora_adapter(get_peft_model_state_dict(added), prefix=None)
    for model in (trained.motion_encoder, loaded.motion_encoder, loaded.unet, added, unet):
        modules = {type(layer).__module__ for layer in model.modules() if hasattr(layer, "lora_A")}
        assert modules == {lora_layers.__name__}


def test_plain_peft_has_the_same_keys_and_generates_the_same_latents():
    ours, plain = make_pipeline(), make_pipeline()
    config = make_config(target_modules=["conv_in", "conv2.3", "to_k", "proj_out"])
    ours.unet.add_adapter(config)
    inject_adapter_in_model(config, plain.unet).load_state_dict(ours.unet.state_dict())
    expected = denoise(plain)
    with forbid_peft():
        torch.testing.assert_close(denoise(ours), expected, atol=1e-4, rtol=1e-4)
    assert not torch.allclose(denoise(make_pipeline()), expected, atol=1e-2)


def test_circular_padding_matches_peft():
    ours, theirs, x = make_layers("spatial")
    for module in (*ours.modules(), *theirs.modules()):
        if isinstance(module, nn.Conv2d):
            module.padding_mode = "circular"
    torch.testing.assert_close(ours(x), theirs(x))


@both_kinds
def test_second_derivatives_are_refused_instead_of_wrong(kind):
    ours, _, x = make_layers(kind)
    x.requires_grad_()
    with pytest.raises(RuntimeError, match="inject_adapter_in_model"):
        torch.autograd.grad(ours(x).square().sum(), x, create_graph=True)


@both_kinds
def test_function_transforms_match_peft(kind):
    ours, theirs, x = make_layers(kind)
    actual, expected = (torch.func.jvp(layer, (x,), (x.cos(),)) for layer in (ours, theirs))
    torch.testing.assert_close(actual, expected)
