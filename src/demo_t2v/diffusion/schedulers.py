"""Scheduler construction and validation, and the DDIM variant used by the official code."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, get_args

import torch
from diffusers import (
    DDPMScheduler,
    DPMSolverMultistepScheduler,
    EulerAncestralDiscreteScheduler,
    EulerDiscreteScheduler,
    FlowMatchEulerDiscreteScheduler,
    FlowMatchHeunDiscreteScheduler,
    HeunDiscreteScheduler,
    LCMScheduler,
    UniPCMultistepScheduler,
)
from diffusers.schedulers.scheduling_ddim import DDIMScheduler  # so that mypy sees its methods
from diffusers.schedulers.scheduling_utils import SchedulerMixin

from demo_t2v.core.messages import warn_once
from demo_t2v.diffusion.noise import PredictionType

_USUAL_STEPS: Final = 50
_SCHEDULER_CLASSES: Final[dict[str, Any]] = {
    "dpm++": DPMSolverMultistepScheduler,  # arXiv 2211.01095
    "ddim": DDIMScheduler,  # arXiv 2010.02502
    "unipc": UniPCMultistepScheduler,  # arXiv 2302.04867
    "euler": EulerDiscreteScheduler,  # arXiv 2206.00364, algorithm 2 without noise
    "euler_a": EulerAncestralDiscreteScheduler,
    "heun": HeunDiscreteScheduler,  # arXiv 2206.00364, algorithm 1
    "lcm": LCMScheduler,  # arXiv 2310.04378
    "ddpm": DDPMScheduler,  # arXiv 2006.11239
}
_FLOW_SCHEDULER_CLASSES: Final[dict[str, Any]] = {
    "dpm++": DPMSolverMultistepScheduler,
    "unipc": UniPCMultistepScheduler,
    "euler": FlowMatchEulerDiscreteScheduler,  # arXiv 2403.03206
    "heun": FlowMatchHeunDiscreteScheduler,
}
"""Flow matching schedulers. Stochastic schedulers are omitted because the diffusers pipelines do
not pass a generator to `scheduler.step`.
"""
_CONFIG_OVERRIDES: Final[dict[str, Any]] = {
    "clip_sample": False,  # latents are not limited to [-1, 1]
    "thresholding": False,
    "algorithm_type": "dpmsolver++",
    "final_sigmas_type": "zero",
    "lower_order_final": True,
}
"""Config overrides for `make_scheduler`.

Each override applies only if the scheduler class or the saved config has that option.
"""
_NOISE_PROCESS_KEYS: Final = (
    "prediction_type",
    "num_train_timesteps",
    "beta_schedule",
    "beta_start",
    "beta_end",
)
_NO_SAMPLE_PREDICTION: Final = (
    "DPMSolverSDEScheduler",
    "EulerAncestralDiscreteScheduler",
    "KDPM2AncestralDiscreteScheduler",
    "KDPM2DiscreteScheduler",
    "PNDMScheduler",
)
"""Schedulers for which diffusers does not implement `prediction_type="sample"`."""


# diffusers looks up the loading methods through SchedulerMixin, so this module must expose that
# base class.
class ModelScopeDDIMScheduler(DDIMScheduler, SchedulerMixin):
    """DDIM with the timestep spacing of ModelScopeT2V and DEMO (arXiv 2308.06571, 2410.24219).

    With `stride = num_train_timesteps // num_inference_steps`, the timesteps are 1, 1 + stride, ...
    up to `num_train_timesteps`, in descending order. If `num_train_timesteps` is not a multiple of
    the number of steps, this spacing produces more timesteps than requested and starts at a higher
    timestep than the diffusers DDIM scheduler does. For example, 30 steps yield 31 timesteps
    starting at 991.
    """

    def set_timesteps(
        self, num_inference_steps: int, device: str | torch.device | None = None
    ) -> None:
        """Set the timesteps for inference.

        Raises:
            ValueError: If `num_inference_steps` exceeds `num_train_timesteps`.
        """
        super().set_timesteps(num_inference_steps, device)
        count = self.config.num_train_timesteps
        timesteps = 1 + torch.arange(0, count, count // num_inference_steps, device=device)
        self.timesteps = timesteps.clamp(max=count - 1).flip(0)


class TrailingFlowMatchEulerScheduler(FlowMatchEulerDiscreteScheduler):
    """An Euler scheduler with Wan's noise levels: 1, (N - 1) / N, ..., 1 / N before shifting.

    By contrast, the standard diffusers Euler scheduler spaces its N noise levels evenly from 1 to
    almost 0. With 4 steps and a shift of 5, that spacing gives the timesteps 1000, 910, 717 and 24,
    whereas few-step LoRAs expect 1000, 937.5, 833.3 and 625.
    """

    def set_timesteps(
        self, num_inference_steps: int | None = None, device: Any = None, **options: Any
    ) -> None:
        """Set the timesteps for inference. Explicit `sigmas` or `timesteps` take precedence."""
        if (steps := num_inference_steps) and not options.keys() & {"sigmas", "timesteps"}:
            options["sigmas"] = [step / steps for step in range(steps, 0, -1)]
        super().set_timesteps(num_inference_steps, device, **options)


class TrailingFlowMatchHeunScheduler(FlowMatchHeunDiscreteScheduler):
    """A Heun scheduler with the noise levels of `TrailingFlowMatchEulerScheduler`."""

    def set_timesteps(self, num_inference_steps: int, device: Any = None) -> None:
        """Set the timesteps for inference."""
        self.sigma_min = 1 / num_inference_steps  # this class does not accept `sigmas`
        super().set_timesteps(num_inference_steps, device)


_TRAILING_SCHEDULER_CLASSES: Final[dict[str, Any]] = {
    "euler": TrailingFlowMatchEulerScheduler,
    "heun": TrailingFlowMatchHeunScheduler,
}


def make_scheduler(name: str, config: Mapping[str, Any]) -> SchedulerMixin:
    """Create the scheduler `name`, using the noise schedule from another scheduler's config.

    The new scheduler keeps the betas, `num_train_timesteps`, `prediction_type` and
    `timestep_spacing` from `config`, and never clips latents. However, `leading` spacing becomes
    `trailing`, because it would skip the noisiest timesteps.

    Raises:
        ValueError: If `name` is unknown, or if `config` describes a process that is not
            variance-preserving, such as flow matching or EDM.
    """
    if name not in _SCHEDULER_CLASSES:
        raise ValueError(
            f"Unknown scheduler {name!r}. Choose one of: {', '.join(_SCHEDULER_CLASSES)}."
        )
    if "beta_schedule" not in config:
        raise _make_incompatible_process_error(config.get("_class_name", "(unnamed)"))
    scheduler_class = _SCHEDULER_CLASSES[name]
    accepted = _get_parameters(scheduler_class.__init__).keys() | config.keys()
    options = {key: value for key, value in _CONFIG_OVERRIDES.items() if key in accepted}
    if config.get("timestep_spacing") == "leading":
        options["timestep_spacing"] = "trailing"
    # diffusers would reset the keys listed in this entry to the new class's defaults.
    known = {key: value for key, value in config.items() if key != "_use_default_values"}
    scheduler: SchedulerMixin = scheduler_class.from_config(known | options)
    check_scheduler(scheduler)
    return scheduler


def disable_clipping_in_config(scheduler: Any) -> None:
    """Add `clip_sample=False` to the config of a scheduler that lacks this option.

    Latents are not limited to [-1, 1], but some schedulers clip them by default. The added entry
    prevents clipping in schedulers that are later created with `from_config`.
    """
    if "clip_sample" not in _get_parameters(type(scheduler).__init__):
        scheduler.register_to_config(clip_sample=False)


def make_flow_scheduler(name: str, own: Any, timestep_spacing: str | None = None) -> SchedulerMixin:
    """Create the flow matching scheduler `name` with the same shift as the model's scheduler.

    The `euler` and `heun` schedulers use trailing timestep spacing, unless `timestep_spacing` is
    "linspace".
    """
    scheduler_class = _FLOW_SCHEDULER_CLASSES[name]
    if timestep_spacing != "linspace":
        scheduler_class = _TRAILING_SCHEDULER_CLASSES.get(name, scheduler_class)
    shift = own.config[get_flow_shift_key(own)]
    options = {
        "num_train_timesteps": own.config.num_train_timesteps,
        "prediction_type": "flow_prediction",
        "use_flow_sigmas": True,
        "flow_shift": shift,
        "shift": shift,
    }
    accepted = _get_parameters(scheduler_class.__init__)
    scheduler: SchedulerMixin = scheduler_class(
        **{key: options[key] for key in options if key in accepted}
    )
    return scheduler


def get_flow_shift_key(scheduler: Any) -> str:
    """Return the name of the config option that holds the scheduler's flow matching shift.

    Raises:
        ValueError: If the scheduler does not use a constant shift.
    """
    config = scheduler.config
    known = _get_parameters(type(scheduler).__init__)
    names = [name for name in ("shift", "flow_shift") if name in known]
    if not names or config.get("use_dynamic_shifting") or not config.get("use_flow_sigmas", True):
        raise ValueError(
            f"{type(scheduler).__name__} is not configured with a constant shift, so `flow_shift` "
            "cannot be applied. Remove the option."
        )
    return names[0]


def get_noise_process_config(scheduler: Any) -> dict[str, Any]:
    """Return the scheduler config entries that define the training noise process."""
    return {key: scheduler.config.get(key) for key in _NOISE_PROCESS_KEYS}


def check_scheduler(scheduler: Any, noise: Mapping[str, Any] | None = None) -> None:
    """Raise ValueError if the scheduler uses the wrong noise process or would clip the latents.

    `noise` describes the noise process that the model was trained with, as returned by
    `get_noise_process_config`. If `noise` is None, any variance-preserving process is accepted.
    """
    name = type(scheduler).__name__
    config = scheduler.config
    prediction_type = config.get("prediction_type")
    required = {
        key
        for key, value in _get_parameters(scheduler.step).items()
        if value.default is value.empty and value.kind is value.POSITIONAL_OR_KEYWORD
    }
    if (
        not hasattr(scheduler, "alphas_cumprod")
        or prediction_type not in get_args(PredictionType)
        or config.get("use_flow_sigmas")
        or not required <= {"model_output", "timestep", "sample"}
        or "Inverse" in name
    ):
        raise _make_incompatible_process_error(name)
    for key, value in (noise or {}).items():
        if config.get(key) != value:
            raise ValueError(
                f"Scheduler {name} has {key}={config.get(key)}, but the model was trained with "
                f"{value}. Create it with {name}.from_config(), passing the model's scheduler "
                "config."
            )
    if prediction_type == "sample" and name in _NO_SAMPLE_PREDICTION:
        raise ValueError(
            f"Scheduler {name} does not support models with prediction_type=sample. Use another "
            "scheduler, such as DDPMScheduler (`ddpm`) for stochastic sampling."
        )
    for option in ("clip_sample", "thresholding"):
        if config.get(option):
            raise ValueError(
                f"Scheduler {name} has {option}=True, which would clip the latents. Create it with "
                f"{option}=False."
            )
    last = (config.get("lower_order_final"), config.get("final_sigmas_type"))
    if name == "UniPCMultistepScheduler" and last == (False, "zero"):
        raise ValueError(
            f"Scheduler {name} with lower_order_final=False divides by zero in the last step. "
            "Create it with lower_order_final=True."
        )


def _warn_about_skipped_noise(scheduler: Any, steps: int) -> None:
    """Warn if a scheduler that the caller built has rounded its `leading` stride down too far."""
    if steps <= _USUAL_STEPS or scheduler.config.get("timestep_spacing") != "leading":
        return
    first, count = int(scheduler.timesteps[0]), scheduler.config.num_train_timesteps
    if first < 0.91 * count:
        warn_once(
            f"With {steps:,} steps, the `leading` spacing of {type(scheduler).__name__} starts at "
            f"timestep {first} of {count:,} and skips the noisiest ones. Create it with "
            'timestep_spacing="trailing".'
        )


def set_timesteps(scheduler: Any, steps: int, timesteps: Sequence[int] | None = None) -> None:
    """Configure the scheduler for `steps` steps, or for custom `timesteps` if given.

    The schedule stays on the CPU, so that looking up a timestep does not wait for the GPU.

    Raises:
        ValueError: If the scheduler does not support custom timesteps, if `timesteps` is not
            strictly decreasing within [0, num_train_timesteps), or if DDIM does not support the
            requested number of steps.
    """
    name = type(scheduler).__name__
    count = scheduler.config.num_train_timesteps
    device = torch.device("cpu")
    if timesteps is None:
        scheduler.set_timesteps(steps, device=device)
        if type(scheduler) is DDIMScheduler and scheduler.config.timestep_spacing == "trailing":
            scheduler.timesteps = _make_ddim_timesteps(steps, count).to(device)
        _warn_about_skipped_noise(scheduler, steps)
        return
    if "timesteps" not in _get_parameters(scheduler.set_timesteps):
        raise ValueError(
            f"{name} does not support custom `timesteps`. Pass `num_inference_steps`, or use "
            "EulerDiscreteScheduler or DPMSolverMultistepScheduler."
        )
    values = [int(step) for step in timesteps]
    decreasing = all(first > second for first, second in pairwise(values))
    if not values or not decreasing or values[0] >= count or values[-1] < 0:
        raise ValueError(
            f"`timesteps` must be strictly decreasing and between 0 and {count - 1}, but got "
            f"{values}."
        )
    scheduler.set_timesteps(timesteps=values, device=device)


def _make_ddim_timesteps(steps: int, count: int) -> torch.Tensor:
    """Return `steps` descending DDIM timesteps, with a stride of `count // steps`.

    The last timestep is `stride - 1`. DDIM in diffusers always advances by exactly one stride. If
    `count` is not a multiple of `steps`, the default trailing timesteps can be more than one stride
    apart, which leaves residual noise in the video.

    Raises:
        ValueError: If the first timestep would be too far from pure noise.
    """
    stride = count // steps
    if stride * steps < 0.9 * count:
        raise ValueError(
            f"DDIM cannot space {steps} steps evenly over {count} training timesteps. Set "
            f"`num_inference_steps` to {count // (stride + 1)} or {count // stride}."
        )
    return torch.arange(steps, 0, -1) * stride - 1


def get_step_kwargs(
    scheduler: Any,
    generator: torch.Generator | list[torch.Generator] | None,
    eta: float | None,
) -> dict[str, Any]:
    """Return `generator` and `eta` as keyword arguments, if `scheduler.step` accepts them.

    `eta` scales the noise that DDIM adds at each step (arXiv 2010.02502, eq. 16). A value of 0 is
    deterministic, and 1 is equivalent to DDPM.

    Raises:
        ValueError: If `eta` is outside [0, 1], or is nonzero for a scheduler that does not use it.
    """
    if eta is not None and not 0 <= eta <= 1:
        raise ValueError(f"`eta` must be between 0 and 1, but got {eta}.")
    accepted = _get_parameters(scheduler.step)
    if eta and "eta" not in accepted:
        raise ValueError(
            f"{type(scheduler).__name__} does not support `eta`. Remove the option or use "
            "DDIMScheduler."
        )
    options = {"generator": generator, "eta": eta}
    return {key: value for key, value in options.items() if key in accepted and value is not None}


def _make_incompatible_process_error(name: str) -> ValueError:
    return ValueError(
        f"Scheduler {name} is incompatible with this model, which needs a variance-preserving "
        "process (not flow matching or EDM). Choose a class from "
        "`pipe.scheduler.compatibles` and call its `from_config(pipe.scheduler.config)`."
    )


def _get_parameters(function: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Return the parameters of a function or bound method by name."""
    return dict(inspect.signature(function).parameters)
