"""The list of sides. If several are ready to be timed, the earliest in the list goes first."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

PARTS: Final = ("generation", "compiled", "training", "base-start")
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
    turn_vram: float = 0
    """GiB that the side allocates only in its turn, which is delayed until they are free."""
    group: str | None = None
    """The sides of a group alternate their calls at batch size 1."""
    timeout: float = 150
    """Seconds that the side may run, not counting the turns of other sides."""


def _make_training_side(name: str, function: str, options: dict[str, Any], **vram: float) -> Side:
    return Side(name, function, options, "training", timeout=420, **vram)


def _make_lora_side(gigabytes: int, variant: str = "", **vram: float) -> Side:
    name = f"lora-{gigabytes}gb-{variant}".removesuffix("-")
    options = {"name": name, "gigabytes": gigabytes}
    if variant == "diffusers":
        return _make_training_side(name, ".diffusers_training.time_lora", options, **vram)
    options |= {"fused": variant != "unfused"}
    return _make_training_side(name, ".training.time_lora", options, **vram)


CEILING: Final = Side("ceiling", ".ceiling.measure_ceiling", vram=1)
SIDES: Final = (
    # The sides that take longest to prepare come first in their part.
    Side(
        "diffusers-compiled",
        ".generation.time_compiled",
        {"is_large": False},
        "compiled",
        group="base",
        timeout=420,
    ),
    Side(
        "diffusers-compiled-batch",
        ".generation.time_compiled",
        {"is_large": True},
        "compiled",
        vram=24,
        timeout=420,
    ),
    Side("base", ".generation.time_ours", {"motion": False}, "compiled", group="base"),
    Side("diffusers", ".generation.time_diffusers", part="compiled", group="base"),
    Side("demo", ".generation.time_ours", {"motion": True}, group="demo", timeout=240),
    Side("official", ".official.time_generation", group="demo", timeout=240),
    Side("error", ".comparisons.measure_error", vram=14),
    Side("untuned", ".comparisons.time_untuned", vram=14, timeout=240),
    Side("first-video", ".first_video.time_demo", timeout=240),
    Side("first-video-base", ".first_video.time_base", part="base-start", timeout=240),
    _make_training_side("recipe", ".training.time_recipe", {"fused": True}, vram=20),
    _make_training_side("recipe-official", ".official_training.time_recipe", {}, vram=35),
    _make_training_side("recipe-unfused", ".training.time_recipe", {"fused": False}, vram=20),
    _make_lora_side(8),
    _make_lora_side(8, "diffusers"),
    _make_lora_side(24, turn_vram=14),
    _make_lora_side(24, "diffusers", vram=6, turn_vram=18),
    _make_lora_side(80, turn_vram=50),
    _make_lora_side(80, "diffusers", vram=6, turn_vram=72),
    _make_lora_side(8, "unfused"),
    _make_lora_side(24, "unfused", turn_vram=14),
    _make_training_side("gradients-lora", ".gradients.measure_error", {"is_lora": True}, vram=11),
    _make_training_side(
        "gradients-recipe", ".gradients.measure_error", {"is_lora": False}, vram=11
    ),
    _make_training_side("lora-tiny", ".training.time_tiny_lora", {}, vram=2),
)
