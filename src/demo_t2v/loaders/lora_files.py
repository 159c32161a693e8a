"""Find, recognize and read LoRA files, and compute their scale.

`transformer_lora` maps the keys of Wan and LTX LoRAs. For DEMO, every format is converted to
`<component>.<layer>.lora_A.weight` and `lora_B.weight` tensors plus peft settings. DemoUNet uses
the same layer names as diffusers' `UNet3DConditionModel`.

- This package and diffusers: `pytorch_lora_weights.safetensors`, with keys prefixed by the
  component (`unet.`). The settings are in the metadata, or alphas are stored next to the matrices.
- peft folders, such as MCM (arXiv 2406.06890, huggingface.co/yhzhai/mcm): keys
  `base_model.model.<layer>.lora_A.weight`, with the settings in `adapter_config.json`. MCM's
  `unet_lora` folder repeats the same tensors with a `unet.` prefix.
- kohya: `lora_unet_<layer>.lora_down.weight`, `lora_up.weight` and `alpha`, with each `.` in the
  layer name replaced by `_`.
- T2V-Turbo (arXiv 2405.18750, huggingface.co/jiachenli-ucsb/T2V-Turbo-MS): an unnamed list of the B
  and A matrices of every linear and convolution layer in the diffusers UNet, in module order.

The text encoder of a diffusers (`text_encoder.`) or kohya (`lora_te_`) LoRA is the content encoder.
"""

from __future__ import annotations

import json
import logging
import math
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final

import torch
from diffusers.utils.state_dict_utils import convert_unet_state_dict_to_peft
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from demo_t2v.core.checkpoint_layout import (
    MODEL_INDEX,
    STATE_FILE,
)
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.operating_system import SAFETENSORS_BACKEND
from demo_t2v.core.text_files import read_json
from demo_t2v.core.weight_files import (
    check_legacy_format,
    find_weight_file,
    read_safetensors_header,
)
from demo_t2v.loaders.file_sources import PEFT_CONFIG, find_file, is_hub_source, select_file
from demo_t2v.loaders.lora_keys import (
    SUPPORTED_LAYOUTS,
    is_motion_key,
    rename_text_encoder_key,
    rename_text_encoder_settings,
)
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.models.state_dicts import StateDictError, select_component
from demo_t2v.models.unet import DemoUNet

METADATA: Final = "lora_adapter_metadata"
"""The metadata key under which diffusers stores the peft settings."""
SCALE_SETTINGS: Final = ("r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora")
"""The peft settings that determine a LoRA's ranks and scales."""
_FALLBACK_FILE_NAMES: Final = ("adapter_model.safetensors", "unet_lora.pt")  # peft, T2V-Turbo
_PYTORCH_FILE_NAMES: Final = ("pytorch_lora_weights.bin", "adapter_model.bin")
_PYTORCH_SUFFIXES: Final = (".bin", ".ckpt", ".pt", ".pth")
_LORA_KEY: Final = re.compile(r"lora[._](A|B|down|up)\b")
_COMPILED: Final = re.compile(r"_orig_mod[._]")
"""Matches the name that `torch.compile` inserts into keys."""
PEFT_PREFIX: Final = "base_model.model."
KOHYA_PREFIX: Final = "lora_unet_"
_GUIDANCE_EMBEDDING: Final = "time_embedding.cond_proj"
_GUIDANCE_CHANNELS: Final = 256  # `time_cond_proj_dim` of T2V-Turbo
_log = logging.getLogger(__name__)


def find_lora_file(
    source: str | Path, weight_name: str = WEIGHT_NAME, subfolder: str | None = None, **options: Any
) -> Path:
    """Return the local path of the LoRA file in `source`, downloading it if necessary.

    In a folder or repository, the file names used by diffusers, peft and T2V-Turbo take precedence.
    Otherwise, it must contain exactly one LoRA. `source` may also be `org/name/FILE` or a Hub URL.
    `subfolder` is relative to the folder or Hub repository, and `options` are forwarded to
    `core.hub.download`.

    Raises:
        UserError: If the LoRA does not exist or is ambiguous.
        ConnectionError: If the Hub is unreachable.
    """
    names = weight_name, *_FALLBACK_FILE_NAMES, PEFT_CONFIG
    first, *others, settings = (str(PurePosixPath(subfolder or "", name)) for name in names)
    try:
        return find_weight_file(source, first, "LoRA", ModelError, others, [settings], **options)
    except (ModelError, ConnectionError):  # a file with another name may be cached
        path, is_default = Path(source), weight_name == WEIGHT_NAME
        folder = path / (subfolder or "")
        if not is_default or any((path / name).is_file() for name in (first, *others)):
            raise
        if files := _list_lora_files(folder):
            return folder / select_file(folder.as_posix(), files, (".safetensors",))
        for name in _PYTORCH_FILE_NAMES:
            if (folder / name).is_file():
                return find_lora_file(folder / name)
        if other := min(folder.glob("*_unet.pt"), default=None):
            raise ModelError(
                f"{folder} contains {other.name}, like a LoRA in MotionDirector's unsupported "
                f"layout. {SUPPORTED_LAYOUTS} If the file has one of them, pass its path."
            ) from None
        is_file_or_repository = path.suffix or len(path.parts) == 2
        if subfolder or options or not is_file_or_repository or not is_hub_source(str(source)):
            raise
    return find_file(str(source), "LoRA", (".safetensors",))


def is_lora(path: Path) -> bool:
    """Return True if `path` is a LoRA file, or a folder that holds a LoRA rather than a model."""
    if not path.is_dir():
        return path.name in _FALLBACK_FILE_NAMES or _may_be_lora_file(path)
    has_standard_name = any((path / n).is_file() for n in (WEIGHT_NAME, *_FALLBACK_FILE_NAMES))
    is_model = (path / MODEL_INDEX).is_file()
    return not is_model and (has_standard_name or bool(_list_lora_files(path)))


def _list_lora_files(folder: Path) -> list[str]:
    if (folder / STATE_FILE).is_file():  # the weights of a checkpoint have LoRA keys too
        return []
    return [file.name for file in folder.glob("[!.]*.safetensors") if _may_be_lora_file(file)]


def _may_be_lora_file(file: Path) -> bool:
    """Check the header. A corrupt safetensors file passes, so that reading it reports the cause."""
    if file.suffix != ".safetensors":
        return False
    try:
        return any(map(_LORA_KEY.search, read_safetensors_header(file)[0]))
    except (OSError, ValueError, TypeError):
        return True


def get_lora_scale(settings: Mapping[str, Any], layer: str, rank: int) -> float:
    """Return a layer's scale, alpha / rank (arXiv 2106.09685, section 4.1), given peft settings.

    Alpha defaults to the rank. Rank-stabilized LoRAs divide by its square root instead.
    """
    patterns = settings.get("alpha_pattern") or {}
    found = (patterns[name] for name in patterns if re.fullmatch(rf"(.*\.)?({name})", layer))
    alpha = float(next(found, settings.get("lora_alpha", rank)))
    return alpha / (math.sqrt(rank) if settings.get("use_rslora") else rank)


def count_lora_parameters(sources: Sequence[str | Path]) -> Counter[str]:
    """Return the number of parameters that DEMO LoRAs add to each component."""
    counts = Counter[str]()
    for source in sources:
        tensors, _ = _read_tensors(find_lora_file(source))
        for key, tensor in tensors.items():
            counts[get_lora_component(key)] += tensor.numel()
    return counts


def adapts_motion_branch(source: str | Path) -> bool:
    """Return True if a DEMO LoRA has layers for the motion transformers or the motion encoder."""
    tensors, _ = _read_tensors(find_lora_file(source))
    return any(map(is_motion_key, tensors))


def get_lora_component(key: str) -> str:
    """Return the name of the component that a key belongs to, in any of the DEMO formats."""
    if key.isdigit() or key.startswith((KOHYA_PREFIX, PEFT_PREFIX)):
        return "unet"
    return rename_text_encoder_key(key).partition(".")[0]


def _read_tensors(file: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata of a safetensors or PyTorch file."""
    try:
        with safe_open(file, framework="pt", backend=SAFETENSORS_BACKEND) as stored:
            tensors = {key: stored.get_tensor(key) for key in stored.keys()}  # noqa: SIM118
            return tensors, stored.metadata() or {}
    except (SafetensorError, OSError, ValueError):
        if file.suffix in _PYTORCH_SUFFIXES or zipfile.is_zipfile(file):
            return _read_pytorch_tensors(file), {}
        raise ModelError(
            f"{file} is truncated or is not a LoRA safetensors file. Download it again."
        ) from None


def _read_pytorch_tensors(file: Path) -> dict[str, Tensor]:
    """Read a state dict or a list of tensors, whose keys are then the indices. No code is run."""
    try:
        # Given a path, torch would trust the file extension. It warns about foreign pickle files.
        with file.open("rb") as stream, warnings.catch_warnings(action="ignore"):
            stored = torch.load(stream, map_location="cpu", weights_only=True)
    except Exception as error:  # pickle and zipfile raise many error types
        check_legacy_format(file, error, ModelError)
        stored = None
    if isinstance(stored, list):
        stored = dict(enumerate(stored))
    if not isinstance(stored, dict) or not all(map(torch.is_tensor, stored.values())):
        raise ModelError(
            f"{file} is not a PyTorch file containing a list or state dict of LoRA tensors. Use a "
            "LoRA in the safetensors format."
        )
    return {str(key): tensor.detach() for key, tensor in stored.items()}


def read_lora_file(file: Path) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors of a LoRA file, with fp8 converted to float32, and its settings.

    The peft settings come from the header or from `adapter_config.json`. Their keys are prefixed
    with the component only if diffusers wrote them.

    Raises:
        ModelError: If the file or its settings are invalid.
    """
    stored, metadata = _read_tensors(file)
    tensors = {_COMPILED.sub("", key): tensor for key, tensor in stored.items()}
    for key in [key for key in tensors if _LORA_KEY.search(key) and key.endswith(".weight")]:
        if not tensors[key].is_floating_point():
            raise ModelError(f"{file} has integer weights ({key}). Use an fp8 or unquantized LoRA.")
        if tensors[key].element_size() == 1:
            scale = tensors.pop(f"{key}_scale", None)
            scale = tensors.pop(f"{key.removesuffix('weight')}scale_weight", scale)
            tensors[key] = tensors[key].float() * (1 if scale is None else scale.float())
    settings = _read_header_settings(file, metadata) or _read_peft_settings(file, tensors)
    _check_alphas(file, settings)
    return tensors, settings


def _read_header_settings(file: Path, metadata: Mapping[str, str]) -> dict[str, Any]:
    """Read the settings as diffusers or finetrainers stores them, or a bare `lora_alpha`."""
    for key in (METADATA, "lora_config", "lora_alpha"):
        try:
            value = json.loads(metadata.get(key, "{}"))
        except ValueError:
            value = metadata[key]
        if key == "lora_alpha" and key in metadata:
            return {key: value}
        if not isinstance(value, dict):
            raise ModelError(
                f"{file}: The `{key}` metadata must be a JSON object of peft settings."
            )
        if value:
            return value
    return {}


def _read_peft_settings(file: Path, tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Read the `adapter_config.json` of a LoRA that peft saved, or return `{}` if it has none.

    If diffusers saved the LoRA again, the file may be in the parent folder.
    """
    if file.name != _FALLBACK_FILE_NAMES[0] and not any(PEFT_PREFIX in key for key in tensors):
        return {}
    settings_file = file.with_name(PEFT_CONFIG)
    if any(key.startswith("unet.") for key in tensors) and not settings_file.is_file():
        settings_file = file.parent.absolute().with_name(PEFT_CONFIG)
    if not settings_file.is_file():
        return {}
    settings = read_json(settings_file)
    if not isinstance(settings, dict):
        raise ModelError(f"{settings_file} must contain a JSON object of peft settings.")
    return settings


def _check_alphas(file: Path, settings: Mapping[str, Any]) -> None:
    for key, value in settings.items():
        if key.endswith("alpha_pattern") and isinstance(value, dict):
            alphas = [*value.values()]
        elif key.endswith("lora_alpha") or (key.endswith("alpha_pattern") and value):
            alphas = [value]
        else:
            continue
        if not all(isinstance(alpha, int | float) and math.isfinite(alpha) for alpha in alphas):
            raise ModelError(
                f"{file}: `{key}` must be numeric, but got {value!r:.60}. Without it, the LoRA's "
                "strength is unknown."
            )


def is_missing_peft_settings(tensors: Mapping[str, Tensor], settings: Mapping[str, Any]) -> bool:
    """Return True if peft saved these tensors, and their alpha is unknown."""
    has_alphas = settings or any(key.endswith(".alpha") for key in tensors)
    return not has_alphas and any(key.startswith(PEFT_PREFIX) for key in tensors)


def list_adaptable_layers(network: nn.Module) -> list[str]:
    """Return the names of all layers that LoRA can adapt (linear and convolution layers)."""
    kinds = nn.Linear | nn.Conv2d | nn.Conv3d
    return [name for name, layer in network.named_modules() if isinstance(layer, kinds)]


def read_lora(
    source: str | Path | Mapping[str, Tensor],
    weight_name: str,
    unet: DemoUNet | None = None,
    rename_text_encoder: bool = True,
    **options: Any,
) -> tuple[str, dict[str, Tensor], dict[str, Any]]:
    """Read a LoRA and return its display name, its tensors and its peft settings.

    The kohya and T2V-Turbo formats need `unet` to recover the layer names. `options` are forwarded
    to `find_lora_file`.
    """
    if isinstance(source, Mapping):
        return "state dict", *_convert_to_peft("state dict", source, {}, unet, rename_text_encoder)
    file = find_lora_file(source, weight_name, **options)
    tensors, settings = read_lora_file(file)
    if is_missing_peft_settings(tensors, settings):
        raise UserError(
            f"{file.with_name(PEFT_CONFIG)} is missing. This file is required because it stores "
            "the LoRA's rank and alpha."
        )
    return str(file), *_convert_to_peft(str(file), tensors, settings, unet, rename_text_encoder)


def _convert_to_peft(
    label: str,
    tensors: Mapping[str, Tensor],
    settings: dict[str, Any],
    unet: DemoUNet | None,
    rename_text_encoder: bool,
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Convert the tensors and settings of any format to peft names with a component prefix."""
    if unet is not None and "0" in tensors:  # T2V-Turbo
        try:
            tensors = _assign_layer_names(list(tensors.values()), unet)
        except StateDictError as error:
            raise UserError(
                f"{label}: This list of tensors has an unsupported layout, such as "
                f"MotionDirector's, or is a T2V-Turbo LoRA for another model. {error} "
                f"{SUPPORTED_LAYOUTS}"
            ) from None
    if rename_text_encoder:
        tensors = {rename_text_encoder_key(name): w for name, w in tensors.items()}
        settings = rename_text_encoder_settings(settings)
    if any(PEFT_PREFIX in name for name in tensors):
        tensors = {_replace_peft_prefix(name): w for name, w in tensors.items()}
        if "r" in settings:
            components = dict.fromkeys(name.partition(".")[0] for name in tensors)
            settings = {f"{name}.{key}": v for name in components for key, v in settings.items()}
    if unet is not None and any(name.startswith(KOHYA_PREFIX) for name in tensors):
        tensors = _convert_kohya_keys(tensors, unet)
    described = {key.partition(".")[0] for key in settings if "." in key}
    if not described:
        return _infer_settings(tensors, settings)
    converted, inferred = _infer_settings(tensors)
    others = {key: value for key, value in inferred.items() if key.split(".")[0] not in described}
    return converted, others | settings


def _replace_peft_prefix(key: str) -> str:
    """Remove peft's prefix. A key that does not name a component belongs to the UNet."""
    if key.startswith(("unet.", "content_encoder.", "text_encoder.")):
        return key.replace(PEFT_PREFIX, "")
    return f"unet.{key.rpartition(PEFT_PREFIX)[2]}"


def _convert_kohya_keys(tensors: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Convert kohya keys to diffusers keys, leaving unrecognized layer names unchanged."""
    with torch.device("meta"):
        layers = list_adaptable_layers(type(unet).from_config(unet.config))
    names = {KOHYA_PREFIX + layer.replace(".", "_"): f"unet.{layer}" for layer in layers}
    renamed = {}
    for name, tensor in tensors.items():
        layer, _, end = name.partition(".")
        if layer in names:
            name = f"{names[layer]}.{end.replace('lora_', 'lora.')}"
        renamed[name] = tensor
    return renamed


def _infer_settings(
    tensors: Mapping[str, Tensor], defaults: Mapping[str, Any] | None = None
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Convert keys to peft names and infer the settings. Alpha tensors override `defaults`."""
    # `convert_state_dict_to_diffusers` gives the layers of text encoders this name.
    tensors = {name.replace(".lora_linear_layer.", ".lora."): w for name, w in tensors.items()}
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
            layer: float(
                alphas.pop(
                    f"{prefix}{layer}.alpha",
                    rank * get_lora_scale(defaults or {}, layer, rank or 1),
                )
            )
            for layer, rank in ranks.items()
        }
        settings |= {
            f"{prefix}{key}": value for key, value in build_peft_settings(ranks, scales).items()
        }
    return found | alphas, settings


def build_peft_settings(ranks: Mapping[str, int], alphas: Mapping[str, float]) -> dict[str, Any]:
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


def build_alpha_tensors(
    tensors: Mapping[str, Tensor], settings: Mapping[str, Any]
) -> dict[str, Tensor]:
    """Return a `<component>.<layer>.alpha` tensor for each layer whose scale is not 1."""
    alphas = {}
    for key, down in tensors.items():
        if key.endswith(".lora_A.weight"):
            name = key.removesuffix(".lora_A.weight")
            component, _, layer = name.partition(".")
            scale = get_lora_scale(select_component(component, settings), layer, len(down))
            if scale != 1:
                alphas[f"{name}.alpha"] = torch.tensor(scale * len(down))
    return alphas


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
