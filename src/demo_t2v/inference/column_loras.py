"""Keep what follows from the LoRAs' names and strengths equal in the columns of a comparison."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from demo_t2v.backbones.specs import LTX_FAMILIES, get_spec
from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import LoraOptions
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import inform
from demo_t2v.inference.axes import Axis
from demo_t2v.loaders.sources import locate
from demo_t2v.weights.checkpoint_defaults import find_ltx_lora_defaults
from demo_t2v.weights.expert_names import find_lora_experts
from demo_t2v.weights.resolve import ModelFiles, resolve_for_config

_SAMPLING_KEYS: Final = ("num_inference_steps", "guidance_scale")
_LORA_KEYS: Final = ("lora", "lora_strength", "lora_expert")


def list_experts(config: InferenceConfig, requested: Sequence[str | None]) -> list[str]:
    """List the expert of each LoRA, which follows from its name unless it is `requested`."""
    if not _has_experts(config):
        return [expert or "both" for expert in requested]
    return [expert or "both" for expert in find_lora_experts(_find_files(config), requested)]


def share_experts(configs: Sequence[InferenceConfig], count: int) -> list[InferenceConfig]:
    """Apply the first `count` LoRAs, which all columns have, to the same experts in all of them.

    A name such as `ink-low-studio` selects an expert only in a column that also has its partner.
    """
    columns = {
        index: list_experts(config, [lora.expert for lora in config.loras])
        for index, config in enumerate(configs)
        if _has_experts(config)
    }
    shared = [
        next((own[number] for own in columns.values() if own[number] != "both"), "both")
        for number in range(count)
    ]
    results = [*configs]
    for index, own in columns.items():
        if own[:count] != shared:
            options = {"lora_expert": [*shared, *own[count:]]}
            results[index] = load(InferenceConfig, configs[index], (), options)
    return results


def assign_experts(axes: Sequence[Axis], experts: Sequence[str]) -> list[Axis]:
    """Give the varied LoRAs the `experts` that the user chose: one for all, or one for each."""
    if any(axis.key == "lora_expert" for axis in axes):
        raise ConfigError(
            "The expert of the varied LoRAs is both set and varied. Move it from --lora-expert "
            "into the list of --vary."
        )
    return [_assign_to_values(axis, experts) if axis.key == "lora" else axis for axis in axes]


def _assign_to_values(axis: Axis, experts: Sequence[str]) -> Axis:
    values = [*axis.values]
    indices = [index for index, value in enumerate(values) if value.options.get("lora")]
    if len(experts) == 1:
        experts = [*experts] * len(indices)
    if len(experts) != len(indices):
        raise ConfigError(
            "After one --lora-expert per --lora, expected one for all varied LoRAs or one for each "
            f"({len(indices)}), but got {len(experts)}."
        )
    for index, expert in zip(indices, experts, strict=True):
        options = {**values[index].options, "lora_expert": expert}
        values[index] = replace(values[index], options=options)
    return replace(axis, values=values)


def check_varied_experts(configs: Sequence[InferenceConfig], shared: Sequence[LoraOptions]) -> None:
    """Raise ConfigError if the varied LoRAs, which follow the `shared` ones, differ in experts."""
    columns = {
        config.loras[-1].source: list_experts(config, [lora.expert for lora in config.loras])
        for config in configs
        if _has_experts(config)
    }
    varied = {source: experts[-1] for source, experts in columns.items()}
    if len({*varied.values()}) < 2:
        return
    examples = {expert: source for source, expert in reversed(varied.items())}
    found = ", ".join(f"{expert} for {source}" for expert, source in reversed(examples.items()))
    first = next(iter(columns.values()))
    untyped = [expert for lora, expert in zip(shared, first, strict=False) if not lora.expert]
    common = next(expert for expert in varied.values() if expert != "both")
    raise ConfigError(
        f"The names of the varied LoRAs select different experts ({found}). To compare them on one "
        f"expert, add `{_format_experts([*untyped, common])}`. To keep these experts, add "
        f"`{_format_experts([*untyped, *varied.values()])}`."
    )


def _format_experts(experts: Sequence[str]) -> str:
    return " ".join(f"--lora-expert {expert}" for expert in experts)


def share_distilled_settings(configs: Sequence[InferenceConfig]) -> list[InferenceConfig]:
    """Give all columns of a strength sweep the defaults of an LTX distillation LoRA at strength 1.

    Columns that differ in more than their LoRAs, such as in the number of steps, stay different.
    """
    results = [*configs]
    groups: dict[str, list[int]] = {}
    for index, config in enumerate(configs):
        groups.setdefault(config.model_dump_json(exclude={*_LORA_KEYS}), []).append(index)
    for indices in groups.values():
        distilled = [configs[index] for index in indices if _has_lora_defaults(configs[index])]
        if not distilled or all(getattr(distilled[0], key) is not None for key in _SAMPLING_KEYS):
            continue
        resolved = resolve_for_config(distilled[0]).resolve_config(distilled[0])
        options = {key: getattr(resolved, key) for key in _SAMPLING_KEYS}
        inform("All LoRA strengths use the same steps and guidance as strength 1.")
        for index in indices:
            results[index] = load(InferenceConfig, configs[index], (), options)
    return results


def _has_lora_defaults(config: InferenceConfig) -> bool:
    if not config.loras or get_spec(_read_index(config), config.model).family not in LTX_FAMILIES:
        return False
    strengths = [lora.strength for lora in config.loras]
    return find_ltx_lora_defaults(zip(_find_files(config), strengths, strict=True)) is not None


def _has_experts(config: InferenceConfig) -> bool:
    return bool(_read_index(config).get("transformer_2", [None])[0])


def _read_index(config: InferenceConfig) -> Mapping[str, Any]:
    return ModelFiles(locate(config.model)).read_index()


def _find_files(config: InferenceConfig) -> list[Path]:
    from demo_t2v.loaders.lora.files import find_lora_file  # imports torch

    return [find_lora_file(lora.source) for lora in config.loras]
