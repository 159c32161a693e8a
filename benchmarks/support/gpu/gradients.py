"""Compare a training pass's gradients with float32, with and without the fused kernels."""

from __future__ import annotations

from typing import Final, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.loaders.lora.demo_keys import list_adaptable_layers
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.distributed.model_weights import cast_frozen_weights
from demo_t2v.training.lora_config import LORA
from support.gpu.clock import reset_peak_vram
from support.gpu.counters import COUNTS, check_kernels, start_counting
from support.gpu.models import build_random, make_unet
from support.gpu.session import Session
from support.gpu.settings import Settings

Mode = Literal["float32", "unfused", "fused"]

_LOSS_SCALE: Final = 128
_EOT_INDEX: Final = 7


def _build_lora_unet(settings: Settings, mode: Mode) -> DemoUNet:
    """Build the base model with a random LoRA. Only the fused mode uses our LoRA layers."""
    from peft import LoraConfig, inject_adapter_in_model

    unet = nn.Module.float(build_random(lambda: make_unet(settings, motion=False), settings))
    if mode == "fused":
        add_lora(unet, None, "network", LORA.rank)
    else:
        layers = list_adaptable_layers(unet)
        config = LoraConfig(r=LORA.rank, lora_alpha=LORA.rank, target_modules=layers)
        inject_adapter_in_model(config, unet)
    torch.manual_seed(0)
    for weight in _list_trained(unet):
        weight.data.copy_(0.01 * torch.randn(weight.shape, device=weight.device))
    cast_frozen_weights(unet.blocks, torch.bfloat16)
    return unet


def _build_recipe_unet(settings: Settings) -> DemoUNet:
    unet = nn.Module.half(build_random(lambda: make_unet(settings, motion=True), settings))
    for name, weight in unet.named_parameters():
        weight.requires_grad_("motion_attentions." in name)
    return unet


def _list_trained(unet: nn.Module) -> list[Tensor]:
    return [weight for _, weight in sorted(unet.named_parameters()) if weight.requires_grad]


def _compute_gradients(settings: Settings, is_lora: bool, mode: Mode) -> Tensor:
    """Return the flat gradients for one clip. All modes get the same weights and inputs."""
    unet = _build_lora_unet(settings, mode) if is_lora else _build_recipe_unet(settings)
    if mode == "float32":
        nn.Module.float(unet)
    unet.eval()  # no dropout
    unet.enable_gradient_checkpointing()
    unet.fused_kernels = unet.trains_with_kernels = mode == "fused"

    torch.manual_seed(0)
    device, size = settings.device, unet.config.sample_size
    dtype = torch.float32 if is_lora or mode == "float32" else torch.float16
    frames = min(8, settings.workload.frames)
    latents = torch.randn(1, 4, frames, size, size, device=device).half().to(dtype)
    text = torch.randn(1, 77, unet.config.cross_attention_dim, device=device).half().to(dtype)
    with torch.autocast(device, torch.bfloat16, enabled=is_lora and mode != "float32"):
        output = unet(
            latents,
            torch.tensor([500], device=device),
            text,
            None if is_lora else text.flip(1),
            eot_index=None if is_lora else torch.tensor([_EOT_INDEX], device=device),
        )
    loss = F.mse_loss(output.sample.float(), latents.float().flip(2))
    loss = loss + sum(10 * maps.float().square().mean() for maps in output.eot_attention or ())
    (_LOSS_SCALE * loss).backward()
    return torch.cat([weight.grad.flatten().cpu() for weight in _list_trained(unet)]).float()


def measure_error(session: Session, is_lora: bool) -> None:
    """Report the errors for a LoRA under bfloat16 autocast, or for the recipe's UNet in float16."""
    session.require("peft")
    settings = session.settings
    start_counting()
    torch.backends.cudnn.allow_tf32 = False
    expected = _compute_gradients(settings, is_lora, "float32")
    errors = {}
    for mode in ("unfused", "fused"):
        reset_peak_vram()
        COUNTS.clear()
        difference = _compute_gradients(settings, is_lora, mode) - expected
        # A CPU's `norm` loses precision on this many values, unlike its `sum`.
        errors[mode] = float((difference.square().sum() / expected.square().sum()).sqrt())
    name = "A LoRA's gradients" if is_lora else "The recipe's gradients"
    session.report("error", name, target=1.2, kernels=COUNTS["kernels"], **errors)
    check_kernels(settings)
    if not (COUNTS["kernels"] or settings.is_small):
        raise RuntimeError("No fused kernel ran in the pass with gradients.")
