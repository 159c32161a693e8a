"""Select the training engine for a config."""

from __future__ import annotations

import os

import torch

from demo_t2v.core.devices import get_process_device, is_cpu_training, set_process_device
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.host_resources import count_cpus
from demo_t2v.core.launch import get_local_rank, get_local_world_size, get_world_size
from demo_t2v.core.nodes import COLLECTIVE_TIMEOUT
from demo_t2v.core.process_group import destroy_process_group_at_exit
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig
from demo_t2v.training.distributed.base import Engine, ShardedEngine
from demo_t2v.training.distributed.deepspeed import make_deepspeed_engine
from demo_t2v.training.distributed.deepspeed_config import (
    build_deepspeed_settings,
    get_loss_scaling,
    get_zero_stage,
)
from demo_t2v.training.distributed.threads import ThreadedEngine
from demo_t2v.training.optimizers import ELEMENTWISE_OPTIMIZERS, check_optimizer
from demo_t2v.training.requirements import check_requirements
from demo_t2v.training.task import Task


def check_engine_options(config: TrainConfig) -> None:
    """Raise ConfigError if the optimizer, precision and sharding options are incompatible."""
    check_optimizer(config)
    if config.mixed_precision == "fp16" and is_cpu_training():
        raise ConfigError(
            "`mixed_precision: fp16` requires a GPU. Set `mixed_precision` to `bf16` or `no`."
        )
    if config.fsdp and config.deepspeed_config is not None:
        raise ConfigError(
            "`fsdp` and `deepspeed_config` cannot be combined. Pass `fsdp=false` or "
            "`deepspeed_config=null`."
        )
    stage, uses_fsdp = get_zero_stage(config), config.fsdp and get_world_size() > 1
    if stage and (torch.device(get_process_device()).index or 0) > get_local_rank():
        raise ConfigError(
            "DeepSpeed selects the GPU by local rank. Remove the index from --device, and select "
            "the GPU with CUDA_VISIBLE_DEVICES."
        )
    if (stage or uses_fsdp) and config.optimizer not in ELEMENTWISE_OPTIMIZERS:
        raise ConfigError(
            f"`optimizer: {config.optimizer}` needs full weight matrices, but "
            f"{'FSDP' if uses_fsdp else 'DeepSpeed'} shards them. Set `optimizer: adamw`."
        )
    if stage == 3 and config.ema_decay is not None:
        raise ConfigError("`ema_decay` is not supported with ZeRO stage 3. Set `ema_decay: null`.")
    if uses_fsdp and config.mixed_precision == "fp16":
        raise ConfigError(
            "`mixed_precision: fp16` is not supported with FSDP. Set `mixed_precision` to `bf16` "
            "or `no`."
        )


def make_engine(task: Task, config: TrainConfig) -> Engine:
    """Create the engine, joining the process group if a launcher started several processes.

    ZeRO stage 0 does not shard anything, so a DeepSpeed JSON that selects stage 0 gets the DDP
    engine, configured with the JSON's settings.

    Raises ConfigError if a package is missing or the options are incompatible.
    """
    check_requirements(config)
    check_engine_options(config)
    set_process_device()  # accelerate uses the current GPU
    from accelerate import Accelerator
    from accelerate.utils import InitProcessGroupKwargs

    for name in ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_FSDP"):
        os.environ.pop(name, None)  # the config selects the engine, not the launcher
    if config.threads:
        torch.set_num_threads(config.threads)
    destroy_process_group_at_exit()
    if get_zero_stage(config):
        return make_deepspeed_engine(task, config)
    accelerator = Accelerator(
        cpu=is_cpu_training(),
        mixed_precision="no",
        kwargs_handlers=[InitProcessGroupKwargs(timeout=COLLECTIVE_TIMEOUT)],
    )
    if is_cpu_training() and get_world_size() > 1 and "OMP_NUM_THREADS" not in os.environ:
        # accelerate has divided all cores of the node among the ranks, whatever the job may use.
        cores = max(1, count_cpus() // get_local_world_size())
        torch.set_num_threads(config.threads or min(cores, torch.get_num_threads()))
    if config.deepspeed_config is not None:
        settings, schedule = build_deepspeed_settings(config, get_world_size())
        return Engine(task, config, accelerator, schedule, get_loss_scaling(settings))
    is_one_cpu_process = is_cpu_training() and accelerator.num_processes == 1
    if is_one_cpu_process and isinstance(config, DenoiserTrainConfig) and config.parallel_threads:
        return ThreadedEngine(task, config, accelerator)
    if not config.fsdp or accelerator.num_processes == 1:
        return Engine(task, config, accelerator)
    if any(weight.ndim == 0 for weight in task.model.parameters()):
        raise ConfigError(
            "FSDP cannot shard scalar parameters such as CLIP's logit scale. Set `fsdp: false`."
        )
    return ShardedEngine(task, config, accelerator)
