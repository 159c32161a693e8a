"""Triton kernels for NVIDIA GPUs. Importing this package imports Triton.

Each function has the name and the arguments of an operation in `models.ops`, and returns None for
shapes that it does not support. The caller ensures that all tensors are non-empty and on the
current device, and that the first is in half precision. Others may be in float32, as under
autocast. All functions have a backward pass.

Sizes that depend on the video are run-time arguments, so that a new size compiles few variants.
Grids have one dimension, because the others are limited to 65,535 programs. Indices have 64 bits.
Every launch passes `enable_fp_fusion`, because Triton 3.9 warns that its default will change.
"""

from demo_t2v.kernels.attention import attention_with_map, short_attention
from demo_t2v.kernels.elementwise import add_with_bias, geglu
from demo_t2v.kernels.group_norm import group_norm
from demo_t2v.kernels.layer_norm import add_layer_norm

__all__ = [
    "add_layer_norm",
    "add_with_bias",
    "attention_with_map",
    "geglu",
    "group_norm",
    "short_attention",
]
