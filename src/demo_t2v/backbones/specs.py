"""The default settings of a model's videos, and the published ones of Wan and LTX-Video.

Those of Wan are in `generate.py`, `wan/configs` and the README of github.com/Wan-Video/Wan2.1 and
Wan2.2. The folders for diffusers have no settings but a flow shift, which the converter writes.
"""

# ruff: noqa: RUF001  (Chinese commas)
from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from demo_t2v.diffusion.guidance import ALL_NOISE_LEVELS, Interval
from demo_t2v.loaders.model_folder import class_name, frame_rate

_NEGATIVE: Final = (
    "色调艳丽，过曝，静态，细节模糊不清，字幕，风格，作品，画作，画面，静止，整体发灰，"
    "最差质量，低质量，JPEG压缩残留，丑陋的，残缺的，多余的手指，画得不好的手部，"
    "画得不好的脸部，畸形的，毁容的，形态畸形的肢体，手指融合，静止不动的画面，杂乱的背景，"
    "三条腿，背景人很多，倒着走"
)
"""Wan's negative prompt: overexposed, static, blurred, subtitles, deformed hands and so on."""
_SHAKING: Final = "镜头晃动，"
"""A shaking camera, which stands before it in Wan 2.1 from a picture."""
_LTX_NEGATIVE: Final = "worst quality, inconsistent motion, blurry, jittery, distorted"
"""That of `ltx_video/inference.py` of github.com/Lightricks/LTX-Video."""
_SMALLEST: Final = 1536
"""Channels in the transformer of Wan 2.1 1.3B; that of 14B has 5,120."""


@dataclass(frozen=True)
class ModelDefaults:
    """The default settings of a model's videos; sizes in pixels."""

    steps: int
    guidance: float
    guidance_interval: Interval
    negative_prompt: str
    frames: int
    side: int
    """Height, and also the width if that is None."""
    width: int | None = None
    fps: int = 8
    guidance_2: float | None = None
    """Guidance scale of the second transformer, if that has another one."""
    flow_shift: float | None = None
    """Shift of the noise levels in flow matching; None for a model that has none to choose."""
    flow_shift_480p: float | None = None
    """The same for small videos, if they have another one."""

    def flow_shift_at(self, height: int, width: int) -> float | None:
        """The shift for a size; small videos are nearer to 480x832 pixels than to 720x1280."""
        is_small = height * width < (480 * 832 + 720 * 1280) / 2
        return self.flow_shift_480p if is_small and self.flow_shift_480p else self.flow_shift


_WAN: Final = ModelDefaults(
    steps=50,
    guidance=5.0,
    guidance_interval=ALL_NOISE_LEVELS,
    negative_prompt="",
    frames=81,
    side=480,
    width=832,
)
_LTX: Final = replace(_WAN, guidance=3.0, frames=161, side=512, width=704)
DIFFUSERS_MODELS: Final[Mapping[str, ModelDefaults]] = {
    "WanPipeline": _WAN,
    "WanImageToVideoPipeline": _WAN,
    "LTXPipeline": _LTX,
    "LTXConditionPipeline": _LTX,  # from version 0.9.7 on
}
"""The pipelines of diffusers that `motion_pipelines` extends, with the defaults of their calls."""


def diffusers_defaults(
    index: Mapping[str, Any], transformer: Mapping[str, Any] | None = None
) -> ModelDefaults:
    """The published settings of a model of diffusers, by its index and its (first) transformer.

    Wan 2.2 has `expand_timesteps` (TI2V-5B) or `boundary_ratio` (A14B) in its index.
    """
    kind = class_name(index)
    own = replace(DIFFUSERS_MODELS[kind], fps=frame_rate(index))
    if kind.startswith("LTX"):
        return replace(own, negative_prompt=_LTX_NEGATIVE)
    own, from_picture = replace(own, negative_prompt=_NEGATIVE), kind == "WanImageToVideoPipeline"
    if index.get("expand_timesteps"):
        return replace(own, frames=121, side=704, width=1280, flow_shift=5.0)
    if index.get("boundary_ratio"):
        own = replace(own, steps=40, side=720, width=1280)
        if from_picture:
            return replace(own, guidance=3.5, flow_shift=5.0)
        return replace(own, guidance=4.0, guidance_2=3.0, flow_shift=12.0)
    if from_picture:
        own = replace(own, steps=40, negative_prompt=_SHAKING + _NEGATIVE)
    elif transformer and _channels(transformer) <= _SMALLEST:
        return replace(own, guidance=6.0, flow_shift=8.0)
    return replace(own, flow_shift=5.0, flow_shift_480p=3.0)


def _channels(transformer: Mapping[str, Any]) -> int:
    return int(transformer["num_attention_heads"] * transformer["attention_head_dim"])
