"""A pretended GPU, for machines without one. This runs `demo-t2v` on it:

    python scripts/gpu/fake_gpu.py generate "a frog falls" --steps 2 --frames 4

Its tensors compute on the CPU. They refuse what those of a GPU refuse: a tensor or a generator of
another device.

After `install(numbers=False)` they have sizes alone, and a model of any size runs in seconds and in
little memory. `gpu.max_memory_allocated()` counts the bytes that its tensors take on a GPU, without
the workspaces of kernels and the fragments of an allocator. What depends on numbers sees zeros.

`install` changes the whole process. It comes before all other use of torch's devices.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from accelerate.state import PartialState
from torch import Tensor
from torch.fx.experimental import _config as fx_config
from torch.library import Library, fallthrough_kernel
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

KIND: Final = "pretended"
_BLOCK: Final = 512
"""CUDA's allocator takes multiples of so many bytes."""
_MIXED: Final = ("copy_", "_to_copy", "index", "index_put", "_index_put_impl_")
"""Operations that take tensors of the CPU and of a GPU together."""
_IN_HALF: Final = (
    *("linear", "matmul", "mm", "bmm", "addmm", "addbmm", "baddbmm", "conv1d", "conv2d", "conv3d"),
    "scaled_dot_product_attention",
)
_IN_FLOAT32: Final = (
    *("layer_norm", "group_norm", "softmax.int", "log_softmax.int", "exp", "log", "sum", "mean"),
    *("mse_loss", "cosine_similarity"),
)
"""What `torch.autocast` computes in half precision, and what in float32, as for CUDA."""

_FACTORIES: Final = (
    *("empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step"),
    "eye.m",
)
"""Operations that make tensors from none; others use these."""
_ALL, _ATEN = Library("_", "IMPL"), Library("aten", "IMPL")
_AUTOCAST: Final = torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)


class PretendedGPU:
    """The device's module, as `torch.cuda` is that of an NVIDIA GPU."""

    def __init__(self) -> None:
        self.contents = torch.device("cpu")
        """The device that has the contents of all tensors."""
        self.total_memory = 16 << 30
        self._allocated = self._peak = 0
        self._sizes: dict[int, int] = {}
        self._lock = threading.RLock()  # a storage can end while another one is added

    def allocate(self, storage: torch.UntypedStorage) -> None:
        """Count a storage until it ends. Raises OutOfMemoryError."""
        key, size = storage._cdata, -(-storage.nbytes() // _BLOCK) * _BLOCK
        with self._lock:
            if key in self._sizes:
                return
            if self._allocated + size > self.total_memory:
                raise torch.OutOfMemoryError(f"{KIND} GPU out of memory: no {size} bytes are free")
            self._sizes[key] = size
            self._allocated += size
            self._peak = max(self._peak, self._allocated)
        weakref.finalize(storage, self._free, key)

    def _free(self, key: int) -> None:
        with self._lock:
            self._allocated -= self._sizes.pop(key)

    def memory_allocated(self, _: Any = None) -> int:
        return self._allocated

    def max_memory_allocated(self, _: Any = None) -> int:
        return self._peak

    def reset_peak_memory_stats(self, _: Any = None) -> None:
        self._peak = self._allocated

    def mem_get_info(self, _: Any = None) -> tuple[int, int]:
        return self.total_memory - self._allocated, self.total_memory

    def get_device_properties(self, _: Any = None) -> SimpleNamespace:
        return SimpleNamespace(name="pretended GPU", total_memory=self.total_memory)

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def get_rng_state(self, _: Any = None) -> Tensor:
        return torch.get_rng_state()  # the CPU's generator draws the device's numbers

    def is_available(self) -> bool:
        return True

    is_initialized = is_bf16_supported = is_available

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def _is_in_bad_fork(self) -> bool:
        return False

    def synchronize(self, *_: Any) -> None:
        """Nothing to wait for; also where nothing is cached, seeded or selected."""

    empty_cache = set_device = manual_seed = manual_seed_all = set_rng_state = synchronize


gpu: Final = PretendedGPU()


class DeviceTensor(Tensor):
    """A tensor of the device. Its content is a tensor of another one."""

    __torch_function__ = torch._C._disabled_torch_function_impl
    content: Tensor
    storage: torch.UntypedStorage

    @staticmethod
    def __new__(cls: Any, content: Tensor, requires_grad: bool | None = None) -> Any:
        if requires_grad is not None:  # accelerate makes a weight by the class of the one before
            return torch.nn.Parameter(content, requires_grad)
        tensor = Tensor._make_wrapper_subclass(
            cls,
            content.size(),
            strides=content.stride(),
            storage_offset=content.storage_offset(),
            dtype=content.dtype,
            device=f"{KIND}:0",
        )
        tensor.content, tensor.storage = content, content.untyped_storage()
        gpu.allocate(tensor.storage)
        return tensor

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, tensor: DeviceTensor) -> None:
        torch._C.TensorBase.data.__set__(self, tensor)  # type: ignore[attr-defined]
        self.content, self.storage = tensor.content, tensor.storage

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.content})"

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().cpu().__reduce_ex__(protocol)  # as files have it

    def tolist(self) -> Any:
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(op, *args, **(kwargs or {}))


def compute(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operation that has tensors of the device, or the device as an argument."""
    name = op.name().removeprefix("aten::").partition(".")[0]
    leaves: list[Any] = []
    _apply(leaves.append, (args, kwargs))
    own = {id(leaf.content): leaf for leaf in leaves if isinstance(leaf, DeviceTensor)}
    others = [leaf for leaf in leaves if type(leaf) is not DeviceTensor and _has_elements(leaf)]
    target = args[0].device if name == "copy_" else torch.device(kwargs.get("device") or KIND)
    if own and others and name not in _MIXED:
        raise RuntimeError(
            "Expected all tensors to be on the same device, but found at least two devices, "
            f"{KIND}:0 and {others[0].device}! ({name})"
        )
    generators = [leaf.device for leaf in leaves if isinstance(leaf, torch.Generator)]
    if target.type == KIND and generators:
        raise RuntimeError(
            f"Expected a '{KIND}' device type for generator but found '{generators[0]}'"
        )
    if gpu.contents.type == "meta" and (name == "_local_scalar_dense" or target.type != KIND):
        return _zeros(name, *args, **kwargs)

    def unwrap(leaf: Any) -> Any:
        if isinstance(leaf, DeviceTensor):
            return leaf.content
        return leaf.to(gpu.contents) if _has_elements(leaf) else leaf

    def wrap(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        tensor = own[id(leaf)] if id(leaf) in own else DeviceTensor(leaf)
        if tensor.shape != leaf.shape:
            raise NotImplementedError(f"{name} resizes a tensor of the {KIND} GPU")
        return tensor

    args, kwargs = _apply(unwrap, (args, kwargs))
    if "device" in kwargs and target.type == KIND:
        kwargs["device"] = gpu.contents
    run = op if gpu.contents.type == "cpu" else partial(_sizes, op)
    result = run(*args, **kwargs)
    return _apply(wrap, result) if target.type == KIND else result


_results: Final[dict[Any, Any]] = {}
"""Functions that make the tensors of a result, by its operation and the sizes of its arguments."""


def _sizes(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operation on tensors without numbers.

    Torch works sizes out in Python, which takes longer than some operations themselves. New tensors
    are made without it where the same operation had arguments of the same sizes.
    """
    key = (op, _described((args, kwargs)))
    if key in _results:
        return _apply(lambda make: make(), _results[key])
    result = op(*args, **kwargs)
    given, made = list[Any](), list[Any]()
    _apply(given.append, (args, kwargs))
    _apply(made.append, result)
    old, new = (
        [leaf.untyped_storage()._cdata for leaf in leaves if isinstance(leaf, Tensor)]
        for leaves in (given, made)
    )
    if new and len({*old, *new}) == len({*old}) + len(new):  # none is a view
        _results[key] = _apply(_maker, result)
    return result


def _described(tree: Any) -> Any:
    """What the sizes of a result depend on, as a key."""
    if isinstance(tree, tuple | list):
        return tuple(map(_described, tree))
    if isinstance(tree, dict):
        return tuple(tree), _described([*tree.values()])
    if isinstance(tree, Tensor):
        return tree.shape, tree.stride(), tree.dtype, tree.device
    return type(tree), tree


def _maker(leaf: Any) -> Callable[[], Any]:
    """A function that makes such a tensor, or returns another value."""
    if not isinstance(leaf, Tensor):
        return lambda: leaf
    return partial(
        torch.empty_strided, leaf.shape, leaf.stride(), dtype=leaf.dtype, device=leaf.device
    )


def _apply(function: Callable[[Any], Any], tree: Any) -> Any:
    """As torch's `tree_map`, which takes most of the time of a small operation."""
    if isinstance(tree, tuple | list):
        return type(tree)([_apply(function, branch) for branch in tree])
    if isinstance(tree, dict):
        return {key: _apply(function, branch) for key, branch in tree.items()}
    return function(tree)


def _has_elements(leaf: Any) -> bool:
    """Whether it is a tensor with dimensions; a GPU takes others as numbers from the CPU."""
    return isinstance(leaf, Tensor) and leaf.dim() > 0


def _zeros(name: str, *args: Any, **kwargs: Any) -> Any:
    """What the CPU gets from a tensor without numbers."""
    if name == "_local_scalar_dense":
        return 0
    if name == "copy_":
        return args[0].zero_()
    shape, dtype = args[0].shape, kwargs.get("dtype") or args[0].dtype
    # NumPy's zeros take no memory before they are read.
    zeros = torch.from_numpy(np.zeros(shape.numel() * dtype.itemsize, np.uint8))
    return zeros.view(dtype).view(shape).to(kwargs["device"])


class _FusedAttention(torch.autograd.Function):
    """Sizes of attention as fused kernels compute it: without a table of scores."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        output = query.new_empty(*query.shape[:-1], value.shape[-1])
        ctx.save_for_backward(query, key, value, output)
        return output

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, ...]:
        return tuple(torch.empty_like(tensor) for tensor in ctx.saved_tensors[:3])


def _attention(query: Tensor, key: Tensor, value: Tensor, *_: Any, **__: Any) -> Tensor:
    output: Tensor = _FusedAttention.apply(query, key, value)
    return output


def _in_precision(op: Any, dtype: torch.dtype | None, *args: Any, **kwargs: Any) -> Any:
    """Run an operation under `torch.autocast`, in its precision if `dtype` is None."""
    precision = dtype or torch.get_autocast_dtype(KIND)

    def cast(leaf: Any) -> Any:
        return leaf.to(precision) if isinstance(leaf, Tensor) and leaf.is_floating_point() else leaf

    with torch._C._ExcludeDispatchKeyGuard(_AUTOCAST):
        return op(*_apply(cast, args), **_apply(cast, kwargs))


def _copy_from(source: Tensor, target: Tensor, _: bool = False) -> Tensor:
    """What `torch.tensor(..., device=...)` calls."""
    copied: Tensor = compute(torch.ops.aten.copy_.default, target, source)
    return copied


def _operation(name: str) -> Any:
    """One of torch by its name, such as `softmax.int`."""
    name, _, overload = name.partition(".")
    return getattr(getattr(torch.ops.aten, name), overload or "default")


def install(numbers: bool = True, total_memory: int = 16 << 30) -> None:
    """Make the device the accelerator that torch and accelerate find in this process."""
    gpu.contents, gpu.total_memory = torch.device("cpu" if numbers else "meta"), total_memory
    _setup_privateuseone_for_python_backend(KIND, gpu)
    PartialState.default_device = property(lambda _: torch.device(KIND, 0))
    # A weight stays the same object when its network moves, as on a GPU.
    torch.__future__.set_swap_module_params_on_conversion(True)
    _ALL.fallback(fallthrough_kernel, "AutocastPrivateUse1")
    for name in _FACTORIES:
        _ATEN.impl(name, partial(compute, _operation(name)), "PrivateUse1")
    _ATEN.impl("_copy_from", _copy_from, "PrivateUse1")
    for names, dtype in ((_IN_HALF, None), (_IN_FLOAT32, torch.float32)):
        for name in names:
            kernel = partial(_in_precision, _operation(name), dtype)
            _ATEN.impl(name, kernel, "AutocastPrivateUse1")
    if not numbers:
        _ATEN.impl("scaled_dot_product_attention", _attention, "AutogradPrivateUse1")
        fx_config.meta_nonzero_assume_all_nonzero = True  # schedulers look their timestep up


def main() -> None:
    install()
    from demo_t2v.cli import main as demo_t2v

    demo_t2v()


if __name__ == "__main__":
    main()
