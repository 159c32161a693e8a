"""Load a third-party transformer from one GGUF or safetensors file.

The file may use either the diffusers key names or the original ones, as ComfyUI files do. The
architecture is always read from the model's `config.json`, because diffusers would otherwise guess
it from the tensor shapes and mistake Wan 2.2 for Wan 2.1.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import GGUFQuantizationConfig
from diffusers.models.model_loading_utils import load_gguf_checkpoint
from torch import Tensor, nn

from demo_t2v.core.errors import ModelError
from demo_t2v.core.library_patches import load_exclusively
from demo_t2v.loaders.components import DTYPE
from demo_t2v.loaders.original_keys import convert_connector_key, convert_keys
from demo_t2v.loaders.readers import FP8_METADATA_KEYS, read_tensors
from demo_t2v.loaders.weight_checks import list_unused_layers
from demo_t2v.models.float8 import FLOAT8_DTYPES, Float8Linear

CONNECTORS: Final = "connectors"
"""The LTX-2 component that projects the text embeddings. Checkpoints include its weights."""
_PREFIX: Final = re.compile(r"(model\.)?diffusion_model\.")
"""Matches the key prefix of the transformer's tensors in checkpoints that may also contain a VAE
and other components.
"""
_SCALE: Final = "_scale"
"""The suffix that turns the key of a quantized weight into the key of its scale factor."""


@dataclass(frozen=True)
class TransformerFile:
    """A validated transformer file."""

    path: Path
    sizes: Mapping[str, int]
    """The number of elements of each tensor, by diffusers key."""
    quantized_bytes: Mapping[str, int]
    """The size in bytes of each weight that stays quantized in memory."""
    has_connectors: bool = False
    vae_width: int | None = None
    """The number of channels in the last encoder block of an included LTX VAE."""

    @property
    def is_gguf(self) -> bool:
        """True for a GGUF file, and False for a safetensors file."""
        return self.path.suffix == ".gguf"


def inspect_single_file(
    file: Path, transformer: nn.Module, model_name: str, connectors: nn.Module | None = None
) -> TransformerFile:
    """Check that a file's header matches `transformer`, which may be on the meta device.

    Each part of LTX-2's text connectors that the file includes must match `connectors`.

    Raises:
        ModelError: If the file is corrupt, belongs to another model or uses an unsupported
            quantization format.
    """
    stored_bytes: dict[str, int] = {}
    if file.suffix == ".gguf":
        stored, stored_bytes = _read_gguf_header(file)
    else:
        stored = read_tensors(file)
    keys = _map_keys(stored, transformer)
    tensors = {key: stored[stored_key] for key, stored_key in keys.items()}
    _check_dtypes(file, tensors)
    _check_shapes(file, tensors, transformer, model_name)
    quantized = {}
    for key in _list_quantizable_weights(transformer):
        if tensors[key].dtype in FLOAT8_DTYPES:
            quantized[key] = tensors[key].numel()
        elif keys[key] in stored_bytes:
            quantized[key] = stored_bytes[keys[key]]
    sizes = {key: tensors[key].numel() for key in transformer.state_dict()}
    included = _select_connector_tensors(stored)
    if included and connectors is not None:
        _check_dtypes(file, included)
        _check_connectors(file, included, connectors, model_name)
    has_connectors = bool(included) and connectors is not None
    vae_output = stored.get("vae.encoder.conv_out.conv.weight")
    vae_width = vae_output.shape[1] if vae_output is not None and vae_output.ndim == 5 else None
    return TransformerFile(file, sizes, quantized, has_connectors, vae_width)


def load_connectors(file: TransformerFile, connectors: nn.Module) -> None:
    """Overwrite the weights of LTX-2's text connectors with those that the file includes."""
    read = _read_gguf_connectors if file.is_gguf else read_tensors
    tensors = _select_connector_tensors(read(file.path))
    for key, weight in connectors.state_dict().items():
        if key in tensors:
            weight.copy_(_dequantize(tensors[key], tensors.get(key + _SCALE)).reshape(weight.shape))


def _select_connector_tensors(stored: Mapping[str, Tensor]) -> dict[str, Tensor]:
    keys = _strip_keys(stored)
    return {new: stored[name] for key, name in keys.items() if (new := convert_connector_key(key))}


def _check_connectors(
    file: Path, tensors: Mapping[str, Tensor], connectors: nn.Module, model_name: str
) -> None:
    expected = connectors.state_dict()
    for key, tensor in tensors.items():
        matches = key in expected and tensor.squeeze().shape == expected[key].squeeze().shape
        if not matches and not key.endswith(_SCALE):
            raise ModelError(
                f"The text connectors in {file} do not match those of {model_name} ({key}). Set "
                "--model to the model that this file is based on."
            )
    parts = {*map(_get_connector_part, tensors)}
    required = (key for key in expected if _get_connector_part(key) in parts)
    if missing := [key for key in required if key not in tensors]:
        raise ModelError(
            f"{file} lacks {len(missing)} tensors of the text connectors, such as {missing[0]}. "
            "Download it again, or use another file."
        )


def _get_connector_part(key: str) -> str:
    """Name the part that a file has entirely or not at all: a connector or the text projection."""
    return "text projection" if "text_proj_in" in key else key.partition(".")[0]


def _read_gguf_connectors(file: Path) -> dict[str, Tensor]:
    """Read only the connectors. `load_gguf_checkpoint` would copy the transformer again."""
    import gguf  # optional
    from diffusers.quantizers.gguf.utils import GGUFParameter

    tensors = {}
    for entry in gguf.GGUFReader(file).tensors:
        if convert_connector_key(_PREFIX.sub("", entry.name)):
            tensor = torch.from_numpy(entry.data.copy())
            if not tensor.is_floating_point():
                tensor = GGUFParameter(tensor, quant_type=entry.tensor_type)
            tensors[entry.name] = tensor
    return tensors


def load_single_file(
    file: TransformerFile, transformer_class: Any, config_folder: Path, dtype: torch.dtype
) -> Any:
    """Load a transformer that computes in `dtype`, keeping quantized weights in quantized form."""
    from accelerate import init_empty_weights  # slow to import

    with load_exclusively(), init_empty_weights():
        transformer = transformer_class.from_config(transformer_class.load_config(config_folder))
    stored = load_gguf_checkpoint(str(file.path)) if file.is_gguf else read_tensors(file.path)
    tensors = {key: stored[name] for key, name in _map_keys(stored, transformer).items()}
    float32_modules = set(transformer._keep_in_fp32_modules or ())
    weights = {}
    for key, expected in transformer.state_dict().items():
        if key in file.quantized_bytes:
            weights[key] = tensors[key]
        else:
            weight = _dequantize(tensors[key], tensors.get(key + _SCALE)).reshape(expected.shape)
            weights[key] = weight.to(
                torch.float32 if float32_modules & {*key.split(".")} else dtype
            )
    if file.is_gguf:
        with load_exclusively():
            return transformer_class.from_single_file(
                weights,
                config=str(config_folder),
                quantization_config=GGUFQuantizationConfig(compute_dtype=dtype),
                **{DTYPE: dtype},
            )
    transformer.load_state_dict(weights, assign=True)
    for key in file.quantized_bytes:
        name = key.removesuffix(".weight")
        scale = tensors.get(key + _SCALE, torch.ones(1)).reshape(-1, 1)
        layer = Float8Linear(weights[key], scale, weights.get(f"{name}.bias"))
        transformer.set_submodule(name, layer)
    return transformer.eval()


def _dequantize(tensor: Tensor, scale: Tensor | None) -> Tensor:
    if hasattr(tensor, "quant_type"):
        from diffusers.quantizers.gguf.utils import dequantize_gguf_tensor  # imports gguf

        tensor = dequantize_gguf_tensor(tensor)
    if scale is None:
        return tensor
    return tensor.float() * scale.float().reshape(-1, *[1] * (tensor.ndim - 1))


def _list_quantizable_weights(transformer: Any) -> list[str]:
    """List the weights of the linear layers, except those that diffusers keeps in float32."""
    float32_modules = set(transformer._keep_in_fp32_modules or ())
    return [
        f"{name}.weight"
        for name, layer in transformer.named_modules()
        if isinstance(layer, nn.Linear) and float32_modules.isdisjoint(name.split("."))
    ]


def _read_gguf_header(file: Path) -> tuple[dict[str, Tensor], dict[str, int]]:
    """Return a GGUF file's tensors as meta tensors, and the byte size of each quantized tensor."""
    import gguf  # optional
    from diffusers.quantizers.gguf.utils import SUPPORTED_GGUF_QUANT_TYPES

    try:
        entries = gguf.GGUFReader(file).tensors
    except (ValueError, IndexError, KeyError, OverflowError):
        raise ModelError(f"{file} is truncated or is not a GGUF file. Download it again.") from None
    tensors, quantized = {}, {}
    for entry in entries:
        tensors[entry.name] = torch.empty(entry.shape.tolist()[::-1], device="meta")
        if entry.tensor_type in SUPPORTED_GGUF_QUANT_TYPES:
            quantized[entry.name] = int(entry.n_bytes)
        elif entry.tensor_type.name not in ("F32", "F16"):
            raise ModelError(
                f"{file} uses the quantization type {entry.tensor_type.name}, which diffusers does "
                "not support. Use a file with a supported type, such as Q4_K_M or Q8_0."
            )
    return tensors, quantized


def _strip_keys(keys: Iterable[str]) -> dict[str, str]:
    """Map each key, without its prefix and with one spelling for scales, to the key itself."""
    return {
        _PREFIX.sub("", key).replace(".scale_weight", f".weight{_SCALE}"): key
        for key in keys
        if not key.endswith(FP8_METADATA_KEYS)
    }


def _map_keys(stored: Mapping[str, Tensor], transformer: nn.Module) -> dict[str, str]:
    """Map the diffusers key of each weight and quantization scale to the key used in the file."""
    prefixed = [key for key in stored if _PREFIX.match(key)]
    keys = {
        k: v for k, v in _strip_keys(prefixed or stored).items() if not convert_connector_key(k)
    }
    original = {new: keys[old] for old, new in convert_keys(transformer, keys).items()}
    # Converting keys that are already in the diffusers layout would swap Wan's norm layers.
    expected = transformer.state_dict().keys()
    return max(keys, original, key=lambda layout: len(expected & layout.keys()))


def _check_dtypes(file: Path, tensors: Mapping[str, Tensor]) -> None:
    """Reject integer weights, 4-bit weights and block-wise scales."""
    for key, weight in tensors.items():
        if not key.endswith(".weight"):
            continue
        scale = tensors.get(key + _SCALE)
        has_block_scales = f"{key}{_SCALE}_inv" in tensors or (
            scale is not None and scale.numel() != 1 and scale.squeeze().shape != weight.shape[:1]
        )
        if has_block_scales or not weight.is_floating_point():
            raise ModelError(
                f"{file} uses an unsupported quantization format ({key} has an integer type or "
                "block-wise scales). Use a GGUF, fp8, fp8_scaled or unquantized file."
            )


def _check_shapes(
    file: Path, tensors: Mapping[str, Tensor], transformer: Any, model_name: str
) -> None:
    """Raise ModelError unless `tensors` match the weight shapes of `transformer`."""
    expected = transformer.state_dict()
    extra = [key for key in tensors if key.removesuffix(_SCALE) not in expected]
    if any("lora" in key for key in extra):
        raise ModelError(f"{file} is a LoRA, not a transformer. Pass it with --lora.")
    # GGUF tools drop dimensions of size 1.
    problems = [
        f"{key} has shape {[*tensors[key].shape]} instead of {[*weight.shape]}"
        for key, weight in expected.items()
        if key in tensors and tensors[key].squeeze().shape != weight.squeeze().shape
    ]
    problems += [f"{key} is missing" for key in expected if key not in tensors]
    problems += [f"the model has no {key}" for key in list_unused_layers(extra, transformer)]
    if problems:
        raise ModelError(
            f"{file} does not match the transformer of {model_name} ({problems[0]}). Set --model "
            "to the model that this file is based on."
        )
