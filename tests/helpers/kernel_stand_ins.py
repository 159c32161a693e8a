"""Stand-ins for Triton and CUDA graphs, so that the code around them runs on a CPU."""

import sys
from types import SimpleNamespace

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from demo_t2v.core import cuda_graphs
from demo_t2v.models import fused_kernels, ops
from demo_t2v.models.device_layers import attend_with_matmuls


class RecordedGraph(TorchDispatchMode):
    """Like a CUDA graph, repeats the recorded operations on the same memory, without the model."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        assert operation is not torch.ops.aten._local_scalar_dense.default, "reads the device"
        result = operation(*args, **(kwargs or {}))
        if not operation.is_view:
            self.calls.append((operation, args, kwargs or {}, result))
        return result

    def replay(self):
        for operation, args, kwargs, result in self.calls:
            values = tree_leaves(operation(*args, **kwargs))
            for target, value in zip(tree_leaves(result), values, strict=True):
                if torch.is_tensor(target):
                    target.copy_(value)

    def pool(self):
        return None


def _capture(function, inputs, *_):
    buffers = [tensor.clone() for tensor in inputs]
    with RecordedGraph() as graph:
        output = function(*buffers)
    return cuda_graphs._Graph(graph, buffers, output)


def install(monkeypatch):
    """Treat the CPU as a supported GPU whose kernels are the references."""
    operations = {name: getattr(op, "__wrapped__", None) for name, op in vars(ops).items()}
    kernels = SimpleNamespace(**operations)
    kernels.short_attention = attend_with_matmuls  # like the kernel, it has no backend
    monkeypatch.setitem(sys.modules, "demo_t2v.kernels", kernels)
    monkeypatch.setattr(fused_kernels, "is_supported", lambda device, _: device.type == "cpu")
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: False)
    monkeypatch.setattr(cuda_graphs, "can_capture", lambda device: device.type == "cpu")
    monkeypatch.setattr(cuda_graphs, "_capture", _capture)
    monkeypatch.setattr(cuda_graphs, "_free_graphs", lambda graphs, _: graphs.clear())
