"""Counts of the work that a function does on the simulated GPU.

They exclude views, allocations, fused attention and copies inside CUDA's libraries.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from typing import Any, Final

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from fake_gpu import DeviceTensor, gpu

HEADER: Final = "| Part | Operations | TFLOP | GB outside matrix products | Peak GiB |"
_NO_KERNEL: Final = ("empty", "new_empty", "_unsafe_view", "unsafe_split", "squeeze_", "detach_")


class OperationCounter(TorchDispatchMode):
    """Counts GPU operations, the FLOPs of matrix products, and the operand bytes of the rest."""

    operations = flops = bytes = 0

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = op(*args, **kwargs)
        if op.is_view or op.__name__.startswith(_NO_KERNEL):
            return result
        tensors = [t for t in tree_leaves((args, kwargs, result)) if isinstance(t, DeviceTensor)]
        self.operations += bool(tensors)
        if tensors and op.overloadpacket in flop_registry:
            self.flops += flop_registry[op.overloadpacket](*args, **kwargs, out_val=result)
        else:
            self.bytes += sum(map(count_bytes, tensors))
        return result


def count_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor, counting broadcast elements once."""
    sizes = (size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
    return math.prod(sizes) * tensor.itemsize


def measure_peak(run: Callable[[], Any]) -> int:
    """Return the peak bytes that `run` allocates in addition to the existing tensors."""
    gc.collect()
    gpu.reset_peak_memory_stats()
    before = gpu.memory_allocated()
    run()
    return gpu.max_memory_allocated() - before


def print_row(name: str, run: Callable[[], Any]) -> None:
    """Print the counts of `run`, and the peak size of the tensors that it allocates."""
    with OperationCounter() as counter:
        peak = measure_peak(run)
    work = f"{counter.operations:,} | {counter.flops / 1e12:.2f} | {counter.bytes / 1e9:.0f}"
    print(f"| {name} | {work} | {peak / 2**30:.2f} |", flush=True)
