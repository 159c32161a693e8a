"""Replay a function's GPU work as a CUDA graph, which saves the time to launch each kernel."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.core.errors import is_out_of_memory, summarize_error
from demo_t2v.core.messages import warn_once

if TYPE_CHECKING:
    import torch
    from torch import Tensor

MAX_GRAPH_POSITIONS: Final = 1 << 17
"""The most latent positions in a UNet pass that is captured, such as 8 clips of 16x32x32.

In a larger pass, the CPU launches kernels faster than the GPU runs them, so a graph would only take
memory.
"""
MAX_CAPTURES: Final = 4
"""The number of graphs that a cache captures in its lifetime. Further inputs run eagerly."""

_lock: Final = threading.Lock()
"""Capturing and releasing wait for the whole device, which would break another thread's capture."""


@dataclass(frozen=True)
class _Graph:
    graph: Any
    inputs: Sequence[Tensor]
    output: Tensor

    def replay(self, inputs: Sequence[Tensor]) -> Tensor:
        for buffer, tensor in zip(self.inputs, inputs, strict=True):
            buffer.copy_(tensor)
        self.graph.replay()
        return self.output.clone()  # the graphs share a memory pool, and overwrite their outputs


@dataclass
class GraphCache:
    """The graphs of one function. Call `release` to free their memory pool."""

    device: torch.device
    _graphs: dict[Hashable, _Graph] = field(default_factory=dict)
    _seen: set[Hashable] = field(default_factory=set)
    _captures_left: int = MAX_CAPTURES

    def run(self, function: Callable[..., Tensor], *inputs: Tensor, key: Hashable) -> Tensor:
        """Return `function(*inputs)`. `key` identifies everything else that the result depends on.

        The first call with a key and input shapes runs eagerly, so that libraries can load and
        compile their kernels. The second call captures a graph.
        """
        key = key, *((tensor.shape, tensor.dtype) for tensor in inputs)
        if key in self._seen and key not in self._graphs and self._captures_left:
            self._try_capture(key, function, inputs)
        self._seen.add(key)
        return self._graphs[key].replay(inputs) if key in self._graphs else function(*inputs)

    def release(self) -> None:
        """Drop all graphs, and return their pool to the device."""
        self._seen.clear()
        if self._graphs:
            with _lock:
                self._graphs.clear()
                _empty_cache(self.device)

    def _try_capture(
        self, key: Hashable, function: Callable[..., Tensor], inputs: Sequence[Tensor]
    ) -> None:
        self._captures_left -= 1
        pool = next((known.graph.pool() for known in self._graphs.values()), None)
        try:
            with _lock:
                self._graphs[key] = _capture(function, inputs, pool, self.device)
        except RuntimeError as error:
            self._captures_left = 0
            if not is_out_of_memory(error):
                warn_once(f"Continuing without CUDA graphs ({summarize_error(error)}).")
            self.release()


def _capture(
    function: Callable[..., Tensor], inputs: Sequence[Tensor], pool: Any, device: torch.device
) -> _Graph:
    import torch

    buffers = [tensor.clone() for tensor in inputs]
    # The outer stream context restores the caller's stream even if the capture cannot end.
    with torch.cuda.device(device), torch.cuda.stream(_get_capture_stream(device)):
        # cuBLAS keeps a workspace per stream, which would otherwise pin a part of the pool.
        matrix = inputs[0].new_ones(16, 16)
        torch.addmm(matrix[0], matrix @ matrix, matrix)
        graph = torch.cuda.CUDAGraph()
        # Other threads may go on using the GPU, for example to decode the previous batch.
        stream = torch.cuda.current_stream()
        with torch.cuda.graph(graph, pool, stream, capture_error_mode="thread_local"):
            output = function(*buffers)
    return _Graph(graph, buffers, output)


@cache
def _get_capture_stream(device: torch.device) -> torch.cuda.Stream:
    import torch

    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def _empty_cache(device: torch.device) -> None:
    import torch

    with torch.cuda.device(device):
        torch.cuda.empty_cache()
