"""Read LoRA files in the formats used by diffusers, peft, kohya and T2V-Turbo.

Every format is converted to `<component>.<layer>.lora_A.weight` and `lora_B.weight` tensors plus
peft settings. DemoUNet uses the same layer names as diffusers' `UNet3DConditionModel`.

- This package and diffusers: `pytorch_lora_weights.safetensors`, with keys prefixed by the
  component (`unet.`). The settings are in the metadata, or alphas are stored next to the matrices.
- peft folders, such as MCM (arXiv 2406.06890, huggingface.co/yhzhai/mcm): keys
  `base_model.model.<layer>.lora_A.weight`, with the settings in `adapter_config.json`. MCM's
  `unet_lora` folder repeats the same tensors with a `unet.` prefix.
- kohya: `lora_unet_<layer>.lora_down.weight`, `lora_up.weight` and `alpha`, with each `.` in the
  layer name replaced by `_`.
- T2V-Turbo (arXiv 2405.18750, huggingface.co/jiachenli-ucsb/T2V-Turbo-MS): an unnamed list of the B
  and A matrices of every linear and convolution layer in the diffusers UNet, in module order.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final

import torch
from diffusers.utils.state_dict_utils import convert_unet_state_dict_to_peft
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from demo_t2v.core.errors import UserError
from demo_t2v.core.operating_system import SAFETENSORS_BACKEND
from demo_t2v.core.text_files import read_json
from demo_t2v.core.weight_files import find_weight_file
from demo_t2v.loaders.model_folder import WEIGHT_NAME as WEIGHT_NAME
from demo_t2v.models.state_dicts import StateDictError
from demo_t2v.models.unet import DemoUNet

METADATA: Final = "lora_adapter_metadata"
"""The metadata key under which diffusers stores the peft settings."""
_FALLBACK_FILE_NAMES: Final = ("adapter_model.safetensors", "unet_lora.pt")  # peft, T2V-Turbo
_PEFT_SETTINGS: Final = "adapter_config.json"
_PEFT_PREFIX: Final = "base_model.model."
_KOHYA_PREFIX: Final = "lora_unet_"
_GUIDANCE_EMBEDDING: Final = "time_embedding.cond_proj"
_GUIDANCE_CHANNELS: Final = 256  # `time_cond_proj_dim` of T2V-Turbo
_log = logging.getLogger(__name__)


def find_lora_file(
    source: str | Path, weight_name: str = WEIGHT_NAME, subfolder: str | None = None, **options: Any
) -> Path:
    """Return the local path of the LoRA file in `source`, downloading it if necessary.

    The file names used by MCM and T2V-Turbo are recognized in addition to the diffusers name.
    `subfolder` is relative to the folder or Hub repository, and `options` are forwarded to
    `core.hub.download`.

    Raises:
        UserError: If the LoRA does not exist.
        ConnectionError: If the Hub is unreachable.
    """
    names = weight_name, *_FALLBACK_FILE_NAMES, _PEFT_SETTINGS
    first, *others, settings = (str(PurePosixPath(subfolder or "", name)) for name in names)
    return find_weight_file(source, first, "LoRA", UserError, others, [settings], **options)


def list_adaptable_layers(network: nn.Module) -> list[str]:
    """Return the names of all layers that LoRA can adapt (linear and convolution layers)."""
    kinds = nn.Linear | nn.Conv2d | nn.Conv3d
    return [name for name, layer in network.named_modules() if isinstance(layer, kinds)]


def read_lora(
    source: str | Path | Mapping[str, Tensor],
    weight_name: str,
    unet: DemoUNet | None = None,
    **options: Any,
) -> tuple[str, dict[str, Tensor], dict[str, Any]]:
    """Read a LoRA and return its display name, its tensors and its peft settings.

    The kohya and T2V-Turbo formats need `unet` to recover the layer names. `options` are forwarded
    to `find_lora_file`.
    """
    if isinstance(source, Mapping):
        return "state dict", *_infer_settings(dict(source))
    file = find_lora_file(source, weight_name, **options)
    if file.suffix == ".pt" and unet is not None:
        return str(file), *_read_t2v_turbo_lora(file, unet)
    try:
        with safe_open(file, framework="pt", backend=SAFETENSORS_BACKEND) as stored:
            tensors = {name: stored.get_tensor(name) for name in stored.keys()}  # noqa: SIM118
            settings = json.loads((stored.metadata() or {}).get(METADATA, "{}"))
    except (SafetensorError, OSError, ValueError):
        raise UserError(
            f"{file} is not a valid LoRA safetensors file. It may be incomplete."
        ) from None
    if not isinstance(settings, dict):
        raise UserError(
            f"{file}: The `{METADATA}` metadata must be a JSON object of peft settings."
        )
    if any(_PEFT_PREFIX in name for name in tensors):
        settings = settings or _read_peft_settings(
            file, any(n.startswith("unet.") for n in tensors)
        )
        tensors = {f"unet.{name.rpartition(_PEFT_PREFIX)[2]}": w for name, w in tensors.items()}
    if unet is not None and any(name.startswith(_KOHYA_PREFIX) for name in tensors):
        tensors = _convert_kohya_keys(tensors, unet)
    return str(file), *((tensors, settings) if settings else _infer_settings(tensors))


def _read_peft_settings(file: Path, saved_by_diffusers: bool) -> dict[str, Any]:
    """Read the peft settings from the `adapter_config.json` next to a LoRA file.

    If diffusers saved the LoRA, the settings file may be in the parent folder or may not exist.
    """
    settings_file = file.with_name(_PEFT_SETTINGS)
    if saved_by_diffusers and not settings_file.is_file():
        settings_file = file.parent.absolute().with_name(_PEFT_SETTINGS)
        if not settings_file.is_file():
            return {}
    if not settings_file.is_file():
        raise UserError(
            f"{settings_file} is missing. This file is required because it stores the LoRA's rank "
            "and alpha."
        )
    settings = read_json(settings_file)
    if not isinstance(settings, dict):
        raise UserError(f"{settings_file} must contain a JSON object of peft settings.")
    return {f"unet.{key}": value for key, value in settings.items()}


def _convert_kohya_keys(tensors: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Convert kohya keys to diffusers keys, leaving unrecognized layer names unchanged."""
    with torch.device("meta"):
        layers = list_adaptable_layers(type(unet).from_config(unet.config))
    names = {_KOHYA_PREFIX + layer.replace(".", "_"): f"unet.{layer}" for layer in layers}
    renamed = {}
    for name, tensor in tensors.items():
        layer, _, end = name.partition(".")
        renamed[f"{names.get(layer, layer)}.{end.replace('lora_', 'lora.')}"] = tensor
    return renamed


def _infer_settings(
    tensors: Mapping[str, Tensor],
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Convert keys to peft names and infer the settings, with alpha defaulting to the rank."""
    found: dict[str, Tensor] = convert_unet_state_dict_to_peft(tensors)
    alphas = {name: found.pop(name) for name in [*found] if name.endswith(".alpha")}
    settings = dict[str, Any]()
    for component in dict.fromkeys(name.partition(".")[0] for name in found):
        prefix, end = f"{component}.", ".lora_A.weight"
        ranks = {
            name.removeprefix(prefix).removesuffix(end): len(tensor)
            for name, tensor in found.items()
            if name.startswith(prefix) and name.endswith(end) and tensor.ndim
        }
        scales = {
            layer: float(alphas.pop(f"{prefix}{layer}.alpha", rank))
            for layer, rank in ranks.items()
        }
        settings |= {
            f"{prefix}{key}": value for key, value in _build_settings(ranks, scales).items()
        }
    return found | alphas, settings


def _build_settings(ranks: Mapping[str, int], alphas: Mapping[str, float]) -> dict[str, Any]:
    """Build peft settings from per-layer ranks and alphas.

    The rank and alpha patterns list only the layers whose value differs from the most common one.
    Short lists load faster, because peft matches every pattern against every layer.
    """
    settings = dict[str, Any]()
    for key, pattern, values in (
        ("r", "rank_pattern", ranks),
        ("lora_alpha", "alpha_pattern", alphas),
    ):
        if values:
            default = settings[key] = Counter(values.values()).most_common(1)[0][0]
            settings[pattern] = {layer: v for layer, v in values.items() if v != default}
    return settings


def _read_t2v_turbo_lora(file: Path, unet: DemoUNet) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Read a T2V-Turbo LoRA, and return its tensors by name along with its peft settings."""
    try:
        tensors = torch.load(file, map_location="cpu", weights_only=True)
    except Exception:  # pickle and zipfile raise many error types
        tensors = None
    if not isinstance(tensors, list) or not all(isinstance(item, Tensor) for item in tensors):
        raise UserError(f"{file} is not a PyTorch file containing a list of LoRA tensors.")
    try:
        return _infer_settings(_assign_layer_names([tensor.detach() for tensor in tensors], unet))
    except StateDictError as error:
        raise UserError(f"{file}: {error}") from None


def _assign_layer_names(tensors: Sequence[Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Assign UNet layer names to a T2V-Turbo tensor list, or raise StateDictError.

    T2V-Turbo also adapts a guidance scale embedding layer that DemoUNet does not have. The tensors
    for that layer are skipped with a warning.
    """
    layers = _get_diffusers_layer_shapes(unet)
    if len(tensors) != 2 * len(layers):
        layers.pop(_GUIDANCE_EMBEDDING)
    if len(tensors) != 2 * len(layers):
        raise StateDictError(
            f"Expected {2 * len(layers)} LoRA tensors for this UNet ({2 * len(layers) + 2} with a "
            f"guidance scale embedding), but got {len(tensors)}."
        )
    named = dict[str, Tensor]()
    pairs = zip(tensors[::2], tensors[1::2], strict=True)
    for (name, shape), (up, down) in zip(layers.items(), pairs, strict=True):
        if (up.shape[:1], down.shape[1:]) != (shape[:1], shape[1:]) or len(down) != up.shape[1]:
            raise StateDictError(
                f"The LoRA matrices of {name} have shapes {tuple(up.shape)} and "
                f"{tuple(down.shape)}, which do not match the layer's weight shape {tuple(shape)}."
            )
        if name == _GUIDANCE_EMBEDDING:
            _log.warning(
                "Skipping the LoRA's guidance scale embedding (%s) because this UNet has no such "
                "layer. Use a guidance scale of 1.",
                name,
            )
            continue
        named |= {f"unet.{name}.lora_A.weight": down, f"unet.{name}.lora_B.weight": up}
    return named


def _get_diffusers_layer_shapes(unet: DemoUNet) -> dict[str, torch.Size]:
    """Return the layer names and weight shapes of the equivalent diffusers UNet, in order."""
    from diffusers import UNet3DConditionModel  # slow to import and rarely needed

    sizes = unet.config
    down = [
        "CrossAttnDownBlock3D" if has_attention else "DownBlock3D"
        for has_attention in sizes.attention
    ]
    up = [
        "CrossAttnUpBlock3D" if has_attention else "UpBlock3D"
        for has_attention in reversed(sizes.attention)
    ]
    keys = ["in_channels", "out_channels", "layers_per_block", "cross_attention_dim"]
    keys += ["attention_head_dim", "norm_num_groups", "block_out_channels"]
    with torch.device("meta"):
        network = UNet3DConditionModel(
            down_block_types=tuple(down),
            up_block_types=tuple(up),
            time_cond_proj_dim=_GUIDANCE_CHANNELS,
            **{key: sizes[key] for key in keys},
        )
    return {
        name: network.get_parameter(f"{name}.weight").shape
        for name in list_adaptable_layers(network)
    }
