"""Lower bounds on the memory of generation. Unlike the estimates, they justify refusing a run."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from demo_t2v.backbones.activations import ITEM_BYTES, BatchSpec, ComponentInfos

_STORED_DTYPES: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}
_FLOAT32_LAYERS: Final = (".wo.", "norm", "scale_shift_table", "time_embedder")
"""Parts of the names of the weights that T5 and Wan may keep in float32 at any precision."""


def count_converted_bytes(header: Mapping[str, Any], precision: str) -> int:
    """Return the bytes that loading a safetensors file in `precision` has to allocate.

    Tensors that keep their dtype can stay memory-mapped, so the system can evict them from RAM.
    """
    elements = sum(
        math.prod(tensor["shape"])
        for name, tensor in header.items()
        if name != "__metadata__" and not any(part in name for part in _FLOAT32_LAYERS)
        if _STORED_DTYPES.get(tensor["dtype"], precision) != precision
    )
    return int(elements) * ITEM_BYTES[precision]


def count_min_activation_bytes(
    networks: ComponentInfos, request: BatchSpec, is_compiled: bool = False
) -> int:
    """Return the size of tensors that every plan holds on the device at once, for one video."""
    pixels = request.height * request.width
    video = request.frames * pixels * 3
    if "unet" not in networks:  # the whole video is decoded, and then copied to be normalized
        return 2 * video * request.item
    # A residual block holds its input, the normalized input and, unless fused, its activation.
    copies = 2 if is_compiled else 3
    unet = networks["unet"].config
    vae_widths = networks["vae"].config["block_out_channels"]
    positions = pixels // (2 ** (len(vae_widths) - 1) * unet.get("patch_size", 1)) ** 2
    denoising = copies * request.frames_per_pass * positions * unet["block_out_channels"][0]
    has_blocks = networks["vae"].kind == "AutoencoderKL"
    decoding = pixels * (copies * max(vae_widths[:2]) if has_blocks else 3)
    return int(max(denoising, decoding)) * request.item
