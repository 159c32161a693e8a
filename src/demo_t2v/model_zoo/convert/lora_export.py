"""An adapter -> files with which other programs add it to ModelScopeT2V.

- `adapter_model.safetensors` and `adapter_config.json` are peft's, for diffusers' pipeline:
  its own `load_lora_weights` has no counterpart in `UNet3DConditionModel`.
- `comfyui.safetensors` is for ComfyUI, where the extension ComfyUI_ModelScopeT2V loads the
  network: `lora_unet_<layer>.lora_up.weight`, `lora_down` and `alpha`, with the original name of
  each layer and `_` for each `.` in it.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora_files import WEIGHT_NAME, read_adapter
from demo_t2v.model_zoo.convert.key_maps import original_names
from demo_t2v.models.state_dicts import (
    Shape,
    StateDictError,
    check_state_dict,
    select_component,
)
from demo_t2v.models.unet import DemoUNet

_OWN: Final = (".motion_attentions.", "motion_encoder.")
"""What DEMO adds to ModelScopeT2V, in the names of an adapter's layers."""
_SETTINGS: Final = ("r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora")
"""peft's settings that shape an adapter."""
_log = logging.getLogger(__name__)


def export_adapter(
    source: Path, out: Path, dtype: str | None = None, unet: DemoUNet | None = None
) -> None:
    """Write an adapter for other programs into a new folder.

    `dtype` None keeps the precision. `unet` is a network of the adapted sizes, by default
    ModelScopeT2V's. Layers that only DEMO has are left out with a warning. Raises UserError for an
    adapter without others, and for one of another network.
    """
    if unet is None:
        with torch.device("meta"):
            unet = DemoUNet(motion=False)
    label, tensors, settings = read_adapter(source, WEIGHT_NAME, unet)
    shared = {name: w for name, w in tensors.items() if not any(own in name for own in _OWN)}
    if not shared:
        raise UserError(
            f"{label}: adapts only what DEMO adds, which other programs do not have; "
            "train one with `lora: {target: all}`"
        )
    if len(shared) < len(tensors):
        _log.warning(
            "%s: %d of %d layers are left out, which only DEMO has",
            *(label, (len(tensors) - len(shared)) // 2, len(tensors) // 2),
        )
    tensors = {
        name.removeprefix("unet."): tensor.to(getattr(torch, dtype)) if dtype else tensor
        for name, tensor in shared.items()
    }
    try:
        layers = _layers(tensors, unet)
    except StateDictError as error:
        raise UserError(f"{label}: is no adapter of ModelScopeT2V's network; {error}") from None
    settings = select_component("unet", settings)
    with atomic_write(out, new_folder=True) as folder:
        _write_for_peft(folder, tensors, [*layers], settings)
        scales = {layer: _alpha(layer, rank, settings) for layer, rank in layers.items()}
        save_file(_for_comfyui(tensors, scales, unet), folder / "comfyui.safetensors")


def _layers(tensors: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, int]:
    """The rank of each adapted layer. Raises StateDictError for tensors that do not fit `unet`."""
    weights, ranks, expected = dict(unet.named_parameters()), dict[str, int](), dict[str, Shape]()
    for layer in dict.fromkeys(name.partition(".lora_")[0] for name in tensors):
        down, weight = tensors.get(f"{layer}.lora_A.weight"), weights.get(f"{layer}.weight")
        if down is not None and weight is not None:
            ranks[layer], ones = len(down), (1,) * (weight.ndim - 2)
            expected[f"{layer}.lora_A.weight"] = (len(down), *weight.shape[1:])
            expected[f"{layer}.lora_B.weight"] = (len(weight), len(down), *ones)
    check_state_dict(tensors, expected)
    return ranks


def _write_for_peft(
    folder: Path, tensors: Mapping[str, Tensor], layers: list[str], settings: Mapping[str, Any]
) -> None:
    state = {f"base_model.model.{name}": tensor for name, tensor in tensors.items()}
    save_file(state, folder / "adapter_model.safetensors", {"format": "pt"})
    config = {key: settings[key] for key in _SETTINGS if key in settings}
    config |= {"peft_type": "LORA", "target_modules": layers, "inference_mode": True}
    (folder / "adapter_config.json").write_text(json.dumps(config, indent=1), encoding="utf-8")


def _alpha(layer: str, rank: int, settings: Mapping[str, Any]) -> float:
    """The number that, divided by the rank, scales a layer's update."""
    patterns = settings.get("alpha_pattern") or {}
    usual = settings.get("lora_alpha", rank)
    found = (patterns[name] for name in patterns if re.fullmatch(rf"(.*\.)?({name})", layer))
    return float(next(found, usual)) * (rank**0.5 if settings.get("use_rslora") else 1)


def _for_comfyui(
    tensors: Mapping[str, Tensor], scales: Mapping[str, float], unet: DemoUNet
) -> dict[str, Tensor]:
    names, state = original_names(unet), dict[str, Tensor]()
    for layer, alpha in scales.items():
        name = names[f"{layer}.weight"].removesuffix(".weight")
        name = re.sub(r"\.op$", ".0.op", name)  # ComfyUI has another module round it
        key = f"lora_unet_{name.replace('.', '_')}"
        state[f"{key}.alpha"] = torch.tensor(alpha)
        for ours, theirs in (("A", "down"), ("B", "up")):
            state[f"{key}.lora_{theirs}.weight"] = tensors[f"{layer}.lora_{ours}.weight"]
    return state
