"""Find and read the LoRA files of all model families.

`read_lora` groups a file's tensors by layer, gives them peft's names and determines each layer's
alpha. `demo_keys` and `transformer` then match the layers to a model.
"""

from __future__ import annotations

import json
import math
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from demo_t2v.core.errors import ModelError
from demo_t2v.core.operating_system import SAFETENSORS_BACKEND
from demo_t2v.core.run_folder import (
    LORA_WEIGHTS,
    MODEL_INDEX,
    is_checkpoint,
)
from demo_t2v.core.text_files import read_json
from demo_t2v.core.weight_files import (
    check_legacy_format,
    read_safetensors_header,
)
from demo_t2v.loaders.lora_names import (
    LORA_FILE_NAMES,
    PEFT_CONFIG,
    PEFT_WEIGHTS,
    list_peft_config_paths,
)
from demo_t2v.loaders.readers import FP8_METADATA_KEYS
from demo_t2v.loaders.sources import find_file
from demo_t2v.models.state_dicts import select_component

METADATA: Final = "lora_adapter_metadata"
"""The metadata key under which diffusers stores the peft settings."""
_PYTORCH_SUFFIXES: Final = (".bin", ".ckpt", ".pt", ".pth")
_LORA_KEY: Final = re.compile(r"lora[._](A|B|down|up)\b")
_COMPILED: Final = re.compile(r"_orig_mod[._]")
"""Matches the name that `torch.compile` inserts into keys."""
PEFT_PREFIX: Final = "base_model.model."
DOWN: Final = "lora_A.weight"
UP: Final = "lora_B.weight"
SUPPORTED_LAYOUTS: Final = (
    "DEMO and ModelScopeT2V support the diffusers, peft (MCM), kohya (with diffusers layer names) "
    "and T2V-Turbo layouts."
)
_MATRIX_KEY: Final = re.compile(
    r"(?P<layer>.+?)[._]lora(_linear_layer)?[._](?P<matrix>A|B|down|up)(\.default)?"
    r"\.(?P<kind>weight|bias)"
)
_OTHER_KEY: Final = re.compile(
    r"(?P<layer>.+)\.(?P<part>alpha|diff|diff_b|diff_m|dora_scale|lora_magnitude_vector.*)"
)

Parts = dict[str, Tensor]
"""The tensors of one layer, by names such as `lora_A.weight` or `diff_b`."""


@dataclass(frozen=True)
class Lora:
    """The contents of a LoRA file or state dict."""

    label: str
    """The file's path, or "state dict"."""
    layers: Mapping[str, Parts]
    """The tensors by stored layer name. An unrecognized key is a layer with the one part ""."""
    alphas: Mapping[str, float]
    """The alpha of each layer with matrices, whose update is (alpha / rank) B A."""
    lacks_config: bool = False
    """True if peft saved the file, and the config that holds its alpha is missing."""

    def check_config(self, remedy: str = "") -> None:
        """Raise ModelError if the LoRA's strength is unknown."""
        if self.lacks_config:
            raise ModelError(
                f"{Path(self.label).with_name(PEFT_CONFIG)} is missing. This file is required "
                "because it stores the LoRA's rank and alpha.",
                remedy=remedy,
            )


def find_lora_file(
    source: str | Path,
    weight_name: str = LORA_WEIGHTS,
    subfolder: str | None = None,
    **options: Any,
) -> Path:
    """Return the local path of the LoRA file in `source`, downloading it if necessary.

    In a folder or repository, the file names of diffusers, peft and T2V-Turbo take precedence.
    Otherwise, it must contain exactly one LoRA. The other arguments are those of `find_file`.
    """
    path, names, suffixes = Path(source), [weight_name], tuple[str, ...]()
    if path.is_file() and is_checkpoint(path):  # its own weights are not in a LoRA format
        source = path = path.parent
    if weight_name == LORA_WEIGHTS:
        names = list(LORA_FILE_NAMES)
        suffixes = () if is_checkpoint(path) else (".safetensors",)
    try:
        return find_file(
            source,
            "LoRA",
            names,
            suffixes,
            subfolder=subfolder,
            accept=_may_be_lora_file,
            **options,
        )
    except ModelError:
        if other := min(path.glob("*_unet.pt"), default=None):
            raise ModelError(
                f"{path} contains {other.name}, like a LoRA in MotionDirector's unsupported "
                f"layout. {SUPPORTED_LAYOUTS} If the file has one of them, pass its path."
            ) from None
        raise


def is_lora(path: Path) -> bool:
    """Return True if `path` is a LoRA file, or a folder that holds a LoRA rather than a model."""
    if not path.is_dir():
        if path.suffix == ".safetensors":
            return _may_be_lora_file(path)
        return path.name in LORA_FILE_NAMES
    has_standard_name = any((path / name).is_file() for name in LORA_FILE_NAMES)
    is_model = (path / MODEL_INDEX).is_file()
    files = () if is_checkpoint(path) else path.glob("[!.]*.safetensors")
    return not is_model and (has_standard_name or any(map(_may_be_lora_file, files)))


def _may_be_lora_file(file: Path) -> bool:
    """Check the header. A corrupt safetensors file passes, so that reading it reports the cause."""
    if file.suffix != ".safetensors":
        return False
    try:
        return any(map(_LORA_KEY.search, read_safetensors_header(file)[0]))
    except (OSError, ValueError, TypeError):
        return True


def read_lora(source: str | Path | Mapping[str, Tensor], **options: Any) -> Lora:
    """Read a LoRA in any supported format. `options` are forwarded to `find_lora_file`.

    Raises:
        UserError: If the file is missing, or if the file or its settings are invalid.
    """
    label, stored, settings = "state dict", source, dict[str, Any]()
    lacks_config = False
    if not isinstance(stored, Mapping):
        file = find_lora_file(stored, **options)
        label, (stored, metadata) = str(file), _read_tensors(file)
        config = _select_peft_config(file, stored.keys(), metadata)
        settings = _read_peft_settings(config) if config else _read_header_settings(file, metadata)
        _check_alphas(file, settings)
        has_alphas = settings or any(key.endswith(".alpha") for key in stored)
        lacks_config = not has_alphas and any(key.startswith(PEFT_PREFIX) for key in stored)
    layers: dict[str, Parts] = {}
    for key, tensor in _dequantize(label, stored).items():
        layer, part = _split_key(key)
        layers.setdefault(layer, {})[part] = tensor
    alphas = {}
    for layer, parts in layers.items():
        alpha = parts.pop("alpha", None)
        if DOWN in parts and parts[DOWN].ndim:
            rank = len(parts[DOWN])
            alphas[layer] = _get_alpha(settings, layer, rank) if alpha is None else float(alpha)
    return Lora(label, {name: p for name, p in layers.items() if p}, alphas, lacks_config)


def _split_key(key: str) -> tuple[str, str]:
    """Split a key into the layer's name and peft's name of the tensor."""
    if match := _MATRIX_KEY.fullmatch(key):
        matrix = "A" if match["matrix"] in ("A", "down") else "B"
        return match["layer"], f"lora_{matrix}.{match['kind']}"
    match = _OTHER_KEY.fullmatch(key)
    return (match["layer"], match["part"]) if match else (key, "")


def _dequantize(label: str, stored: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert fp8 tensors to float32, applying their scales."""
    keys = (key for key in stored if not key.endswith(FP8_METADATA_KEYS))
    tensors = {_COMPILED.sub("", key): stored[key] for key in keys}
    for key in [key for key in tensors if _LORA_KEY.search(key) and key.endswith(".weight")]:
        if not tensors[key].is_floating_point():
            raise ModelError(
                f"{label} has integer weights ({key}). Use an fp8 or unquantized LoRA."
            )
        if tensors[key].element_size() == 1:
            scale = tensors.pop(f"{key}_scale", None)
            scale = tensors.pop(f"{key.removesuffix('weight')}scale_weight", scale)
            tensors[key] = tensors[key].float() * (1 if scale is None else scale.float())
    return tensors


def _get_alpha(settings: Mapping[str, Any], layer: str, rank: int) -> float:
    """Look up a layer's alpha in peft settings, whose keys may start with a component's name.

    Alpha defaults to the rank. A rank-stabilized LoRA is scaled by alpha / sqrt(rank).
    """
    component, _, path = layer.partition(".")
    own = select_component(component, settings)
    path = re.sub(rf"^({re.escape(PEFT_PREFIX)})?(text_model\.)?", "", path if own else layer)
    own = {**settings, **(own or select_component("transformer", settings))}
    alpha = own.get("lora_alpha", rank)
    for pattern, value in (own.get("alpha_pattern") or {}).items():
        name = re.sub(r"text_model\\?\.", "", pattern)
        if re.fullmatch(rf"(.*\.)?({name})", path):
            alpha = value
            break
    return float(alpha) * (math.sqrt(rank) if own.get("use_rslora") else 1)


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


def find_peft_config(file: Path) -> Path | None:
    """Return the `adapter_config.json` that `read_lora` reads for a LoRA file, if there is one.

    Raises ModelError if there is a config nearby and the LoRA file is invalid.
    """
    if not any(config.is_file() for config in list_peft_config_paths(file.absolute())):
        return None
    try:
        with safe_open(file, framework="pt", backend=SAFETENSORS_BACKEND) as stored:
            keys, metadata = stored.keys(), stored.metadata() or {}
    except (SafetensorError, OSError, ValueError):  # a PyTorch file has no header
        tensors, metadata = _read_tensors(file)
        keys = list(tensors)
    return _select_peft_config(file, keys, metadata)


def _select_peft_config(
    file: Path, keys: Collection[str], metadata: Mapping[str, str]
) -> Path | None:
    """Return the config of a LoRA that peft saved, unless the file's header has the settings.

    If diffusers saved the LoRA again, its keys start with `unet.`, and the config may be in the
    folder above.
    """
    is_from_peft = file.name == PEFT_WEIGHTS or any(PEFT_PREFIX in key for key in keys)
    if not is_from_peft or _read_header_settings(file, metadata):
        return None
    configs = list_peft_config_paths(file.absolute())
    if not any(key.startswith("unet.") for key in keys):
        configs = configs[:1]
    return next(filter(Path.is_file, configs), None)


def _read_peft_settings(settings_file: Path) -> dict[str, Any]:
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
