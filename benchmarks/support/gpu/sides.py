"""The list of sides. If several are ready to be timed, the earliest in the list goes first."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

PARTS: Final = ("generation", "training")
SECONDS_PER_PART: Final = 470


@dataclass(frozen=True)
class Side:
    """A measurement that runs in its own process."""

    name: str
    function: str
    """`MODULE.FUNCTION`, relative to this package. It is called with a `Session` and `options`."""
    options: dict[str, Any] = field(default_factory=dict)
    part: str = "generation"
    vram: float = 8
    """Approximate GiB that the side holds while it waits, which limits how many sides start."""
    timeout: float = 150
    """Seconds that the side may run, not counting the turns of other sides."""


CEILING: Final = Side("ceiling", ".ceiling.measure_ceiling", vram=1)
SIDES: Final = (
    Side("demo", ".generation.time_ours", {"motion": True, "fused": True}),
    Side("official", ".official.time_generation"),
    Side("base", ".generation.time_ours", {"motion": False, "fused": True}),
    Side("diffusers", ".generation.time_diffusers"),
    Side("diffusers-compiled", ".generation.time_compiled", {"is_large": False}, timeout=420),
    Side(
        "diffusers-compiled-batch",
        ".generation.time_compiled",
        {"is_large": True},
        vram=24,
        timeout=420,
    ),
    Side("demo-unfused", ".generation.time_ours", {"motion": True, "fused": False}),
    Side("base-unfused", ".generation.time_ours", {"motion": False, "fused": False}),
    Side("error", ".fused_kernels.measure_error"),
    Side("untuned", ".fused_kernels.time_untuned"),
    Side("first-video", ".first_video.time_demo", timeout=240),
    Side("first-video-base", ".first_video.time_base", timeout=240),
    Side("recipe", ".training.time_recipe", part="training", vram=20, timeout=360),
    Side(
        "recipe-official", ".official_training.time_recipe", part="training", vram=35, timeout=420
    ),
    Side("lora-8gb", ".training.time_lora", {"gigabytes": 8}, "training", timeout=240),
    Side("lora-8gb-diffusers", ".diffusers_training.time_lora", {"gigabytes": 8}, "training"),
    Side("lora-24gb", ".training.time_lora", {"gigabytes": 24}, "training", vram=18, timeout=240),
    Side(
        "lora-24gb-diffusers",
        ".diffusers_training.time_lora",
        {"gigabytes": 24},
        "training",
        vram=18,
    ),
    Side("lora-tiny", ".training.time_tiny_lora", part="training", vram=2),
)
