"""Describe the machine, and measure the matmul throughput that bounds every side."""

from __future__ import annotations

import torch
from timing import count_flops, environment
from torch.nn import functional as F

from support.gpu.clock import Clock
from support.gpu.models import get_dtype, make_unet
from support.gpu.session import Session
from support.gpu.settings import Settings


def count_step_flops(settings: Settings, motion: bool) -> int:
    """Count the FLOPs of one video's guided step, as two plain passes of the UNet."""
    with torch.device("meta"):
        unet = make_unet(settings, motion).eval()
        size = unet.config.sample_size
        latents = torch.empty(2, 4, settings.workload.frames, size, size)
        text = torch.empty(2, 77, unet.config.cross_attention_dim)
        return count_flops(lambda: unet(latents, 500, text, text if motion else None))


def measure_ceiling(session: Session) -> None:
    settings = session.settings
    flops = {"demo": count_step_flops(settings, True), "base": count_step_flops(settings, False)}
    size = 512 if settings.is_small else 8192
    left, right = torch.randn(2, size, size, device=settings.device, dtype=get_dtype(settings))
    F.linear(left, right)
    with session.turn():
        clock = Clock(settings.device)
        for _ in range(30):
            F.linear(left, right)
            clock.mark()
        fastest = min(clock.read_intervals())
        machine = environment(settings.device)
        session.report(
            "machine", "machine", **machine, flops_per_second=2 * size**3 / fastest, flops=flops
        )
