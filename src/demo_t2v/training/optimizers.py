"""Optimizers, learning rate schedules and EMA."""

from __future__ import annotations

import math
from collections.abc import Mapping
from inspect import signature
from typing import Any, Final

import torch
from diffusers.training_utils import EMAModel
from torch import Tensor, nn

from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import suggest_name, warn_once
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.lion import Lion
from demo_t2v.training.muon import Muon

ELEMENTWISE_OPTIMIZERS: Final[Mapping[str, type[torch.optim.Optimizer]]] = {
    "adam": torch.optim.Adam,
    "adamax": torch.optim.Adamax,
    "adamw": torch.optim.AdamW,
    "lion": Lion,
    "nadam": torch.optim.NAdam,
    "radam": torch.optim.RAdam,
    "rmsprop": torch.optim.RMSprop,
    "sgd": torch.optim.SGD,
}
"""Optimizers that update each weight independently and therefore work on sharded weights."""
SHARED_ARGUMENTS: Final = ("lr", "betas", "eps", "weight_decay")
"""Optimizer arguments that have their own config keys."""
_OPTIONAL_STATE: Final = {
    "amsgrad": "max_exp_avg_sq",
    "centered": "grad_avg",
    "momentum": "momentum_buffer",
}
"""The state that PyTorch's optimizers keep only with an argument, and start at zero."""


def compute_lr_multiplier(config: TrainConfig, step: int) -> float:
    """Return the learning rate multiplier for `step`.

    All schedules warm up over `warmup_steps`. After the warmup, `cosine` decays to zero, while
    `constant` stays at 1 and then decays to zero over the last `decay_steps`. `one_cycle` follows
    PyTorch's OneCycleLR, whose multiplier rises from 1/25 to 1 and then falls to 1/250,000 along
    cosine curves. If `lr_floor` is set, `one_cycle` instead rises linearly from `lr_floor` to the
    peak and then falls back to `lr_floor`.
    """
    warm, floor = config.warmup_steps, config.lr_floor
    if config.lr_schedule == "one_cycle" and floor is not None:
        distance = abs(step - warm) / max(1, warm)  # from the peak, in units of warmup_steps
        return floor + (1 - floor) * max(0.0, 1 - distance)
    if config.lr_schedule == "one_cycle":
        peak, last = max(0, warm - 1), max(1, config.num_steps - 1)
        if step <= peak:
            return _interpolate_cosine(1 / 25, 1.0, step / max(1, peak))
        return _interpolate_cosine(1.0, 1 / 250_000, (step - peak) / max(1, last - peak))
    if step < warm:
        return step / max(1, warm)
    if config.lr_schedule == "constant":
        decay = config.decay_steps
        return min(1.0, (config.num_steps - step) / decay) if decay else 1.0
    progress = (step - warm) / max(1, config.num_steps - warm)
    return max(0.0, 0.5 * (1.0 + math.cos(math.pi * progress)))


def warn_about_collapsed_lr(config: TrainConfig) -> None:
    """Warn if a zero leaves `one_cycle` without a cycle, or without a learning rate after it."""
    floor, warmup = config.lr_floor, config.warmup_steps
    if config.lr_schedule != "one_cycle" or floor is None or floor == 1:
        return
    remaining = config.num_steps - max(1, 2 * warmup)
    if (floor == 0 or warmup == 0) and remaining > 1:  # a full cycle may end on the last step
        warn_once(
            f"With `lr_floor: {floor:g}` and `warmup_steps: {warmup}`, `one_cycle` holds the "
            f"learning rate at {floor * config.lr:g} for the last {remaining:,} of "
            f"{config.num_steps:,} steps. To decay from `lr` over the whole run, start a new run "
            "with `lr_schedule=cosine`."
        )


def _interpolate_cosine(start: float, end: float, fraction: float) -> float:
    return end + (start - end) / 2 * (1 + math.cos(math.pi * fraction))


def get_optimizer_defaults(name: str) -> dict[str, Any]:
    """Return the default constructor arguments of an optimizer in `ELEMENTWISE_OPTIMIZERS`."""
    _, *arguments = signature(ELEMENTWISE_OPTIMIZERS[name]).parameters.values()
    return {argument.name: argument.default for argument in arguments}


def check_optimizer(config: TrainConfig) -> None:
    """Raise ConfigError if the optimizer rejects `optimizer_args`."""
    if not config.optimizer_args:
        return
    if config.optimizer not in ELEMENTWISE_OPTIMIZERS:
        raise ConfigError(
            f"`optimizer: {config.optimizer}` does not support `optimizer_args`. Remove "
            "`optimizer_args` from the config."
        )
    known = [key for key in get_optimizer_defaults(config.optimizer) if key not in SHARED_ARGUMENTS]
    for key in config.optimizer_args:
        if key not in known:
            hint = suggest_name(key, known) if known else "remove it."
            if key in SHARED_ARGUMENTS:
                hint = "set it as a top-level key instead."
            raise ConfigError(f"`optimizer_args.{key}` is not valid for {config.optimizer}; {hint}")
    try:
        _run_trial_steps(config)
    except (AssertionError, RuntimeError, TypeError, ValueError) as error:
        raise ConfigError(
            f"Invalid `optimizer_args` for {config.optimizer} ({config.optimizer_args}): {error}"
        ) from None


def _run_trial_steps(config: TrainConfig) -> None:
    """Optimize one weight on the CPU, because PyTorch rejects some arguments only in a step."""
    if config.optimizer_args.get("capturable") and not is_cpu_training():
        arguments = {**config.optimizer_args, "capturable": False}
        config = config.model_copy(update={"optimizer_args": arguments})
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = make_optimizer(nn.Module(), [{"params": [weight]}], config)
    for _ in range(2):  # the first step only creates some of the state
        optimizer.step()


def make_optimizer(
    model: nn.Module, groups: list[dict[str, Any]], config: TrainConfig, is_offloaded: bool = False
) -> torch.optim.Optimizer:
    """Create the configured optimizer.

    If Muon is selected, embeddings, norms and biases are still trained with AdamW. In bf16
    training, Muon's orthogonalization also runs in bf16.

    AdamW is fused on CUDA, unless the optimizer `is_offloaded` or `optimizer_args` selects an
    implementation.

    For the 8-bit AdamW optimizer, see arXiv 2110.02861.
    """
    if config.optimizer != "muon":
        optimizer_class: Any = ELEMENTWISE_OPTIMIZERS.get(config.optimizer)
        if config.optimizer == "adamw8bit":
            import bitsandbytes

            optimizer_class = bitsandbytes.optim.AdamW8bit
        accepted = signature(optimizer_class).parameters
        shared = {key: getattr(config, key) for key in SHARED_ARGUMENTS if key in accepted}
        if not is_offloaded and _prefers_fused(groups, config):
            shared["fused"] = True
        optimizer: torch.optim.Optimizer = optimizer_class(
            groups, **shared, **config.optimizer_args
        )
        return optimizer
    embeddings = [m.weight for m in model.modules() if isinstance(m, nn.Embedding)]
    others = {id(weight) for weight in embeddings}
    split = []
    for group in groups:
        for matrices in (True, False):
            chosen = [
                p for p in group["params"] if (p.ndim > 1 and id(p) not in others) == matrices
            ]
            split.append(group | {"params": chosen, "matrices": matrices})
    precision = torch.bfloat16 if config.mixed_precision == "bf16" else torch.float32
    return Muon(split, config.lr, config.weight_decay, config.betas, config.eps, precision)


def _prefers_fused(groups: list[dict[str, Any]], config: TrainConfig) -> bool:
    is_chosen = config.optimizer_args.keys() & {"fused", "foreach", "differentiable"}
    on_cuda = all(weight.is_cuda for group in groups for weight in group["params"])
    return config.optimizer == "adamw" and on_cuda and not is_chosen


def adapt_loaded_state(optimizer: torch.optim.Optimizer) -> None:
    """Fit a loaded state to the optimizer's arguments, which may differ from those that saved it.

    Optional state is added or dropped, and counters move to the device that the optimizer needs.
    """
    on_device = optimizer.defaults.get("fused") or optimizer.defaults.get("capturable")
    for weight, state in optimizer.state.items():
        for key in ("step", "mu_product"):
            if isinstance(state.get(key), Tensor):
                state[key] = state[key].to(weight.device if on_device else "cpu")
        moment = state.get("exp_avg_sq", state.get("square_avg"))  # SGD adds its own state
        for argument in optimizer.defaults.keys() & _OPTIONAL_STATE:
            key = _OPTIONAL_STATE[argument]
            if not optimizer.defaults[argument]:
                state.pop(key, None)
            elif key not in state and moment is not None:
                state[key] = torch.zeros_like(moment)


def make_ema(weights: Mapping[str, Tensor], config: TrainConfig) -> EMAModel | None:
    """Create an EMA initialized from `weights`, or return None if `ema_decay` is None."""
    if config.ema_decay is None:
        return None
    # foreach saves thousands of kernel launches on a GPU, but changes the rounding on a CPU.
    on_gpu = all(weight.is_cuda for weight in weights.values())
    return EMAModel(
        weights.values(), decay=config.ema_decay, use_ema_warmup=True, power=0.75, foreach=on_gpu
    )
