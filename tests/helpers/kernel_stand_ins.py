"""Stand-ins for the Triton kernels, so that the code around them runs on a CPU."""

import sys
from types import SimpleNamespace

from demo_t2v.models import fused_kernels, ops
from demo_t2v.models.device_layers import attend_with_matmuls


def install(monkeypatch):
    """Treat the CPU as a supported GPU whose kernels are the references."""
    names = ("add_layer_norm", "add_with_bias", "geglu", "group_norm")
    kernels = SimpleNamespace(**{name: getattr(ops, name).__wrapped__ for name in names})
    kernels.short_attention = attend_with_matmuls  # like the kernel, it has no backend
    monkeypatch.setitem(sys.modules, "demo_t2v.kernels", kernels)
    monkeypatch.setattr(fused_kernels, "is_supported", lambda device, _: device.type == "cpu")
