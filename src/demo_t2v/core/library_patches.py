"""Keep the patches with which libraries build a model from affecting other threads.

To build a model quickly, accelerate, diffusers, transformers and peft move new parameters to the
meta device, skip their initialization and change the default dtype, all for the whole process.
The functions here have the same effects in the calling thread only.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from threading import RLock, get_ident
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

_INITIALIZERS: Final = (
    "constant_",
    "kaiming_normal_",
    "kaiming_uniform_",
    "normal_",
    "trunc_normal_",
    "uniform_",
    "xavier_normal_",
    "xavier_uniform_",
)
_FLOAT_FACTORIES: Final = (
    torch.empty,
    torch.eye,
    torch.hann_window,
    torch.kaiser_window,
    torch.linspace,
    torch.logspace,
    torch.ones,
    torch.rand,
    torch.randn,
    torch.zeros,
)
"""The functions whose result has the default dtype."""
_INFERRING_FACTORIES: Final = (torch.arange, torch.as_tensor, torch.full, torch.tensor)
"""The functions whose result has the default dtype if they receive Python floats."""

_load_lock: Final = RLock()


@contextmanager
def load_exclusively() -> Iterator[None]:
    """Wait for the loads of other threads, and confine the libraries' patches to this thread.

    Calls may nest. The body must not lock a pipeline, whose step callback may be waiting to load.
    """
    from accelerate import big_modeling  # slow to import
    from diffusers.models import modeling_utils

    with (
        _load_lock,
        patch_in_thread(big_modeling, "init_on_device", create_parameters_on),
        patch_in_thread(modeling_utils, "no_init_weights", skip_initialization),
        _confine_default_dtype(),
    ):
        yield


@contextmanager
def patch_in_thread(owner: Any, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a function of a module or class for this thread. Use it in `load_exclusively`."""
    original = getattr(owner, name)
    thread: int | None = get_ident()

    def dispatch(*args: Any, **options: Any) -> Any:
        return (replacement if get_ident() == thread else original)(*args, **options)

    setattr(owner, name, dispatch)
    try:
        yield
    finally:
        # A library's loader in another thread may have patched the function too. If its patch was
        # `original` and has ended, restoring it would leave it in place for good.
        if getattr(owner, name) is dispatch:
            setattr(owner, name, original)
        thread = None  # such a loader, or a module imported in the meantime, may keep `dispatch`


@contextmanager
def create_parameters_on(
    device: torch.device, include_buffers: bool | None = None
) -> Iterator[None]:
    """Move this thread's new parameters to `device`, like accelerate's `init_on_device`."""
    register = nn.Module.register_parameter

    def move_and_register(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
        if parameter is not None:
            moved = type(parameter)(parameter.to(device), parameter.requires_grad)
            vars(moved).update(vars(parameter))
            parameter = moved
        register(module, name, parameter)

    patch = patch_in_thread(nn.Module, "register_parameter", move_and_register)
    with device if include_buffers else patch:
        yield


@contextmanager
def skip_initialization() -> Iterator[None]:
    """Leave this thread's new layers uninitialized, so that they draw no random numbers."""
    with ExitStack() as stack:
        for name in _INITIALIZERS:
            stack.enter_context(patch_in_thread(nn.init, name, lambda tensor, *_, **__: tensor))
        yield


class _DefaultDtype(TorchFunctionMode):
    """Gives `dtype` to this thread's new tensors that would have the process's default dtype."""

    def __init__(self) -> None:
        super().__init__()
        self.dtype = self._process_dtype = torch.get_default_dtype()
        self.activation = ExitStack()
        self._device: torch.device | None = None
        """The default device when the mode was turned on, or None while the mode is off."""

    def set_dtype(self, dtype: torch.dtype) -> None:
        """Set the dtype. The mode slows every operation, so it is on only while it is needed."""
        self.dtype, device = dtype, torch.empty(0).device
        if self._device is None and dtype != self._process_dtype:
            self.activation.enter_context(self)
            self._device = device
        # Modes form a stack, so a later `with torch.device(...)` must have ended first.
        elif self._device == device and dtype == self._process_dtype:
            self.activation.close()
            self._device = None

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.dtype != self._process_dtype and self._uses_default(func, args, kwargs):
            kwargs = kwargs | {"dtype": self.dtype}
        return func(*args, **kwargs)

    def _uses_default(self, function: Any, args: Any, options: dict[str, Any]) -> bool:
        if options.get("dtype") is not None:
            return False
        if function in _INFERRING_FACTORIES:
            is_array = bool(args) and hasattr(args[0], "dtype")
            return not is_array and function(*args, **options).dtype == self._process_dtype
        return function in _FLOAT_FACTORIES


@contextmanager
def _confine_default_dtype() -> Iterator[None]:
    """Make this thread's calls of `torch.set_default_dtype` apply to no other thread."""
    mode = _DefaultDtype()
    with (
        mode.activation,
        patch_in_thread(torch, "set_default_dtype", mode.set_dtype),
        patch_in_thread(torch, "get_default_dtype", lambda: mode.dtype),
    ):
        yield
