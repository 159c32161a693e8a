"""The UNet's gradients through the fused kernels. On a CPU, their references stand in for them."""

import copy
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import pytest
import torch
from peft import LoraConfig

from demo_t2v.core.errors import KernelError
from demo_t2v.core.precision import disable_tf32
from demo_t2v.loaders.lora.demo_keys import list_adaptable_layers
from demo_t2v.models import fused_kernels, ops
from demo_t2v.training.distributed.model_weights import cast_frozen_weights
from helpers.kernel_pipelines import HALF, make_pipeline, only_on_gpu
from helpers.triton_kernels import measure_errors, relative_error


@pytest.fixture
def unet(device, seen):  # noqa: ARG001 (it installs the stand-ins)
    unet = torch.nn.Module.float(make_pipeline(device).unet).requires_grad_()
    unet.fused_kernels = unet.trains_with_kernels = True
    unet.enable_gradient_checkpointing()
    return unet


def compute_loss(unet, autocast=None):
    generator = torch.Generator().manual_seed(0)
    dtype = next(unet.conv_in.parameters()).dtype
    latents, text = (
        torch.randn(shape, generator=generator).to(unet.device, dtype)
        for shape in [(2, 4, 3, 8, 8), (2, 77, 24)]
    )
    eot_index = torch.tensor([3, 9], device=unet.device)
    with torch.autocast(unet.device.type, autocast, enabled=autocast is not None):
        output = unet(latents, 500, text, text.flip(0), eot_index=eot_index)
    return sum(x.float().square().mean() for x in (output.sample, *output.eot_attention))


def compute_gradients(unet, autocast=None, scale=128.0):
    unet.zero_grad()
    loss = scale * compute_loss(unet, autocast)
    with ThreadPoolExecutor(1) as pool:  # as on a GPU, another thread recomputes the layers
        pool.submit(loss.backward).result()
    return torch.cat([w.grad.float().flatten() for w in unet.parameters() if w.requires_grad])


@pytest.mark.usefixtures("seen")
@only_on_gpu
@pytest.mark.parametrize("dtype", HALF, ids=str)
def test_each_backward_kernel_matches_float64(dtype):
    errors = measure_errors("cuda:0", dtype, has_gradients=True)
    assert all(error < 0.5 for error in errors.values()), errors


def test_checkpointed_layers_are_recomputed_with_the_kernels(unet, seen):
    autocast = None if unet.device.type == "cpu" else torch.float16
    actual = compute_gradients(unet, autocast)
    seen.clear()
    compute_gradients(unet, autocast)
    with_recomputation = seen.pop("attention_with_map")
    unet.disable_gradient_checkpointing()
    assert relative_error(compute_gradients(unet, autocast), actual) < 2e-3
    assert with_recomputation == 2 * seen["attention_with_map"] > 0
    unet.fused_kernels = False
    assert relative_error(actual, compute_gradients(unet, autocast)) < (1e-2 if autocast else 1e-4)


@only_on_gpu
@pytest.mark.parametrize("dtype", HALF, ids=str)
@pytest.mark.parametrize("trained", ["all weights", "lora", "motion branch without autocast"])
def test_gradients_are_as_accurate_as_pytorchs(unet, seen, trained, dtype):
    if trained == "lora":
        layers = list_adaptable_layers(unet)
        unet.add_adapter(LoraConfig(r=8, target_modules=layers))
        for name, weight in unet.named_parameters():
            if "lora_B" in name:
                weight.data.normal_(0, 0.02)
    elif trained != "all weights":
        for name, weight in unet.named_parameters():
            weight.requires_grad_("motion_attentions." in name)
    with disable_tf32():
        expected = compute_gradients(copy.deepcopy(unet))
    assert not seen
    cast_frozen_weights(unet.blocks, dtype)
    autocast = None if trained.endswith("without autocast") else dtype
    if autocast is None:
        torch.nn.Module.to(unet, dtype)
    fused = compute_gradients(unet, autocast)
    assert all(seen[name] for name in ("group_norm", "add_layer_norm", "geglu", "short_attention"))
    unet.fused_kernels = False
    plain = compute_gradients(unet, autocast)
    assert not torch.equal(fused, plain)
    assert relative_error(fused, expected) <= 1.2 * relative_error(plain, expected)


@only_on_gpu
def test_overflow_in_float16_reaches_the_loss_scaler(unet, seen):
    assert compute_gradients(unet, torch.float16).isfinite().all()
    compute_gradients(unet, torch.float16, scale=1e12)
    assert not unet.conv_in.weight.grad.isfinite().all()
    assert seen["group_norm"]


def test_kernel_that_fails_during_a_run_raises_instead_of_falling_back(unet, monkeypatch):
    def fail(_):
        raise OSError("No space left on device")

    autocast = None if unet.device.type == "cpu" else torch.float16
    loss = compute_loss(unet, autocast)
    monkeypatch.setattr(import_module("demo_t2v.kernels"), "geglu", fail)
    with pytest.raises(KernelError, match=r"No space left.*`fused_kernels=false`"):
        loss.backward()


def test_self_test_finds_a_wrong_gradient(unet, monkeypatch, caplog):
    def geglu(x):
        return ops.geglu.__wrapped__(x) + 0.1 * (x - x.detach()).chunk(2, dim=-1)[0]

    monkeypatch.setattr(import_module("demo_t2v.kernels"), "geglu", geglu)
    assert fused_kernels.find_kernels(unet, unet.device, torch.float16) is None
    assert "geglu gave a wrong result" in caplog.text
