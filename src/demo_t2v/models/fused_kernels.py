"""Turn on the Triton kernels for a forward pass, if the model, the GPU and a self-test allow it.

The choice never depends on a timing, so a seed gives the same video every time.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.models import ops
from demo_t2v.models.device_layers import attend_with_matmuls
from demo_t2v.models.kernel_dispatch import Kernels, get_active_kernels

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
_TOLERANCE: Final = 2.0
"""The relative error that the self-test accepts, in units of the dtype's epsilon."""

_tested: Final[dict[tuple[torch.device, torch.dtype], Kernels]] = {}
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

    `positions` is the number of latent positions in a UNet pass that runs without a CUDA graph.
    """
    choice = getattr(model, "fused_kernels", False)
    if torch.compiler.is_compiling() or choice is False:
        return None
    if not is_supported(device, dtype) or torch.is_grad_enabled():
        return None
    if torch.is_autocast_enabled(device.type) or is_compiled(model):
        return None
    if any(width % _WIDTH_MULTIPLE for width in model.config.block_out_channels):
        return None
    is_small = positions is not None and positions <= _MAX_SMALL_POSITIONS
    if choice is None and is_small and waits_for_small_passes(device):
        return None
    with _lock:
        if (device, dtype) not in _tested:
            _tested[device, dtype] = run_self_test(Kernels(device, dtype))
    kernels = _tested[device, dtype]
    if kernels.failure is None:
        return kernels
    if choice:
        _warn_about_failure(device, kernels.failure)
    return None


@cache
def _warn_about_failure(device: torch.device, reason: str) -> None:
    _log.warning(
        "Continuing with PyTorch's kernels, because the fused kernels cannot run on %s (%s). They "
        "need Triton, a C compiler, Python's headers (python3-dev) and a writable "
        "TRITON_CACHE_DIR.",
        device,
        reason.removesuffix("."),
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
def use_kernels(model: Any, x: Tensor, positions: int | None = None) -> Iterator[Tensor]:
    """Activate the kernels for `model` if possible, and yield x (N, C, H, W) in their layout.

    All layers preserve the channels-last format, which turns their reshapes into views. Without the
    kernels, a GPU's group norm would make a contiguous copy, so x stays as it is.
    """
    kernels = get_active_kernels() or find_kernels(model, x.device, x.dtype, positions)
    if kernels is None:
        yield x
    else:
        with kernels.activate():
            yield x.contiguous(memory_format=torch.channels_last)


def run_self_test(kernels: Kernels) -> Kernels:
    """Compare each kernel with its reference in float32, and give up the kernels if one differs."""
    tolerance = _TOLERANCE * torch.finfo(kernels.dtype).eps
    for operation, arguments in make_examples(kernels.device, kernels.dtype):
        with kernels.activate():
            actual = kernels.run(operation.__name__, *arguments)
        if kernels.has_failed:
            break
        # The CPU's result does not depend on TF32 or on the GPU's libraries.
        on_cpu = [x.cpu().float() if isinstance(x, Tensor) else x for x in arguments]
        is_attention = operation is ops.short_attention  # a chosen backend may not run on a CPU
        expected = _join((attend_with_matmuls if is_attention else operation)(*on_cpu))
        if not (_join(actual) - expected).norm() <= tolerance * expected.norm():
            kernels.failure = f"{operation.__name__} gave a wrong result"
    return kernels


def is_compiled(model: nn.Module) -> bool:
    """Return True if `torch.compile` runs the model or its blocks."""
    is_wrapped = hasattr(model, "_orig_mod") or model._compiled_call_impl is not None
    return is_wrapped or getattr(model, "has_compiled_blocks", False)


def make_examples(
    device: torch.device, dtype: torch.dtype
) -> list[tuple[Callable[..., Any], tuple[Any, ...]]]:
    """Return each operation with arguments that compile the variants of the official model."""
    generator = torch.Generator().manual_seed(0)  # the caller's random state must not change

    def draw(*shape: int) -> Tensor:
        values = torch.randn(shape, generator=generator, device="cpu")
        return values.to(device, dtype)

    frames, tokens, text = draw(2, 320, 7, 11), draw(2, 9, 320), (2, 2, 77, 64)
    return [
        (ops.group_norm, (frames, 32, draw(320), draw(320), 1e-5, draw(2, 320), True)),
        (ops.add_layer_norm, (tokens, draw(2, 9, 320), draw(320), draw(320), 1e-5)),
        (ops.geglu, (tokens,)),
        (ops.add_with_bias, (frames, draw(2, 320, 7, 11), draw(320))),
        (ops.short_attention, (draw(2, 2, 70, 64), draw(*text), draw(*text))),
        (ops.short_attention, tuple(draw(3, 2, 2, 16, 64))),
    ]


def _join(result: Tensor | tuple[Tensor, ...]) -> Tensor:
    return (torch.stack(result) if isinstance(result, tuple) else result).cpu().float()
