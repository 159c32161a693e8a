"""Make a stochastic flow matching scheduler draw its noise from a call's generator."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any

import torch
from diffusers.utils.torch_utils import randn_tensor
from torch.overrides import TorchFunctionMode


class _SeededNoise(TorchFunctionMode):
    """Redirects `torch.randn_like`, with which diffusers before 0.39 ignores the generator."""

    def __init__(self, generator: Any) -> None:
        super().__init__()
        self._generator = generator

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if func is torch.randn_like:
            return randn_tensor(args[0].shape, self._generator, args[0].device, args[0].dtype)
        return func(*args, **kwargs or {})


@contextmanager
def seed_steps(scheduler: Any, generator: Any) -> Iterator[None]:
    """Temporarily give a stochastic scheduler the generator, which diffusers' pipelines omit."""
    if not scheduler.config.get("stochastic_sampling"):
        yield
        return

    def step(self: Any, *args: Any, **kwargs: Any) -> Any:
        with _SeededNoise(generator):
            return type(self).step(self, *args, **{"generator": generator} | kwargs)

    # As a method, it also shares the generator with LTX-2's deep copy of the scheduler.
    scheduler.step = MethodType(step, scheduler)
    try:
        yield
    finally:
        del scheduler.step
