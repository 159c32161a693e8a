"""Records the peak memory and the kernel calls of a CUDA process, and can make its GPU smaller.

A process that initializes CUDA keeps its peaks in `$GPU_PROBE_FOLDER/PID.json`, so that they
survive a kill. If `$GPU_PROBE_GIB` is set, torch reports a GPU of that size, and its allocator
leaves room for the CUDA context. Nothing is imported earlier than the program would import it.
"""

import atexit
import json
import os
import sys
import threading
import time
import traceback
from importlib.machinery import PathFinder
from pathlib import Path

GIB = 1 << 30
CONTEXT_GIB = 0.75
"""The VRAM that the manual allows for the driver and the CUDA context."""
_counts = {"kernels": 0, "backward_kernels": 0, "replays": 0}
"""The fused kernels that ran without and with gradients, and the replays of CUDA graphs."""


class _ResizedProperties:
    def __init__(self, properties, total_memory):
        self._properties = properties
        self.total_memory = total_memory

    def __getattr__(self, name):
        return getattr(self._properties, name)


def shrink_gpu(cuda, gib):
    """Make the module `torch.cuda` behave as it would on an idle GPU with `gib` GiB."""
    total = int(gib * GIB)
    usable = int((gib - CONTEXT_GIB) * GIB)
    get_properties = cuda.get_device_properties

    def cap_allocator():
        cuda.set_per_process_memory_fraction(min(1.0, usable / get_properties(0).total_memory), 0)

    cuda.get_device_properties = lambda device=None: _ResizedProperties(
        get_properties(device), total
    )
    cuda.mem_get_info = lambda device=None: (usable - cuda.memory_reserved(device), total)
    cuda._lazy_call(cap_allocator)


def record_peaks(cuda, folder):
    """Write this process's peaks in GiB several times a second, and when it exits."""
    import psutil

    process = psutil.Process()
    file = folder / f"{process.pid}.json"
    peaks = {"reserved": 0.0, "allocated": 0.0, "ram": 0.0}
    lock = threading.Lock()

    def write():
        current = {
            "reserved": cuda.max_memory_reserved(0),
            "allocated": cuda.max_memory_allocated(0),
            "ram": process.memory_info().rss,
        }
        peaks.update({name: max(peaks[name], size / GIB) for name, size in current.items()})
        file.with_suffix(".new").write_text(json.dumps(peaks | _counts), "utf-8")
        file.with_suffix(".new").replace(file)

    def keep_writing():
        while True:
            with lock:
                write()
            time.sleep(0.2)

    @atexit.register
    def finish():
        if os.getpid() == process.pid:  # not in a forked data worker
            lock.acquire()  # for good, so that the thread stays out of torch during the shutdown
            write()

    threading.Thread(target=keep_writing, daemon=True).start()


def with_traceback(describe_error):
    """Wrap the CLI's error formatter, so that a failed test shows where the error was raised."""

    def print_and_describe(error):
        traceback.print_exception(error)
        return describe_error(error)

    return print_and_describe


def _patch_cuda(cuda):
    if gib := os.environ.get("GPU_PROBE_GIB"):
        shrink_gpu(cuda, float(gib))
    folder = Path(os.environ["GPU_PROBE_FOLDER"])
    cuda._lazy_call(lambda: record_peaks(cuda, folder))


def _patch_errors(errors):
    errors._describe_error = with_traceback(errors._describe_error)


def _count_kernels(dispatch):
    run = dispatch.Kernels.run

    def counted(kernels, *args):
        result = run(kernels, *args)
        _counts["backward_kernels" if kernels.has_gradients else "kernels"] += result is not None
        return result

    dispatch.Kernels.run = counted


def _count_replays(cuda_graphs):
    replay = cuda_graphs._Graph.replay

    def counted(*args):
        _counts["replays"] += 1
        return replay(*args)

    cuda_graphs._Graph.replay = counted


_PATCHES = {
    "torch.cuda": _patch_cuda,
    "demo_t2v.cli.errors": _patch_errors,
    "demo_t2v.core.cuda_graphs": _count_replays,
    "demo_t2v.models.kernel_dispatch": _count_kernels,
}


class _PatchingFinder:
    """Applies each of `_PATCHES` as soon as its module has been imported."""

    def find_spec(self, name, path, _target=None):
        if name not in _PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


def install():
    sys.meta_path.insert(0, _PatchingFinder())
