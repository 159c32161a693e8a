"""Copy tensors to a device without waiting for its queued work."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

ON_HOST: Final = {"on_host": True}
"""Metadata for a field of a batch that stays on the CPU, where reading it needs no wait."""


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Return `tensor.to(device)`, which would wait until a GPU has finished all queued kernels.

    A copy to the CPU still waits, because its result would be incomplete. So does a copy to MPS,
    which may read the source only after it has been freed.
    """
    return tensor.to(device, non_blocking=device.type not in ("cpu", "mps"))
