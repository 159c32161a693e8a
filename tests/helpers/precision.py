"""Observe torch's TF32 settings."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


def uses_tf32() -> bool:
    backends = torch.backends
    return "tf32" in (backends.cudnn.conv.fp32_precision, backends.cuda.matmul.fp32_precision)


@contextmanager
def record_tf32() -> Iterator[set[bool]]:
    """Collect the values of `uses_tf32` at the calls of all modules, in any thread."""
    seen: set[bool] = set()
    with torch.nn.modules.module.register_module_forward_pre_hook(lambda *_: seen.add(uses_tf32())):
        yield seen
