"""Files of LoRA adapters, as several programs write them.

All of them become tensors `<component>.<layer>.lora_A.weight`, and `lora_B`, with peft's settings.
Layers of diffusers' `UNet3DConditionModel` have the names of DemoUNet's.

- This project, and diffusers: `pytorch_lora_weights.safetensors`, whose keys have the component as
  prefix (`unet.`). Settings are in the metadata, or alphas beside the matrices.
- peft's own folder, as of MCM (arXiv 2406.06890, huggingface.co/yhzhai/mcm): tensors
  `base_model.model.<layer>.lora_A.weight`, and settings in `adapter_config.json`. MCM's folder
  `unet_lora` has the same tensors once more, with `unet.` before their names.
- kohya's tools: `lora_unet_<layer>.lora_down.weight`, `lora_up` and `alpha`, with `_` for each `.`
  in the layer's name.
- T2V-Turbo (arXiv 2405.18750, huggingface.co/jiachenli-ucsb/T2V-Turbo-MS): a list of tensors
  without names. They are the matrices B and A of each linear layer and convolution of diffusers'
  network, in the order of its modules.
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
from demo_t2v.core.text_files import read_json
from demo_t2v.core.weight_files import find_weight_file
from demo_t2v.loaders.model_folder import WEIGHT_NAME as WEIGHT_NAME
from demo_t2v.models.state_dicts import StateDictError
from demo_t2v.models.unet import DemoUNet

METADATA: Final = "lora_adapter_metadata"
"""The key of the metadata where diffusers keeps peft's settings."""
_OTHER_NAMES: Final = ("adapter_model.safetensors", "unet_lora.pt")  # of peft and T2V-Turbo
_PEFT_SETTINGS: Final = "adapter_config.json"
_PEFT_PREFIX: Final = "base_model.model."
_KOHYA_PREFIX: Final = "lora_unet_"
_GUIDANCE_EMBEDDING: Final = "time_embedding.cond_proj"
_GUIDANCE_CHANNELS: Final = 256  # `time_cond_proj_dim` of T2V-Turbo
_log = logging.getLogger(__name__)


def adapter_file(
    source: str | Path, weight_name: str = WEIGHT_NAME, subfolder: str | None = None, **options: Any
) -> Path:
    """The local file of an adapter in `source`, also of MCM or T2V-Turbo.

    `subfolder` is one of the folder or repository, and `options` are those of `core.hub.download`.
    Raises UserError for an adapter that does not exist, ConnectionError if the hub does not answer.
    """
    names = weight_name, *_OTHER_NAMES, _PEFT_SETTINGS
    first, *others, settings = (str(PurePosixPath(subfolder or "", name)) for name in names)
    return find_weight_file(source, first, "adapter", UserError, others, [settings], **options)


def layers_of(network: nn.Module) -> list[str]:
    """The names of a network's linear layers and convolutions, which LoRA can adapt."""
    kinds = nn.Linear | nn.Conv2d | nn.Conv3d
    return [name for name, layer in network.named_modules() if isinstance(layer, kinds)]


def read_adapter(
    source: str | Path | Mapping[str, Tensor],
    weight_name: str,
    unet: DemoUNet | None = None,
    **options: Any,
) -> tuple[str, dict[str, Tensor], dict[str, Any]]:
    """The source's name in messages, its tensors, and peft's settings, {} if there are none.

    Files of kohya's tools and lists of tensors need the denoiser to name their tensors. `options`
    are those of `adapter_file`.
    """
    if isinstance(source, Mapping):
        return "the tensors given", *_with_own_settings(dict(source))
    file = adapter_file(source, weight_name, **options)
    if file.suffix == ".pt" and unet is not None:
        return str(file), *_read_list(file, unet)
    try:
        with safe_open(file, framework="pt") as stored:
            tensors = {name: stored.get_tensor(name) for name in stored.keys()}  # noqa: SIM118
            settings = json.loads((stored.metadata() or {}).get(METADATA, "{}"))
    except (SafetensorError, OSError, ValueError):
        raise UserError(f"{file}: is no complete safetensors file of an adapter") from None
    if not isinstance(settings, dict):
        raise UserError(f"{file}: its {METADATA} is no JSON object of peft's settings")
    if any(_PEFT_PREFIX in name for name in tensors):
        settings = settings or _peft_settings(file, any(n.startswith("unet.") for n in tensors))
        tensors = {f"unet.{name.rpartition(_PEFT_PREFIX)[2]}": w for name, w in tensors.items()}
    if unet is not None and any(name.startswith(_KOHYA_PREFIX) for name in tensors):
        tensors = _from_kohya(tensors, unet)
    return str(file), *((tensors, settings) if settings else _with_own_settings(tensors))


def _peft_settings(file: Path, by_diffusers: bool) -> dict[str, Any]:
    """The settings that belong to a file of peft's tensors.

    One that diffusers has written may be in a folder below them, or be alone. Raises UserError.
    """
    settings_file = file.with_name(_PEFT_SETTINGS)
    if by_diffusers and not settings_file.is_file():
        settings_file = file.parent.absolute().with_name(_PEFT_SETTINGS)
        if not settings_file.is_file():
            return {}
    if not settings_file.is_file():
        raise UserError(f"{settings_file}: is missing; it has the adapter's settings")
    settings = read_json(settings_file)
    if not isinstance(settings, dict):
        raise UserError(f"{settings_file}: is no JSON object of peft's settings")
    return {f"unet.{key}": value for key, value in settings.items()}


def _from_kohya(tensors: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """The tensors of kohya's tools as diffusers names them; unknown ones keep their names."""
    with torch.device("meta"):
        layers = layers_of(type(unet).from_config(unet.config))
    names = {_KOHYA_PREFIX + layer.replace(".", "_"): f"unet.{layer}" for layer in layers}
    renamed = {}
    for name, tensor in tensors.items():
        layer, _, end = name.partition(".")
        renamed[f"{names.get(layer, layer)}.{end.replace('lora_', 'lora.')}"] = tensor
    return renamed


def _with_own_settings(
    tensors: Mapping[str, Tensor],
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Tensors without settings by peft's names, and the settings that their shapes and alphas say.

    As in diffusers, the alpha of a layer without one is its rank.
    """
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
        settings |= {f"{prefix}{key}": value for key, value in _settings(ranks, scales).items()}
    return found | alphas, settings


def _settings(ranks: Mapping[str, int], alphas: Mapping[str, float]) -> dict[str, Any]:
    """peft's settings for the rank and the alpha of each layer.

    Only layers with other values than most are listed: peft compares each name with each layer.
    """
    settings = dict[str, Any]()
    for key, pattern, values in (
        ("r", "rank_pattern", ranks),
        ("lora_alpha", "alpha_pattern", alphas),
    ):
        if values:
            usual = settings[key] = Counter(values.values()).most_common(1)[0][0]
            settings[pattern] = {layer: v for layer, v in values.items() if v != usual}
    return settings


def _read_list(file: Path, unet: DemoUNet) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The named tensors and settings of a list of tensors in a torch file. Raises UserError."""
    try:
        tensors = torch.load(file, map_location="cpu", weights_only=True)
    except Exception:  # any error of pickle or of the archive
        tensors = None
    if not isinstance(tensors, list) or not all(isinstance(item, Tensor) for item in tensors):
        raise UserError(f"{file}: is no torch file with a list of tensors of an adapter")
    try:
        return _with_own_settings(_name_tensors([tensor.detach() for tensor in tensors], unet))
    except StateDictError as error:
        raise UserError(f"{file}: {error}") from None


def _name_tensors(tensors: Sequence[Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """The tensors of a list by their names in the component `unet`.

    The embedding of a guidance scale, which the student has in addition, has no counterpart: it is
    left out with a warning. Raises StateDictError for a list of another network.
    """
    layers = _diffusers_layers(unet)
    if len(tensors) != 2 * len(layers):
        layers.pop(_GUIDANCE_EMBEDDING)
    if len(tensors) != 2 * len(layers):
        raise StateDictError(
            f"is a list of {len(tensors)} tensors; an adapter of this denoiser has "
            f"{2 * len(layers)}, or {2 * len(layers) + 2} with an embedding of the guidance scale"
        )
    named = dict[str, Tensor]()
    pairs = zip(tensors[::2], tensors[1::2], strict=True)
    for (name, shape), (up, down) in zip(layers.items(), pairs, strict=True):
        if (up.shape[:1], down.shape[1:]) != (shape[:1], shape[1:]) or len(down) != up.shape[1]:
            raise StateDictError(
                f"{name}: matrices of shapes {tuple(up.shape)} and {tuple(down.shape)} do not fit "
                f"its weight of shape {tuple(shape)}"
            )
        if name == _GUIDANCE_EMBEDDING:
            _log.warning(
                "the adapter's embedding of the guidance scale (%s) has no counterpart in this "
                "denoiser and is left out; use guidance_scale 1",
                name,
            )
            continue
        named |= {f"unet.{name}.lora_A.weight": down, f"unet.{name}.lora_B.weight": up}
    return named


def _diffusers_layers(unet: DemoUNet) -> dict[str, torch.Size]:
    """The layers of diffusers' network of the same sizes, in order, with their weights' shapes."""
    from diffusers import UNet3DConditionModel  # loads slowly, and few adapters need it

    sizes = unet.config
    down = ["CrossAttnDownBlock3D" if has else "DownBlock3D" for has in sizes.attention]
    up = ["CrossAttnUpBlock3D" if has else "UpBlock3D" for has in reversed(sizes.attention)]
    keys = ["in_channels", "out_channels", "layers_per_block", "cross_attention_dim"]
    keys += ["attention_head_dim", "norm_num_groups", "block_out_channels"]
    with torch.device("meta"):
        network = UNet3DConditionModel(
            down_block_types=tuple(down),
            up_block_types=tuple(up),
            time_cond_proj_dim=_GUIDANCE_CHANNELS,
            **{key: sizes[key] for key in keys},
        )
    return {name: network.get_parameter(f"{name}.weight").shape for name in layers_of(network)}
