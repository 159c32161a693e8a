"""Refuse an export that would drop fine-tuned weights.

An export in the official format has no content encoder or VAE, and is loaded with the originals.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.weights.convert.files import CLIP, read_torch_file, read_weights
from demo_t2v.weights.convert.key_maps import build_vae_from_state_dict, convert_vae_from_official
from demo_t2v.weights.convert.openclip import (
    build_text_encoder_from_state_dict,
    convert_text_from_openclip,
)

_SMALLEST_FLOAT16: Final = 2.0**-24
_DROPPED: Final = (
    "The model's {} differs from the one in {}, and the official format cannot store it. Share "
    "the model folder instead."
)
_log = logging.getLogger(__name__)


def check_dropped_weights(model: Path, clip: Path, autoencoder: Path) -> None:
    """Raise ModelError if a model differs from the official OpenCLIP or VAE file, if they exist."""
    problem = None
    try:
        if _has_other_text_encoder(model, clip):
            problem = _DROPPED.format("text encoder (content encoder)", clip)
    except UserError:
        _log.warning(
            "The text encoder (content encoder) is not exported. To check that it has not been "
            "fine-tuned, pass the path of the original %s with `--clip`.",
            CLIP,
        )
    with suppress(UserError):
        if _has_other_vae(model, autoencoder):
            problem = _DROPPED.format("VAE", autoencoder)
    if problem:
        raise ModelError(problem)


def _has_other_text_encoder(model: Path, clip: Path) -> bool:
    stored = read_weights(model / "content_encoder") or read_weights(model / "text_encoder")
    if not stored:
        return False
    weights = {name.removeprefix("text_model."): tensor for name, tensor in stored.items()}
    state = read_torch_file(clip)
    with torch.device("meta"):
        encoder = build_text_encoder_from_state_dict(state)
    # The last layer's output is never used, and diffusers folders do not have that layer.
    unused = f"encoder.layers.{encoder.config.num_hidden_layers - 1}."
    original = convert_text_from_openclip(state, encoder)
    original = {name: tensor for name, tensor in original.items() if not name.startswith(unused)}
    return not original.keys() <= weights.keys() or _differ(weights, original)


def _has_other_vae(model: Path, autoencoder: Path) -> bool:
    state = read_torch_file(autoencoder)
    with torch.device("meta"):
        vae = build_vae_from_state_dict(state)
    return _differ(read_weights(model / "vae"), convert_vae_from_official(state, vae))


def _differ(weights: Mapping[str, Tensor], original: Mapping[str, Tensor]) -> bool:
    """Return True if two tensors of the same name differ by more than their storage precision."""
    for name in weights.keys() & original.keys():
        ours = weights[name].float()
        theirs = original[name].float()
        if ours.shape != theirs.shape:
            return True
        precision = max(_infer_precision(ours), _infer_precision(theirs))
        if not torch.allclose(ours, theirs, rtol=precision, atol=_SMALLEST_FLOAT16):
            return True
    return False


def _infer_precision(tensor: Tensor) -> float:
    """Infer the precision from the values, because training saves 16-bit weights as float32."""
    for dtype in (torch.bfloat16, torch.float16):
        if torch.equal(tensor.to(dtype).float(), tensor):
            return torch.finfo(dtype).eps
    return torch.finfo(torch.float32).eps
