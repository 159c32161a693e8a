"""Replay a function's GPU work as a CUDA graph, which saves the time to launch each kernel."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Self

import torch
from torch import Tensor

from demo_t2v.core.errors import summarize_error

MAX_CAPTURES: Final = 4
"""The number of graphs that a cache captures in its lifetime. Further inputs run eagerly."""

_owner: Final = threading.Lock()
"""Held by the process's only `GraphCache`.

All graphs share the capture stream's cuBLAS workspace, and destroying any of them frees it
(pytorch/pytorch#193402).
"""


class CaptureError(RuntimeError):
    """Raised if a capture could not be ended, which leaves PyTorch's CUDA state broken."""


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


class GraphCache:
    """The graphs of one function. Create the cache with `open`, and `close` it afterward."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._graphs: dict[Hashable, _Graph] = {}
        self._seen: set[Hashable] = set()
        self._captures = 0
        self._has_pool = False
        self._is_broken = False

    @classmethod
    def open(cls, device: torch.device) -> Self | None:
        """Return a new cache, or None while another one is open in this process."""
        return cls(device) if _owner.acquire(blocking=False) else None

    def run(self, function: Callable[..., Tensor], *inputs: Tensor, key: Hashable) -> Tensor:
        """Return `function(*inputs)`. `key` identifies everything else that the result depends on.

        The first call with a key and input shapes runs eagerly, so that libraries can load and
        compile their kernels. The second call captures a graph. After an error, close the cache.
        """
        key = key, *((tensor.shape, tensor.dtype) for tensor in inputs)
        if key in self._seen and key not in self._graphs and self._captures < MAX_CAPTURES:
            self._captures += 1
            self._has_pool = True
            pool = next((known.graph.pool() for known in self._graphs.values()), None)
            try:
                self._graphs[key] = _capture(function, inputs, pool, self._device)
            except CaptureError:
                self._is_broken = True
                raise
        self._seen.add(key)
        return self._graphs[key].replay(inputs) if key in self._graphs else function(*inputs)

    def clear(self) -> None:
        """Drop all graphs, and return their memory pool to the device."""
        self._seen.clear()
        if self._has_pool:
            self._has_pool = False
            _free_graphs(self._graphs, self._device)

    def close(self) -> None:
        """Drop all graphs, and let another cache open, unless capturing is broken for good."""
        if not self._is_broken:
            try:
                self.clear()
            finally:
                _owner.release()


def can_capture(device: torch.device) -> bool:
    """Return True for an NVIDIA GPU on which the caller is not already capturing."""
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return is_nvidia and not torch.cuda.is_current_stream_capturing()


def _capture(
    function: Callable[..., Tensor], inputs: Sequence[Tensor], pool: Any, device: torch.device
) -> _Graph:
    """Capture a graph. Unlike `torch.cuda.graph`, this does not wait for other threads' work."""
    buffers = [tensor.clone() for tensor in inputs]
    stream, caller = _get_capture_stream(device), torch.cuda.current_stream(device)
    stream.wait_stream(caller)
    with torch.cuda.device(device), torch.cuda.stream(stream):
        # cuBLAS keeps a workspace per stream, which would otherwise pin a part of the pool.
        matrix = inputs[0].new_ones(16, 16)
        torch.addmm(matrix[0], matrix @ matrix, matrix)
        graph = torch.cuda.CUDAGraph()
        # Other threads may keep using the GPU, for example to decode the previous batch.
        graph.capture_begin(pool, capture_error_mode="thread_local")
        try:
            output = function(*buffers)
        except BaseException:
            _end_capture(graph)
            graph.reset()  # the traceback must not keep it alive until another cache is open
            raise
        _end_capture(graph)
    caller.wait_stream(stream)
    return _Graph(graph, buffers, output)


def _end_capture(graph: torch.cuda.CUDAGraph) -> None:
    try:
        graph.capture_end()
    except RuntimeError as error:
        raise CaptureError(
            "Capturing a CUDA graph failed, for example because a thread synchronized the GPU "
            f"({summarize_error(error)}). Start again with --no-cuda-graphs, or in Python without "
            "`enable_cuda_graphs()`."
        ) from error


@cache
def _get_capture_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def _free_graphs(graphs: dict[Hashable, _Graph], device: torch.device) -> None:
    with torch.cuda.device(device):
        torch.cuda.current_stream().synchronize()  # a replay may still be running
        while graphs:
            graphs.popitem()[1].graph.reset()
        torch.cuda.empty_cache()  # nothing else can reuse the pool
