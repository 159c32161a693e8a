"""Upload batches on their own CUDA stream, while the previous batch is training."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from demo_t2v.training.distributed.model_weights import map_tensors


@dataclass(frozen=True)
class PendingBatch:
    """A batch on the GPU whose upload may not have finished."""

    batch: Any
    uploaded: torch.cuda.Event


class LoaderStream:
    """The CUDA stream of the loader thread. Create it in the training thread.

    The loader also computes uncached features on this stream, so that reading them back does not
    wait for the kernels of the training step.
    """

    def __init__(self, device: torch.device) -> None:
        self._training = torch.cuda.current_stream(device)
        self._loading = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._loading.wait_stream(self._training)  # the encoders may have just been moved

    def activate(self) -> None:
        """Select the stream and its GPU in the calling thread."""
        torch.cuda.set_stream(self._loading)

    def upload(self, batch: Any) -> PendingBatch:
        """Start to upload a batch. Call this in the loader thread."""
        on_device = map_tensors(self._upload_tensor, batch)
        return PendingBatch(on_device, self._loading.record_event())

    def receive(self, pending: PendingBatch) -> Any:
        """Return the batch, and make the training kernels wait for it. The host does not wait."""
        self._training.wait_event(pending.uploaded)
        return pending.batch

    def _upload_tensor(self, tensor: Tensor) -> Tensor:
        # `Tensor.pin_memory` fails for expanded tensors.
        pinned = torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor)
        uploaded = pinned.to(self._loading.device, non_blocking=True)
        uploaded.record_stream(self._training)  # a later upload must not reuse the memory too early
        return uploaded
