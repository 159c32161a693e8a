"""Train a LoRA on diffusers' UNet, with the usual loop of diffusers' training examples."""

from __future__ import annotations

from functools import partial
from typing import Final

import torch
from diffusers import DDPMScheduler
from diffusers.models.resnet import ResnetBlock2D, TemporalConvLayer
from diffusers.models.transformers import Transformer2DModel, TransformerTemporalModel
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from demo_t2v.loaders.lora.demo_keys import list_adaptable_layers
from demo_t2v.training.lora_config import LORA
from support.gpu.clock import reset_peak_vram
from support.gpu.models import build_random, make_diffusers_unet
from support.gpu.session import Session
from support.gpu.steps import make_lora_timer
from support.gpu.training import get_lora_batch, get_lora_precision

_DTYPES: Final = {"no": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def _enable_gradient_checkpointing(unet: nn.Module) -> None:
    """Checkpoint each block, which `UNet3DConditionModel` does not support itself."""
    kinds = ResnetBlock2D | TemporalConvLayer | Transformer2DModel | TransformerTemporalModel
    for block in unet.modules():
        if isinstance(block, kinds):
            block.forward = partial(checkpoint, block.forward, use_reentrant=False)


def time_lora(session: Session, name: str, gigabytes: int) -> None:
    session.require("peft")
    from peft import LoraConfig, inject_adapter_in_model

    settings = session.settings
    device = settings.device
    dtype = _DTYPES[get_lora_precision(settings)]
    unet = nn.Module.to(build_random(lambda: make_diffusers_unet(settings), settings), dtype)
    layers = list_adaptable_layers(unet)
    inject_adapter_in_model(
        LoraConfig(r=LORA.rank, lora_alpha=LORA.rank, target_modules=layers), unet
    )
    weights = [weight for weight in unet.parameters() if weight.requires_grad]
    for weight in weights:
        weight.data = weight.data.float()
    _enable_gradient_checkpointing(unet.train())
    optimizer = torch.optim.AdamW(weights, lr=1e-4, fused=not settings.is_small)
    scaler = torch.amp.GradScaler(device, enabled=dtype == torch.float16)
    scheduler = DDPMScheduler()

    batch_size, frames = get_lora_batch(settings, gigabytes)
    size = settings.workload.resolution // 8
    latents = torch.randn(batch_size, 4, frames, size, size, device=device)
    text = torch.randn(batch_size, 77, unet.config.cross_attention_dim, device=device)
    parameters = sum(map(torch.numel, weights))
    timer = make_lora_timer(session, name, gigabytes)
    reset_peak_vram()
    timer.start()
    while True:
        noise = torch.randn_like(latents)
        timesteps = torch.randint(len(scheduler), (batch_size,), device=device)
        with torch.autocast(device, dtype, enabled=not settings.is_small):
            prediction = unet(
                scheduler.add_noise(latents, noise, timesteps), timesteps, text
            ).sample
        scaler.scale(F.mse_loss(prediction.float(), noise)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(weights, 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        timer.count_step(batch_size, frames, parameters)
