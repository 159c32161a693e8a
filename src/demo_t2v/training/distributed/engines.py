"""Select the training engine for a config."""

from __future__ import annotations

import os

import torch

from demo_t2v.config import ConfigError
from demo_t2v.core.devices import trains_on_cpu
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.distributed.base import COLLECTIVE_TIMEOUT, Engine, ShardedEngine
from demo_t2v.training.distributed.deepspeed import make_deepspeed_engine
from demo_t2v.training.requirements import check_requirements
from demo_t2v.training.task import Task


def make_engine(task: Task, config: TrainConfig) -> Engine:
    """Create the engine, joining the process group if a launcher started several processes.

    Raises ConfigError if a package is missing or the options are incompatible.
    """
    check_requirements(config)
    from accelerate import Accelerator
    from accelerate.utils import InitProcessGroupKwargs

    for name in ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_FSDP"):
        os.environ.pop(name, None)  # the config selects the engine, not the launcher
    if config.threads:
        torch.set_num_threads(config.threads)
    if config.mixed_precision == "fp16" and trains_on_cpu():
        raise ConfigError("mixed_precision: fp16 requires a GPU. Set it to bf16 or no.")
    if config.deepspeed_config is not None:
        return make_deepspeed_engine(task, config)
    accelerator = Accelerator(
        cpu=trains_on_cpu(),
        mixed_precision="no",
        kwargs_handlers=[InitProcessGroupKwargs(timeout=COLLECTIVE_TIMEOUT)],
    )
    if not config.fsdp or accelerator.num_processes == 1:
        return Engine(task, config, accelerator)
    if config.optimizer != "adamw":
        raise ConfigError(
            f"optimizer: {config.optimizer} needs full weight matrices, but FSDP shards them. Set "
            "optimizer: adamw."
        )
    if any(weight.ndim == 0 for weight in task.model.parameters()):
        raise ConfigError(
            "FSDP cannot shard scalar parameters such as CLIP's logit scale. Set fsdp: false."
        )
    if config.mixed_precision == "fp16":
        raise ConfigError("mixed_precision: fp16 is not supported with FSDP. Set it to bf16 or no.")
    return ShardedEngine(task, config, accelerator)
