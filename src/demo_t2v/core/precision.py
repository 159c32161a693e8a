"""Run float32 models in full precision on GPUs that would use TF32."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

_lock: Final = threading.Lock()
_undo: Final = ExitStack()
_open_blocks = 0


@contextmanager
def disable_tf32() -> Iterator[None]:
    """Compute float32 convolutions and matmuls without TF32, and then restore the settings.

    By default, cuDNN rounds the inputs of a float32 convolution to 10 mantissa bits on Ampere and
    later GPUs. The settings belong to the whole process, so if the blocks of several threads
    overlap, the last one to end restores them.
    """
    global _open_blocks
    with _lock:
        if not _open_blocks:
            _set_full_precision(_undo)
        _open_blocks += 1
    try:
        yield
    finally:
        with _lock:
            _open_blocks -= 1
            if not _open_blocks:
                _undo.close()


def _set_full_precision(undo: ExitStack) -> None:
    """Turn TF32 off in both of torch's APIs, and add the reverse steps to `undo`."""
    import torch

    backends: Any = torch.backends
    operations = (backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul)
    # `set_float32_matmul_precision` also changes the setting of the CPU.
    for operation in (*operations, backends.mkldnn.matmul):
        undo.callback(_restore_precision, operation, operation.fp32_precision)
    # The getters of the older API raise if the two APIs disagree, and torch.compile calls them.
    # They must therefore keep working, unless the caller has already used the newer API.
    with suppress(RuntimeError):
        if backends.cudnn.allow_tf32:
            backends.cudnn.allow_tf32 = False
            undo.callback(setattr, backends.cudnn, "allow_tf32", True)
    with suppress(RuntimeError):
        if (precision := torch.get_float32_matmul_precision()) != "highest":
            torch.set_float32_matmul_precision("highest")
            undo.callback(torch.set_float32_matmul_precision, precision)
    for operation in operations:
        operation.fp32_precision = "ieee"


def _restore_precision(operation: Any, precision: str) -> None:
    operation.fp32_precision = "none"  # inherit from `torch.backends`, if that gives the same value
    if operation.fp32_precision != precision:
        operation.fp32_precision = precision
