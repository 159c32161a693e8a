"""Recognize the keys of third-party LoRAs, and map their text encoder to the content encoder."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from demo_t2v.core.errors import UserError

SUPPORTED_LAYOUTS: Final = (
    "DEMO and ModelScopeT2V support the diffusers, peft (MCM), kohya (with diffusers layer names) "
    "and T2V-Turbo layouts."
)
_TEXT_ENCODER_KEY: Final = re.compile(
    r"(text_encoder\.|lora_te1?_)(?P<peft>base_model\.model\.)?(text_model[._])?"
    r"encoder[._]layers[._](?P<index>\d+)[._](?P<block>self_attn|mlp)[._](?P<rest>.+)"
)
_SUPPORTED_KEY: Final = re.compile(
    r"(motion_encoder\.|(unet\.|lora_unet_)(?!input_blocks|middle_block|output_blocks))"
    r".+\.lora[._](A|B|down|up)\.weight"
)


def rename_text_encoder_key(key: str) -> str:
    """Rename a diffusers or kohya key of the text encoder. Other keys are returned unchanged."""
    match = _TEXT_ENCODER_KEY.fullmatch(key)
    if match is None:
        return key
    rest = re.sub(r"^to_(q|k|v|out)_lora\.", r"\1_proj.lora.", match["rest"])  # early diffusers
    rest = re.sub(r"^to_(q|k|v|out)(\.0)?\.", r"\1_proj.", rest)  # the same, from `lora_state_dict`
    rest = re.sub(r"\.lora_(down|up)\.", r".lora.\1.", rest)  # kohya
    layer = f"encoder.layers.{match['index']}.{match['block']}"
    return f"content_encoder.{match['peft'] or ''}{layer}.{rest}"


def rename_text_encoder_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Rename the text encoder's peft settings, including the layers in rank and alpha patterns."""
    renamed = {}
    for key, value in settings.items():
        if key.startswith("text_encoder."):
            key = key.replace("text_encoder", "content_encoder", 1)
            if isinstance(value, dict):
                value = {re.sub(r"text_model\\?\.", "", name): v for name, v in value.items()}
        renamed[key] = value
    return renamed


def is_motion_key(key: str) -> bool:
    """Return True if a key belongs to the motion transformers or the motion encoder."""
    return "motion_attentions" in key or key.startswith("motion_encoder.")


def check_layout(label: str, keys: Iterable[str]) -> None:
    """Raise UserError if the keys that `read_lora` returned are in none of the known layouts."""
    others = [key for key in keys if not key.startswith("content_encoder.")]
    if others and not any(map(_SUPPORTED_KEY.fullmatch, others)):
        raise UserError(
            f"{label}: This LoRA has an unsupported layout, with keys such as `{others[0]}`. "
            f"{SUPPORTED_LAYOUTS} A LoRA for Wan or LTX needs that model as `--model`."
        ) from None
