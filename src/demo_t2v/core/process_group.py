"""Keep a run with a single rank from causing torch's warnings about its process group."""

from __future__ import annotations

import atexit
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import distributed

from demo_t2v.core.launch import get_world_size


def destroy_process_group_at_exit() -> None:
    """Destroy the process group before the interpreter shuts down, if this is the only rank.

    NCCL warns about a group that is still open then. With several ranks, destroying the group can
    wait for a peer that has failed, so `exit_process` skips the interpreter's shutdown instead.
    """
    if get_world_size() == 1 and distributed.is_available():
        atexit.unregister(_destroy_process_group)  # a program may train several times
        atexit.register(_destroy_process_group)


def _destroy_process_group() -> None:
    if distributed.is_initialized():
        with suppress(RuntimeError):  # a CUDA error, which the run has already reported
            distributed.destroy_process_group()


@cache
def patch_deepspeed_barrier() -> None:
    """Make DeepSpeed's NCCL barriers name the current GPU, so that torch does not have to guess.

    DeepSpeed passes `device_id` to `init_process_group` only for several ranks, because it can
    break a single one (deepspeedai/DeepSpeed#8248).
    """
    from deepspeed.comm.torch import TorchBackend

    barrier = TorchBackend.barrier

    def barrier_on_current_gpu(
        backend: Any, group: Any = None, async_op: bool = False, device_ids: list[int] | None = None
    ) -> Any:
        if device_ids is None and distributed.get_backend(group) == "nccl":
            device_ids = [torch.cuda.current_device()]
        return barrier(backend, group, async_op, device_ids)

    TorchBackend.barrier = barrier_on_current_gpu
