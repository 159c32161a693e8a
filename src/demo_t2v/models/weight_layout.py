"""Store convolution weights with their channels last, while a sampling loop runs.

cuDNN needs the weight in the layout of the activations, so PyTorch would otherwise copy every
weight in every step. The values are reordered within their own memory, so no copy can go stale.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import torch
from torch import nn

from demo_t2v.models.kernel_dispatch import Kernels

_CHANNELS_LAST: Final = {4: torch.channels_last, 5: torch.channels_last_3d}


@contextmanager
def channels_last_weights(model: nn.Module, kernels: Kernels) -> Iterator[None]:
    """Reorder the weights inside the block. The caller must hold the model's lock.

    The former layout is restored, because optimizers and safetensors expect contiguous weights.
    """
    with ExitStack() as restore:
        for weight in model.parameters():
            layout = _CHANNELS_LAST.get(weight.ndim)
            if layout is None or not kernels.can_read(weight):
                continue
            if weight.is_contiguous() and not weight.is_contiguous(memory_format=layout):
                restore.callback(_reorder, weight, torch.contiguous_format)
                _reorder(weight, layout)
        yield


def _reorder(weight: nn.Parameter, layout: torch.memory_format) -> None:
    values = weight.data.clone(memory_format=layout)
    reordered = weight.data.as_strided(values.shape, values.stride())
    try:
        weight.data = reordered
    finally:  # Ctrl-C must not leave the new strides with the old order
        reordered.copy_(values)
