"""Add a trainable LoRA to the models, optionally initialized from an existing LoRA."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_args

from torch import nn
from transformers import CLIPTextModel

from demo_t2v.core.errors import ConfigError
from demo_t2v.models.lora_targets import LoraTarget, get_lora_target_patterns
from demo_t2v.models.state_dicts import StateDictError, check_state_dict, select_component
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.config import LoraTrainingOptions
from demo_t2v.weights.lora.demo import add_lora
from demo_t2v.weights.lora.demo_keys import DemoLora


def add_trainable_lora(
    unet: DemoUNet, motion_encoder: CLIPTextModel | None, lora: LoraTrainingOptions
) -> None:
    """Add the configured LoRA and load the weights from `lora.pretrained`, if set."""
    add_lora(unet, motion_encoder, lora.target, lora.rank, lora.alpha)
    if lora.pretrained is not None:
        _load_pretrained(lora.pretrained, {"unet": unet, "motion_encoder": motion_encoder}, lora)


def _load_pretrained(source: Path, networks: Mapping[str, Any], lora: LoraTrainingOptions) -> None:
    """Copy the weights of an existing LoRA into the newly added LoRA layers.

    `networks` maps pipeline component names to the UNet and the motion encoder. Raises UserError if
    the file is not a LoRA, and ConfigError if the file's layers, rank or alpha do not match `lora`.
    """
    from peft.utils import get_peft_model_state_dict, set_peft_model_state_dict

    adapted: dict[str, nn.Module] = {
        name: network for name, network in networks.items() if getattr(network, "peft_config", None)
    }
    stored = DemoLora.read(source, networks["unet"])
    stored.check_layout()
    label, tensors = stored.label, stored.tensors
    if select_component("content_encoder", tensors):
        raise ConfigError(
            f"The LoRA {label} (`lora.pretrained`) adapts the text encoder, which training keeps "
            "frozen. Append `lora.pretrained=null` to train a new LoRA."
        )
    rank, alpha = lora.rank, lora.alpha or lora.rank
    for name, values, expected in (("rank", stored.ranks, rank), ("alpha", stored.alphas, alpha)):
        for found in {*values.values()} - {expected}:
            raise ConfigError(
                f"The LoRA {label} (`lora.pretrained`) has {name} {found:g}, but the config "
                f"specifies {expected:g}. Set `lora.{name}: {found:g}`."
            )
    shapes = {
        f"{component}.{name}": tuple(tensor.shape)
        for component, network in adapted.items()
        for name, tensor in get_peft_model_state_dict(network).items()
    }
    if shapes.keys() != tensors.keys() and (target := _infer_target(tensors)) != lora.target:
        raise ConfigError(
            f"The LoRA {label} (`lora.pretrained`) was trained with target {target}, but the "
            f"config specifies {lora.target}. Set `lora.target: {target}`."
        )
    try:
        check_state_dict(tensors, shapes)
    except StateDictError as error:
        raise ConfigError(f"Cannot load the LoRA {label} (`lora.pretrained`): {error}") from None
    for component, network in adapted.items():
        set_peft_model_state_dict(network, select_component(component, tensors))


def _infer_target(tensors: Iterable[str]) -> LoraTarget:
    """Return the first `LoraTarget` that covers all of the UNet layers named in `tensors`."""
    layers = [name.partition(".lora_")[0] for name in tensors if name.startswith("unet.")]
    names = [name.removeprefix("unet.") for name in layers]
    targets: tuple[LoraTarget, ...] = get_args(LoraTarget)
    return next(
        target
        for target in targets
        if all(re.fullmatch(get_lora_target_patterns(target, 0)["unet"], name) for name in names)
    )
