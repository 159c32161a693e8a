"""Named sets of target layers for LoRA (arXiv 2106.09685).

The training config imports this module, so it must stay free of heavy imports.
"""

from __future__ import annotations

from typing import Final, Literal

LoraTarget = Literal["motion", "all", "network"]
"""The layers that a LoRA adapts.

- `motion`: the motion transformers and the motion encoder, which DEMO adds. The LoRA has no effect
  when `motion_strength` is 0.
- `all`: all UNet transformers (content, motion and temporal), and the motion encoder if present.
- `network`: all linear and convolutional layers of the UNet, as used for few-step distillation
  (LCM-LoRA, arXiv 2311.05556).
"""

_TRANSFORMER_PATTERN: Final = (
    r"transformer_blocks\.\d+\.(attn[12]\.to_(q|k|v|out\.0)|ff\.net\.(0\.proj|2))"
)
_UNET_PATTERNS: Final[dict[LoraTarget, str]] = {  # matched against linear and conv layers only
    "motion": r".*\.motion_attentions\.\d+\." + _TRANSFORMER_PATTERN,
    "all": r".*\." + _TRANSFORMER_PATTERN,
    "network": r".*",
}


def get_lora_target_patterns(target: LoraTarget, encoder_layers: int) -> dict[str, str]:
    """Return a regular expression matching the target layers of each pipeline component.

    The `motion` and `all` targets adapt attention and feed-forward projections in the UNet, as well
    as the self-attention projections of the motion encoder. The `network` target adapts all linear
    and convolutional layers of the UNet.

    `encoder_layers` is the number of layers in the motion encoder, or 0 if there is no motion
    encoder. The last encoder layer is skipped because the UNet uses the penultimate hidden states.
    """
    layers = {"unet": _UNET_PATTERNS[target]}
    if encoder_layers and target != "network":
        used = "|".join(map(str, range(encoder_layers - 1)))
        layers["motion_encoder"] = rf"encoder\.layers\.({used})\.self_attn\.(q|k|v|out)_proj"
    return layers
