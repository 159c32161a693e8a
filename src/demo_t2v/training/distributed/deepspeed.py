"""The engine for DeepSpeed's ZeRO."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor
from torch.distributed import get_default_backend_for_device

from demo_t2v.config import ConfigError
from demo_t2v.core.build_tools import warn_of_locks
from demo_t2v.core.devices import process_device
from demo_t2v.core.launch import local_rank, set_default_environment, world_size
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.distributed.base import COLLECTIVE_TIMEOUT, Engine
from demo_t2v.training.distributed.deepspeed_config import Schedule, complete_settings
from demo_t2v.training.distributed.model_weights import (
    materialise,
    named_weights,
    trained_parameters,
)
from demo_t2v.training.optimizers import make_average, make_optimizer
from demo_t2v.training.requirements import compiles_adam
from demo_t2v.training.task import Task

_log = logging.getLogger(__name__)
TAG: Final = "deepspeed"
"""DeepSpeed's folder in a checkpoint."""


def make_deepspeed_engine(task: Task, config: TrainConfig) -> Engine:
    """Join DeepSpeed's process group and make the engine. Raises ConfigError."""
    from accelerate import Accelerator, DeepSpeedPlugin
    from accelerate.utils import InitProcessGroupKwargs
    from deepspeed.profiling.flops_profiler import profiler

    if config.fsdp:
        raise ConfigError("fsdp and deepspeed_config: both shard the model; choose one")
    if config.optimizer != "adamw":
        raise ConfigError(
            f"optimizer: {config.optimizer} needs full matrices, but DeepSpeed shards them; "
            "write adamw"
        )
    settings, schedule = complete_settings(config, world_size())
    stage = settings["zero_optimization"]["stage"]
    if stage == 3 and config.ema_decay is not None:
        raise ConfigError("ema_decay: does not work with ZeRO stage 3; write ema_decay: null")
    set_default_environment()
    if local_rank() == 0:
        warn_of_locks()
    os.environ.pop("ACCELERATE_USE_CPU", None)  # it would disable DeepSpeed
    count = profiler._attn_flops_compute
    # diffusers names the arguments of an attention, which the profiler in the JSON does not expect.
    profiler._attn_flops_compute = lambda query, key, value, *_, **__: count(query, key, value)
    backend = get_default_backend_for_device(process_device())
    accelerator = Accelerator(
        deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=settings),
        gradient_accumulation_steps=config.gradient_accumulation,
        mixed_precision=config.mixed_precision,
        kwargs_handlers=[InitProcessGroupKwargs(backend=backend, timeout=COLLECTIVE_TIMEOUT)],
    )
    return DeepSpeedEngine(task, config, accelerator, stage, schedule)


def full_precision(weight: Tensor) -> Tensor:
    """A trained weight in float32, from all processes. Collective."""
    from deepspeed.utils import safe_get_full_fp32_param

    full: Tensor = safe_get_full_fp32_param(weight)
    return full


class DeepSpeedEngine(Engine):
    """Several processes that shard the optimizer state (ZeRO-1), gradients (2) and weights (3)."""

    def __init__(
        self,
        task: Task,
        config: TrainConfig,
        accelerator: Any,
        stage: int,
        schedule: Schedule | None,
    ) -> None:
        super().__init__(task, config, accelerator)
        self.kind = f"ZeRO stage {stage}"
        self.stage = stage
        self.schedule = schedule
        self.is_finite = True
        """Whether the losses of the step are finite, so far."""

    def wrap(self) -> None:
        from transformers.integrations.deepspeed import unset_hf_deepspeed_config

        self.task.model.to(self.device)
        self.parameters = dict(trained_parameters(self.task.model))
        # DeepSpeed rounds all weights to the mixed precision. It keeps the trained ones in float32.
        self.rounds = self.config.mixed_precision != "no"
        self.frozen = {
            name: weight.detach().to("cpu", copy=True)
            for name, weight in named_weights(self.task.model)
            if self.rounds and self.main and name not in self.parameters
        }
        self.average = make_average(self.parameters, self.config)  # before DeepSpeed rounds them
        groups = self.task.parameter_groups()
        optimizer = make_optimizer(self.task.model, groups, self.config)
        self.base_rates = [group["lr"] for group in optimizer.param_groups]
        if self.main and compiles_adam(self.config):
            _log.warning(
                "DeepSpeed compiles its Adam for the CPU, once on this machine; this may take "
                "five minutes"
            )
        self.module, self.optimizer = self.accelerator.prepare(self.loss_module, optimizer)
        self.module.train()
        # Else transformers would shard what it loads later, for the data.
        unset_hf_deepspeed_config()  # type: ignore[no-untyped-call]

    def set_learning_rates(self, step: int) -> dict[str, float]:
        rates = super().set_learning_rates(step)
        if self.schedule is None:
            return rates
        factor, betas = self.schedule(step)  # the JSON's scheduler replaces the YAML's
        for group, rate in zip(self.optimizer.param_groups, self.base_rates, strict=True):
            group["lr"], group["betas"] = rate * factor, betas
        return self.learning_rates()

    @contextmanager
    def micro_batch(self, last: bool) -> Iterator[None]:
        self.module.set_gradient_accumulation_boundary(last)
        yield

    def backward(self, loss: Tensor) -> None:
        # DeepSpeed cannot discard the gradients of a whole step, so the processes agree before.
        self.is_finite = self.is_finite and math.isfinite(self.mean(loss.detach())[0])
        if self.is_finite:
            self.module.backward(loss)  # divides by the number of micro-batches

    def step(self, loss: float) -> float | None:  # noqa: ARG002
        if not self.is_finite:
            self.is_finite = True
            self.zero_grad()
            return None
        self.module.step()
        norm = float(self.module.get_global_grad_norm())
        return norm if self.module.was_step_applied() and math.isfinite(norm) else None

    def update_average(self) -> None:
        if self.average is not None:
            weights: list[Tensor] = list(self.parameters.values())
            if self.rounds:  # EMAModel copies what has no gradient
                weights = [full_precision(weight).requires_grad_() for weight in weights]
            self.average.step(weights)

    @torch.no_grad()
    def check(self, batch: Any) -> float:
        loss, _ = self.loss(batch)  # without its gradient, which could not be discarded
        return self.mean(loss)[0]

    def zero_grad(self) -> None:
        sharded = self.module.optimizer
        sharded.zero_grad(set_to_none=True)
        if self.stage < 3:  # stages 1 and 2 would add to the gradients of earlier micro-batches
            sharded.all_grad_tensors.clear()
            sharded.micro_step_id = -1

    def weights(self, frozen: bool = True) -> dict[str, Tensor]:
        from deepspeed.runtime.zero import GatheredParameters

        def full_weights() -> Iterator[tuple[str, Tensor]]:
            for name, weight in named_weights(self.task.model, frozen):
                if name in self.parameters:
                    yield name, full_precision(weight)
                elif self.rounds:
                    yield name, self.frozen.get(name, weight)  # only the main process needs them
                else:
                    with GatheredParameters([weight], enabled=self.stage == 3):
                        yield name, weight.detach().clone()

        return self._gather(full_weights())

    def optimizer_state(self) -> dict[str, Tensor]:
        return {}  # see `save_extra_state`

    def save_extra_state(self, folder: Path) -> None:
        self.module.save_checkpoint(
            str(folder), tag=TAG, save_latest=False, exclude_frozen_parameters=True
        )

    def load_extra_state(self, folder: Path) -> None:
        self.module.load_checkpoint(str(folder), tag=TAG, load_module_strict=False)

    def _unwrap(self) -> None:
        self.module.destroy()
        materialise(self.task.model)
