"""Workarounds that depend on DeepSpeed's internals.

Each one has a test in `tests/training/test_engine_patches.py` that fails if DeepSpeed changes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

import torch
from packaging.version import Version
from torch import Tensor

_SCALER_PROGRESS: Final = ("cur_scale", "cur_iter", "cur_hysteresis", "last_overflow_iter")


@cache
def patch_flops_profiler() -> None:
    """Let the FLOPs profiler accept attention arguments by keyword, as diffusers passes them."""
    from deepspeed.profiling.flops_profiler import profiler

    count = profiler._attn_flops_compute
    profiler._attn_flops_compute = lambda query, key, value, *_, **__: count(query, key, value)


@cache
def patch_scalar_broadcast() -> None:
    """Let DeepSpeed broadcast scalar parameters such as CLIP's logit scale.

    DeepSpeed 0.19.8 views each parameter as bytes, which needs at least one dimension.
    """
    from deepspeed import DeepSpeedEngine, zero

    broadcast = DeepSpeedEngine._broadcast_model
    partition = zero.Init._zero_init_param  # stage 3 broadcasts once more

    def broadcast_as_vectors(engine: Any) -> None:
        scalars = [weight for weight in engine.module.parameters() if weight.ndim == 0]
        for weight in scalars:
            weight.data = weight.data.unsqueeze(0)
        broadcast(engine)
        for weight in scalars:
            weight.data = weight.data.squeeze(0)

    def partition_as_vector(context: Any, weight: Any) -> None:
        shape = weight.shape
        weight.data = weight.data.view(shape or (1,))
        partition(context, weight)
        weight.ds_shape = shape

    DeepSpeedEngine._broadcast_model = broadcast_as_vectors
    zero.Init._zero_init_param = partition_as_vector


def discard_gradients(optimizer: Any, stage: int) -> None:
    """Clear the gradients that a ZeRO optimizer has accumulated since its last step."""
    optimizer.zero_grad(set_to_none=True)
    if stage < 3:  # stages 1 and 2 would keep accumulating earlier gradients
        optimizer.all_grad_tensors.clear()
        optimizer._release_preflattened_grad_buffers()
        optimizer.averaged_gradients.clear()
        optimizer.micro_step_id = -1
        # CPU offloading tracks the gradients per parameter. DeepSpeed 0.19.8 has only one set.
        for kind in ("accumulated", "partition_only", "unpublished"):
            getattr(optimizer, f"_offload_{kind}_param_ids", set()).clear()
        if optimizer.cpu_offload:
            optimizer.reset_cpu_buffers()
    elif optimizer.offload_optimizer:
        optimizer.reset_cpu_buffers()


def reset_bias_correction(optimizer: Any) -> None:
    """Make DeepSpeed's CPU Adam compute its next bias correction from the step count.

    Its operator keeps beta^step as a running product that checkpoints do not store, so a resumed
    run would round differently. A dummy update with other betas discards the product.
    """
    from deepspeed.ops.adam import DeepSpeedCPUAdam

    if type(optimizer) is DeepSpeedCPUAdam:
        options = (1, 0.0, 0.0, 0.0, 1.0, 0.0, True)  # step, lr, betas, eps, decay, bias correction
        tensors = torch.zeros(4, 1, device="cpu")  # weight, gradient and both moments
        optimizer.ds_opt_adam.adam_update(optimizer.opt_id, *options, *tensors)


def set_fp32_weight(weight: Tensor, value: Tensor, stage: int, rank: int) -> None:
    """Copy this rank's shard of the full tensor `value` to the master copy of `weight`."""
    from deepspeed import utils

    if stage < 3:
        utils.safe_set_full_fp32_param(weight, value)
        return
    # In stage 3, that function fails unless the size is divisible by the number of processes.
    shard = torch.zeros_like(utils.safe_get_local_fp32_param(weight))
    owned = value.flatten()[rank * len(shard) : (rank + 1) * len(shard)]
    shard[: len(owned)] = owned
    utils.safe_set_local_fp32_param(weight, shard)


def finish_failed_save(optimizer: Any, stage: int) -> None:
    """Join the collectives at the end of `save_checkpoint`, in which the other ranks wait."""
    from deepspeed import __version__, comm

    if stage == 3:
        optimizer.checkpoint_event_epilogue()
    if Version(__version__).release >= (0, 20):
        comm.barrier()  # precedes the update of the `latest` file
    comm.barrier()


@contextmanager
def keep_optimizer_options(optimizer: Any) -> Iterator[None]:
    """Keep the configured options while a checkpoint is loaded into a ZeRO optimizer.

    DeepSpeed restores options such as the weight decay, gradient clipping and loss scaling, but
    the user may have changed them since the checkpoint.
    """
    groups = [
        {key: value for key, value in group.items() if key not in ("params", "step")}
        for group in optimizer.param_groups
    ]
    clipping = optimizer.clip_grad
    scaler = optimizer.loss_scaler
    yield
    for group, configured in zip(optimizer.param_groups, groups, strict=True):
        group.update(configured)
    if scaler.dynamic and optimizer.loss_scaler.dynamic:
        for name in _SCALER_PROGRESS:
            setattr(scaler, name, getattr(optimizer.loss_scaler, name))
    optimizer.clip_grad = clipping
    optimizer.loss_scaler = scaler
    optimizer.dynamic_loss_scale = scaler.dynamic
