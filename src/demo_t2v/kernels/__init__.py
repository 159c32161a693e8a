"""Triton kernels for inference on NVIDIA GPUs. Importing this package imports Triton.

Each function has the name and the arguments of an operation in `models.ops`, and returns None for
shapes that it does not support. The caller ensures that all tensors are non-empty, have the same
half-precision dtype and are on the current device.

Sizes that depend on the video are run-time arguments, so that a new size compiles few variants.
Grids have one dimension, because the others are limited to 65,535 programs. Indices have 64 bits.
"""

from demo_t2v.kernels.attention import short_attention
from demo_t2v.kernels.elementwise import add_with_bias, geglu
from demo_t2v.kernels.group_norm import group_norm
from demo_t2v.kernels.layer_norm import add_layer_norm

__all__ = ["add_layer_norm", "add_with_bias", "geglu", "group_norm", "short_attention"]
