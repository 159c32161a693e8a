"""Export a LoRA in the formats that other tools use for ModelScopeT2V.

- `adapter_model.safetensors` and `adapter_config.json` use the peft format. They are meant for the
  diffusers pipeline, whose `load_lora_weights` does not support `UNet3DConditionModel`.
- `comfyui.safetensors` is for ComfyUI with the ComfyUI_ModelScopeT2V extension. Its keys are
  `lora_unet_<layer>.lora_up.weight`, `lora_down.weight` and `alpha`, where `<layer>` is the
  official layer name with each `.` replaced by `_`.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.shell import join_command
from demo_t2v.loaders.base_model import find_built_in_base
from demo_t2v.loaders.lora.demo import get_layer_ranks
from demo_t2v.loaders.lora.demo_keys import KOHYA_PREFIX, DemoLora, is_motion_key
from demo_t2v.loaders.lora.files import PEFT_PREFIX
from demo_t2v.loaders.lora_names import PEFT_CONFIG, PEFT_WEIGHTS
from demo_t2v.loaders.training_runs import list_checkpoint_models
from demo_t2v.models.state_dicts import StateDictError, select_component
from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.convert.key_maps import map_official_names

_log = logging.getLogger(__name__)


def export_lora(
    source: Path, out: Path, dtype: str | None = None, unet: DemoUNet | None = None
) -> None:
    """Export a LoRA to a new folder, in the peft and ComfyUI formats.

    If `dtype` is None, the stored dtype is kept. `unet` defines the architecture and defaults to
    ModelScopeT2V's. Layers that exist only in DEMO are skipped with a warning.

    Raises:
        UserError: If the LoRA adapts only layers that are specific to DEMO, or if it was trained on
            a different architecture.
    """
    if base := find_built_in_base(source):
        raise UserError(_explain_other_base(source, f"the built-in model `{base}`", out))
    if unet is None:
        with torch.device("meta"):
            unet = DemoUNet(motion=False)
    lora = DemoLora.read(source, unet)
    lora.check_layout()
    label, tensors = lora.label, lora.tensors
    if select_component("content_encoder", tensors):
        raise UserError(
            f"{label} adapts the text encoder, but the exported formats hold only UNet layers. Use "
            "the file as it is, for example with `demo-t2v generate PROMPT --lora FILE`."
        )
    shared = {name: tensor for name, tensor in tensors.items() if not is_motion_key(name)}
    if not shared:
        raise UserError(
            f"{label} adapts only DEMO's motion branch, which other tools do not support. Train a "
            "LoRA with `lora.target=all` instead."
        )
    tensors = {
        name.removeprefix("unet."): tensor.to(getattr(torch, dtype)) if dtype else tensor
        for name, tensor in shared.items()
    }
    try:
        layers = get_layer_ranks(tensors, unet)
    except StateDictError:
        raise UserError(_explain_other_base(source, "another architecture", out)) from None
    if skipped := len(lora.tensors) - len(shared):
        _log.warning(
            "%s: Skipping %d of %d layers that exist only in DEMO.",
            *(label, skipped // 2, len(lora.tensors) // 2),
        )
    with atomic_write(out, new_folder=True) as folder:
        _write_peft_adapter(folder, tensors, [*layers], lora.get_settings("unet"))
        scales = {layer: lora.alphas[f"unet.{layer}"] for layer in layers}
        save_file(_convert_to_comfyui(tensors, scales, unet), folder / "comfyui.safetensors")


def _explain_other_base(source: Path, base: str, out: Path) -> str:
    """Say why a LoRA of `base` cannot be exported, and what to do with it instead."""
    usage = join_command(["demo-t2v", "generate", "PROMPT", "--lora", str(source)])
    message = (
        f"{source} is a LoRA of {base}, but diffusers and ComfyUI need a LoRA of the ModelScopeT2V "
        f"UNet. Use it as it is, with `{usage}`."
    )
    run = RunFolder.containing(source)
    if run and list_checkpoint_models(run.path):
        command = join_command(["demo-t2v", "convert", str(run.path), str(out)])
        message += f" To merge the run's latest LoRA into a full model, run `{command}`."
    return message


def _write_peft_adapter(
    folder: Path, tensors: Mapping[str, Tensor], layers: list[str], settings: Mapping[str, Any]
) -> None:
    state = {PEFT_PREFIX + name: tensor for name, tensor in tensors.items()}
    save_file(state, folder / PEFT_WEIGHTS, {"format": "pt"})
    config = {**settings, "peft_type": "LORA", "target_modules": layers, "inference_mode": True}
    (folder / PEFT_CONFIG).write_text(json.dumps(config, indent=1), encoding="utf-8")


def _convert_to_comfyui(
    tensors: Mapping[str, Tensor], scales: Mapping[str, float], unet: DemoUNet
) -> dict[str, Tensor]:
    names, state = map_official_names(unet), dict[str, Tensor]()
    for layer, alpha in scales.items():
        name = names[f"{layer}.weight"].removesuffix(".weight")
        name = re.sub(r"\.op$", ".0.op", name)  # ComfyUI wraps this layer in another module
        key = KOHYA_PREFIX + name.replace(".", "_")
        state[f"{key}.alpha"] = torch.tensor(alpha)
        for peft_name, comfy_name in (("A", "down"), ("B", "up")):
            state[f"{key}.lora_{comfy_name}.weight"] = tensors[f"{layer}.lora_{peft_name}.weight"]
    return state
