"""Which features of a generation run can be combined.

The memory plan, the loader and the retry after an out-of-memory error all read `CONFLICTS`.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final, Literal

from demo_t2v.config.inference import InferenceConfig
from demo_t2v.core.errors import ConfigError

Feature = Literal[
    "compile",
    "cuda_graphs",
    "deepspeed",
    "fused_kernels",
    "lora",
    "max_memory",
    "offload_option",  # the user has chosen an offloading strategy
    "offloading",  # weights are offloaded, by that option or by the memory plan
    "quantization",  # fp8 or GGUF weights
    "automatic_plan",  # choosing the batch size and the offloading, also after an error
    "lora_swap",  # exchanging the LoRAs of a loaded model
    "model_reuse",  # keeping a loaded model for the next workload
]


@dataclass(frozen=True)
class Conflict:
    """A feature that is unavailable while any of the features in `excluded_by` is in use."""

    feature: Feature
    excluded_by: Set[Feature]
    error: str = ""
    """The message that refuses the combination. If empty, the run continues without `feature`."""


CONFLICTS: Final = (
    Conflict(
        "compile",
        {"deepspeed"},
        "--compile cannot be combined with --deepspeed-config. Remove one of them.",
    ),
    Conflict(
        "max_memory",
        {"offload_option"},
        "`max_memory` cannot be combined with `offload` because it selects the offloading "
        "strategy automatically. Remove one of the two options.",
    ),
    Conflict(
        "offloading",
        {"compile"},
        "--compile cannot be used with CPU offloading. Increase --max-memory or remove --offload.",
    ),
    Conflict(
        "deepspeed",
        {"lora", "offload_option", "max_memory"},
        "`deepspeed_config` cannot be combined with `lora`, `offload` or `max_memory`.",
    ),
    # The user or DeepSpeed places the weights, and another batch size would compile again.
    Conflict("automatic_plan", {"offload_option", "deepspeed", "compile"}),
    # LoRAs must be loaded before the model is compiled or quantized.
    Conflict("lora_swap", {"compile", "quantization"}),
    # DeepSpeed's hooks and shards cannot be removed.
    Conflict("model_reuse", {"deepspeed"}),
    # torch.compile generates its own kernels.
    Conflict("fused_kernels", {"compile"}),
    # A graph repeats the same operations on weights at fixed addresses.
    Conflict("cuda_graphs", {"compile", "deepspeed", "offloading"}),
)


def get_features(config: InferenceConfig) -> set[Feature]:
    """Return the features that the options select. Callers add those of the model and the plan."""
    is_selected: dict[Feature, bool] = {
        "compile": config.compile,
        "deepspeed": config.deepspeed_config is not None,
        "lora": bool(config.lora),
        "max_memory": config.max_memory is not None,
        "offload_option": config.offload != "none",
        "offloading": config.offload != "none",
    }
    return {feature for feature in is_selected if is_selected[feature]}


def is_available(feature: Feature, features: Set[Feature]) -> bool:
    """Return True if none of `features` excludes `feature`."""
    return not any(row.feature == feature and row.excluded_by & features for row in CONFLICTS)


def check_features(features: Set[Feature]) -> None:
    """Raise ConfigError if `features` contains a combination that is refused."""
    for row in CONFLICTS:
        if row.error and row.feature in features and row.excluded_by & features:
            raise ConfigError(row.error)
