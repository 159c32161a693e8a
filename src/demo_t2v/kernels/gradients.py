"""The base class of the kernels that have a backward pass."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch import Tensor

from demo_t2v.core.errors import KernelError, is_out_of_memory, summarize_error


class _NoContext:
    """Stands in for autograd's context when nothing needs to be saved."""

    def save_for_backward(self, *_tensors: Tensor | None) -> None:
        pass


class KernelFunction(torch.autograd.Function):
    """A subclass defines `forward` and `compute_gradients`, and is called through `run`."""

    compute_gradients: ClassVar[Callable[..., Any]]

    @classmethod
    def run(cls, *args: Any) -> Any:
        """Call `forward`. Without gradients, skip autograd, which costs as much as a launch."""
        if torch.is_grad_enabled():
            return cls.apply(*args)  # type: ignore[no-untyped-call]
        return cls.forward(_NoContext(), *args)

    @classmethod
    def backward(cls, ctx: Any, *gradients: Any) -> Any:
        """Call `compute_gradients`, and explain how to continue if it fails."""
        if torch.is_grad_enabled():
            raise KernelError("they have no second derivatives")
        saved = ctx.saved_tensors  # which may recompute a checkpointed layer
        try:
            return cls.compute_gradients(ctx, saved, *gradients)
        except Exception as error:  # Triton, its compilers and its cache raise many kinds
            if is_out_of_memory(error):
                raise
            raise KernelError(summarize_error(error)) from error
