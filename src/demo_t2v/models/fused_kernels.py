"""Turn on the Triton kernels for a forward pass, if the model, the GPU and a self-test allow it.

The choice never depends on a timing, so the same call gives the same video every time.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from importlib.util import find_spec
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.core.compiler import has_python_headers
from demo_t2v.core.operating_system import TRITON_NEEDS_COMPILER
from demo_t2v.models.kernel_dispatch import Kernels, get_active_kernels
from demo_t2v.models.kernel_self_test import run_self_test

_WIDTH_MULTIPLE: Final = 64
"""The kernels' tile width. Other models, like the built-in ones, are too small to repay Triton's
start-up.
"""
_MAX_SMALL_POSITIONS: Final = 1 << 15
"""The most latent positions in a UNet pass that a very fast GPU finishes before the CPU has
launched it, such as one guided video of 16x32x32. Triton's launches would then only add time.
"""
_FAST_GENERATIONS: Final = (9, 10)
"""The major compute capabilities of those GPUs: Hopper and the data center's Blackwell."""
_NO_HEADERS: Final = "Python.h is missing"

_tested: Final[dict[tuple[torch.device, torch.dtype, bool], Kernels]] = {}
_unet_choice: Final[ContextVar[bool | None]] = ContextVar("unet_choice", default=None)
_lock: Final = threading.Lock()
_log = logging.getLogger(__name__)


def set_fused_kernels(models: Iterable[Any], enabled: bool | None) -> None:
    """Turn the kernels of UNets and VAEs on or off. With None, `find_kernels` decides."""
    for model in models:
        if model is not None:
            model.fused_kernels = enabled


def find_kernels(
    model: Any, device: torch.device, dtype: torch.dtype, positions: int | None = None
) -> Kernels | None:
    """Return the kernels with which a UNet or a VAE would run now, or None for PyTorch's.

    `positions` is the number of latent positions in a pass that runs without a CUDA graph.
    """
    choice = getattr(model, "fused_kernels", False)
    if torch.compiler.is_compiling() or choice is False:
        return None
    if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
        return None
    has_gradients = torch.is_grad_enabled()
    if has_gradients and not getattr(model, "trains_with_kernels", False):
        return None
    if torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type):
        if choice is None:  # the variants for float32 weights are untested on a GPU
            return None
        dtype = torch.get_autocast_dtype(device.type)
    if not is_supported(device, dtype) or is_compiled(model):
        return None
    if any(width % _WIDTH_MULTIPLE for width in model.config.block_out_channels):
        return None
    if choice is None and not _prefers_kernels(device, positions):
        return None
    key = device, dtype, has_gradients
    with _lock:
        if key not in _tested:
            _tested[key] = _start_kernels(Kernels(*key))
    kernels = _tested[key]
    if kernels.failure is None:
        return kernels
    if choice or _has_triton():
        _warn_about_failure(device, kernels.failure)
    return None


@contextmanager
def match_unet_kernels(has_used_kernels: bool) -> Iterator[None]:
    """Make the VAE's default that of the UNet whose latents it decodes, in this thread and block.

    Starting Triton takes longer than the kernels save in the VAE alone.
    """
    token = _unet_choice.set(has_used_kernels)
    try:
        yield
    finally:
        _unet_choice.reset(token)


def _prefers_kernels(device: torch.device, positions: int | None) -> bool:
    """Return True if a model whose user has made no choice should use the kernels."""
    if (unet_choice := _unet_choice.get()) is not None:
        return unet_choice
    is_small = positions is not None and positions <= _MAX_SMALL_POSITIONS
    return not (is_small and waits_for_small_passes(device))


def _start_kernels(kernels: Kernels) -> Kernels:
    """Run the self-test, unless Triton's compiler would only print an error about the headers."""
    if _has_triton() and TRITON_NEEDS_COMPILER and not has_python_headers():
        kernels.failure = _NO_HEADERS
        return kernels
    return run_self_test(kernels)


@cache
def _has_triton() -> bool:
    return find_spec("triton") is not None


@cache
def _warn_about_failure(device: torch.device, reason: str) -> None:
    if reason == _NO_HEADERS:
        advice = "Install Python's headers (python3-dev) to use them."
    else:
        advice = (
            "They need Triton, a C compiler and a writable TRITON_CACHE_DIR. To skip them, pass "
            "--no-fused-kernels."
        )
    _log.warning(
        "Continuing with PyTorch's kernels, because the fused kernels cannot run on %s (%s). %s",
        device,
        reason.removesuffix("."),
        advice,
    )


def waits_for_small_passes(device: torch.device) -> bool:
    """Return True if the GPU runs a small pass faster than the CPU can launch it."""
    return torch.cuda.get_device_capability(device)[0] in _FAST_GENERATIONS


def is_supported(device: torch.device, dtype: torch.dtype) -> bool:
    """Return True for half precision on an NVIDIA GPU from Ampere on."""
    if device.type != "cuda" or torch.version.hip or dtype not in (torch.float16, torch.bfloat16):
        return False
    return torch.cuda.get_device_capability(device)[0] >= 8


@contextmanager
def use_kernels(model: Any, x: Tensor, positions: int) -> Iterator[Tensor]:
    """Activate the kernels for `model` if possible, and yield x (N, C, H, W) in their layout.

    All layers preserve the channels-last format, which turns their reshapes into views. Without the
    kernels, a GPU's group norm would make a contiguous copy, so x stays as it is.
    """
    kernels = get_active_kernels()
    if kernels is None or kernels.device != x.device:  # a hook may have moved the input
        kernels = find_kernels(model, x.device, x.dtype, positions)
    if kernels is None:
        yield x
    else:
        with kernels.activate():
            yield x.contiguous(memory_format=torch.channels_last)


def is_compiled(model: nn.Module) -> bool:
    """Return True if `torch.compile` runs the model or its blocks."""
    is_wrapped = hasattr(model, "_orig_mod") or model._compiled_call_impl is not None
    return is_wrapped or getattr(model, "has_compiled_blocks", False)
