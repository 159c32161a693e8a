"""Decide whether an operation of `models.ops` runs as a Triton kernel or in PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from importlib import import_module
from typing import Any, Final, ParamSpec, TypeVar

import torch
from torch import Tensor, nn

from demo_t2v.core.errors import KernelError, is_out_of_memory, summarize_error

P = ParamSpec("P")
R = TypeVar("R")

PLAIN_TENSORS: Final[set[type]] = {Tensor, nn.Parameter}
"""The tensor types that are neither sharded nor quantized. The simulated GPU adds its own."""


@dataclass
class Kernels:
    """The kernels for one device and dtype."""

    device: torch.device
    dtype: torch.dtype
    has_gradients: bool = False
    """Whether autograd records the pass. A failure then raises KernelError, because a checkpointed
    layer must be recomputed in the same way.
    """
    failure: str | None = None
    """Why PyTorch has replaced the kernels for the rest of the process."""

    @property
    def has_failed(self) -> bool:
        """True if the kernels cannot run."""
        return self.failure is not None

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Use the kernels in this thread, inside the block."""
        token = _active.set(self)
        try:
            # Triton launches on the current device. A negative index changes nothing.
            with torch.cuda.device(self.device if self.device.type == "cuda" else -1):
                yield
        finally:
            _active.reset(token)

    def can_read(self, tensor: Tensor) -> bool:
        """Return False for a tensor that is offloaded, sharded, quantized or of another dtype."""
        return (
            type(tensor) in PLAIN_TENSORS
            and tensor.dtype in (self.dtype, torch.float32, torch.int64)
            and tensor.device == self.device
            and tensor.numel() > 0
        )

    def run(self, name: str, *args: Any) -> Any:
        """Return the result of a kernel, or None if it cannot run."""
        tensors = [arg for arg in args if isinstance(arg, Tensor)]
        if tensors[0].dtype != self.dtype or not all(map(self.can_read, tensors)):
            return None
        try:
            return getattr(import_module("demo_t2v.kernels"), name)(*args)
        except Exception as error:  # Triton, its compilers and its cache raise many kinds
            # Gradient checkpointing ends a recomputation with an exception.
            if is_out_of_memory(error) or type(error).__module__ == "torch.utils.checkpoint":
                raise
            self.failure = summarize_error(error)
            if self.has_gradients:
                raise KernelError(self.failure) from error
            return None


_active: Final[ContextVar[Kernels | None]] = ContextVar("kernels", default=None)


def get_active_kernels() -> Kernels | None:
    """Return the kernels that this thread uses now, if any."""
    if torch.compiler.is_compiling():
        return None
    kernels = _active.get()
    if kernels is None or kernels.has_gradients:
        return kernels
    return None if kernels.has_failed or torch.is_grad_enabled() else kernels


def activate_kernels(kernels: Kernels | None) -> AbstractContextManager[None]:
    """Return a context that activates `kernels`, or that does nothing for None."""
    return nullcontext() if kernels is None else kernels.activate()


def has_kernel(reference: Callable[P, R]) -> Callable[P, R]:
    """Replace an operation by the function of the same name in `demo_t2v.kernels`, if active.

    The operation's parameters must be positional-only.
    """

    @wraps(reference)
    def operation(*args: P.args, **kwargs: P.kwargs) -> R:
        kernels = get_active_kernels()
        result: R | None = None if kernels is None else kernels.run(reference.__name__, *args)
        return reference(*args, **kwargs) if result is None else result

    return operation


def has_hooks(module: nn.Module) -> bool:
    """Return True if calling `module` runs more than its class's `forward`, as with offloading."""
    return bool(module._forward_hooks or module._forward_pre_hooks) or "forward" in vars(module)
