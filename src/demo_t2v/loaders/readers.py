"""Read a model's JSON and safetensors files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.core.errors import ModelError, summarize_error
from demo_t2v.core.weight_files import check_weight_file

if TYPE_CHECKING:
    from torch import Tensor

FP8_METADATA_KEYS: Final = ("scaled_fp8", ".scale_input", ".input_scale", ".comfy_quant")
"""Entries of ComfyUI's fp8 files that are not needed to restore the weights."""


def read_json_object(file: Path) -> dict[str, Any]:
    """Read a JSON object from a model file, or raise ModelError."""
    try:
        tree = json.loads(file.read_text(encoding="utf-8"))
    except (FileNotFoundError, NotADirectoryError):
        raise ModelError(f"{file} is missing, so the model folder is incomplete.") from None
    except (ValueError, RecursionError):
        tree = None
    if not isinstance(tree, dict):
        raise ModelError(f"{file} is not a valid model config. Expected a JSON object.")
    return tree


def read_tensors(file: Path) -> dict[str, Tensor]:
    """Memory-map the tensors of a safetensors file, or raise ModelError."""
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    check_weight_file(file, ModelError)
    try:
        tensors: dict[str, Tensor] = load_file(file)
    except SafetensorError:
        raise ModelError(
            f"{file} is truncated or is not a safetensors file. Download it again."
        ) from None
    except (OSError, RuntimeError) as error:
        raise ModelError(f"{file} cannot be read ({summarize_error(error)}).") from None
    return tensors
