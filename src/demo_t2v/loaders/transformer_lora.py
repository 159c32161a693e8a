"""Read LoRAs for third-party transformers, check them against the model, and load them with peft.

When diffusers loads a LoRA, it silently drops some tensors, and a LoRA with unknown key names has
no effect at all. This module therefore does its own matching of LoRA layers to model layers. The
supported key layouts are:

- diffusers: `transformer.blocks.0.attn1.to_q.lora_A.weight`, with alpha in the metadata.
- ComfyUI, lightx2v and Lightricks: `diffusion_model.blocks.0.self_attn.q.lora_down.weight` or
  `lora_A.weight`, optionally with `alpha` or the bias and weight differences `diff_b` and `diff`.
- kohya (musubi-tuner): `lora_unet_blocks_0_self_attn_q.lora_down.weight`, with `alpha`.
- OneTrainer: `lora_transformer_blocks_0_attn1_to_q.lora_down.weight`, with `alpha`.
- DiffSynth-Studio: `blocks.0.self_attn.q.lora_A.default.weight`.
- peft: `base_model.model.blocks.0.attn1.to_q.lora_A.weight`, with alpha in `adapter_config.json`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.core.errors import ModelError
from demo_t2v.core.messages import warn_once
from demo_t2v.loaders.file_sources import PEFT_CONFIG
from demo_t2v.loaders.lora import ignore_second_lora_warning
from demo_t2v.loaders.lora_files import (
    build_peft_settings,
    get_lora_scale,
    is_missing_peft_settings,
    read_lora_file,
)
from demo_t2v.loaders.original_keys import convert_keys

TRANSFORMER: Final = "transformer"
_KEY: Final = re.compile(
    r"(?:base_model\.model\.|pipe\.dit\.|model\.|diffusion_model\.|transformer\."
    r"|lora_(?:unet|transformer)_+)*"
    r"(?P<layer>.+?)\.(?P<part>lora[._](?:A|B|down|up)(?:\.default)?\.(?:weight|bias)|alpha|diff_b|diff)"
)
_PARTS: Final = {"lora.": "lora_", "_down": "_A", "_up": "_B", ".default": ""}
_DOWN, _UP, _BIAS = "lora_A.weight", "lora_B.weight", "lora_B.bias"
_BLOCK: Final = re.compile(r"\w*blocks\.\d+")
_KOHYA_SEPARATOR: Final = re.compile(r"_(?=\d)|(?<=\d)_|(?<=attn)_|(?<=^head)_|(?<=^img_emb)_")
"""Matches the underscores in a kohya layer name that replace dots in the original Wan layer name.
"""

Parts = dict[str, Tensor]
"""The tensors of one layer, such as `lora_A.weight` and `alpha`."""


def read_transformer_lora(
    file: Path, networks: Mapping[str, Any], model_name: str
) -> dict[str, dict[str, Tensor]]:
    """Read a LoRA as one peft state dict per component, with alpha folded into the weights.

    Logs a warning for tensors that cannot be applied.

    Args:
        file: A safetensors file.
        networks: The components that accept LoRAs, including `transformer`. They may be on the meta
            device and must not have LoRAs yet.
        model_name: The name of the model, for messages.

    Raises:
        ModelError: If the file is corrupt, has no effect, or was trained for another model.
    """
    tensors, settings = _read_file(file)
    layers, ignored = _group_by_layer(tensors)
    targets = _match_layers(layers, networks)
    trained = [name for name, parts in layers.items() if parts.keys() & {_DOWN, _UP}]
    unmatched = [name for name in trained if name not in targets]
    if not trained:
        raise ModelError(
            f"{file} contains no LoRA weights (lora_A/lora_B or lora_down/lora_up). LoKr and LoHa "
            "are not supported. If the file is a full checkpoint, pass it with --transformer."
        )

    def mismatch(reason: str) -> ModelError:
        return ModelError(
            f"The LoRA {file} does not match {model_name}. {reason} Set --model to the model that "
            "the LoRA was trained on."
        )

    modules = dict(networks[TRANSFORMER].named_modules())
    for name in unmatched:
        block = _BLOCK.match(_KOHYA_SEPARATOR.sub(".", name))
        if 2 * len(unmatched) > len(trained) or (block and block[0] not in modules):
            raise mismatch(
                f"{len(unmatched)} of the LoRA's layers do not exist in the model, such as {name}."
            )
    states: dict[str, dict[str, Tensor]] = defaultdict(dict)
    for name, parts in layers.items():
        if name not in targets or not parts.keys() & {_DOWN, _UP, "diff"}:
            ignored |= {f"{name}.{part}": parts[part] for part in parts.keys() - {"alpha"}}
            continue
        component, path = targets[name]
        layer = networks[component].get_submodule(path)
        if not parts.keys() & {_DOWN, _UP} and not isinstance(layer, nn.Linear):
            ignored |= {f"{name}.{part}": tensor for part, tensor in parts.items()}
            continue
        try:
            weights = _convert_layer(parts, layer, settings[component], path)
        except ValueError as error:
            raise mismatch(f"Layer {name}: {error}") from None
        states[component] |= {f"{path}.{part}": tensor for part, tensor in weights.items()}
    applied = [tensor for state in states.values() for key, tensor in state.items() if "_B." in key]
    if not any(tensor.count_nonzero() for tensor in applied):
        raise ModelError(f"The LoRA {file} has no effect because it is untrained (all zeros).")
    if skipped := sorted(key for key, tensor in ignored.items() if tensor.float().count_nonzero()):
        warn_once(
            f"{file}: Ignoring {len(skipped)} of {len(tensors)} tensors that cannot be applied to "
            f"{model_name}, such as {skipped[0]}."
        )
    return states


def add_lora(network: Any, state: Mapping[str, Tensor], adapter_name: str) -> None:
    """Add a state dict from `read_transformer_lora` to a component, without merging it."""
    has_bias = any(key.endswith(_BIAS) for key in state)
    weights: dict[str, Tensor] = {}
    for path in (key.removesuffix(f".{_DOWN}") for key in state if key.endswith(_DOWN)):
        base = network.get_submodule(path).weight
        dtype = base.dtype if base.is_floating_point() else network.dtype
        weights |= {f"{path}.{part}": state[f"{path}.{part}"].to(dtype) for part in (_DOWN, _UP)}
        if has_bias:  # peft requires a bias for all layers or for none
            zeros = torch.zeros(len(state[f"{path}.{_UP}"]))
            weights[f"{path}.{_BIAS}"] = state.get(f"{path}.{_BIAS}", zeros).to(dtype)
    ranks = {
        f"^{key.removesuffix(f'.{_DOWN}')}": len(weight)
        for key, weight in weights.items()
        if key.endswith(_DOWN)
    }
    # The scale is already folded in, and diffusers before 0.40 infers wrong alphas for mixed ranks.
    settings = build_peft_settings(ranks, ranks) | {"lora_bias": has_bias}
    settings["target_modules"] = [pattern.removeprefix("^") for pattern in ranks]
    with ignore_second_lora_warning():
        network.load_lora_adapter(
            weights,
            prefix=None,
            adapter_name=adapter_name,
            low_cpu_mem_usage=True,
            metadata=settings,
        )


def _read_file(file: Path) -> tuple[dict[str, Tensor], dict[str, dict[str, Any]]]:
    """Return a file's tensors and the peft settings of each component."""
    tensors, stored = read_lora_file(file)
    if is_missing_peft_settings(tensors, stored):
        warn_once(
            f"{file} has no {PEFT_CONFIG} next to it, so alpha is assumed to equal the rank. If it "
            "was trained with another alpha, pass alpha / rank as --lora-strength."
        )
    shared = {key: value for key, value in stored.items() if "." not in key}
    settings: dict[str, dict[str, Any]] = defaultdict(shared.copy)
    for key, value in stored.items():
        component, _, name = key.rpartition(".")
        settings[component][name] = value
    return tensors, settings


def _group_by_layer(tensors: Mapping[str, Tensor]) -> tuple[dict[str, Parts], dict[str, Tensor]]:
    """Group tensors by layer under their peft names; return unrecognized tensors separately."""
    layers: dict[str, Parts] = defaultdict(dict)
    unknown = {}
    for key, tensor in tensors.items():
        if match := _KEY.fullmatch(key):
            part = match["part"]
            for old, new in _PARTS.items():
                part = part.replace(old, new)
            layers[match["layer"]][part] = tensor
        else:
            unknown[key] = tensor
    return layers, unknown


def _match_layers(
    names: Collection[str], networks: Mapping[str, Any]
) -> dict[str, tuple[str, str]]:
    """Map each layer name in a LoRA file to the component and path of the matching model layer."""
    known = {}
    for component, network in networks.items():
        prefix = "" if component == TRANSFORMER else f"{component}."
        for path, layer in network.named_modules():
            if isinstance(layer, nn.Linear | nn.Conv3d):
                known[f"{prefix}{path}".replace(".", "_")] = component, path
    keys = {name: name if "." in name else _KOHYA_SEPARATOR.sub(".", name) for name in names}
    converted = convert_keys(networks[TRANSFORMER], (f"{key}.weight" for key in keys.values()))
    targets = {}
    for name, key in keys.items():
        for candidate in (name, converted.get(f"{key}.weight", "").removesuffix(".weight")):
            if target := known.get(candidate.replace(".", "_")):
                targets[name] = target
                break
    return targets


def _convert_layer(parts: Parts, layer: Any, settings: Mapping[str, Any], path: str) -> Parts:
    """Return a layer's scaled peft weights, or raise ValueError if they do not fit `layer`."""
    if not parts.keys() & {_DOWN, _UP}:  # treat a weight difference as a full-rank LoRA
        parts = parts | {_DOWN: parts["diff"], _UP: torch.eye(len(parts["diff"]))}
        settings = {}  # alpha does not apply to differences
    if not parts.keys() >= {_DOWN, _UP}:
        raise ValueError("Expected both `lora_A` and `lora_B`, but one of them is missing.")
    down, up = parts[_DOWN], parts[_UP]
    is_linear = isinstance(layer, nn.Linear)
    # Quantized weights are stored packed, so `weight.shape` may not be the layer's actual shape.
    expected = [layer.out_features, layer.in_features] if is_linear else [*layer.weight.shape]
    shape = [*up.shape[:1], *down.shape[1:]]
    if shape != expected or up.shape[1:2] != down.shape[:1]:
        raise ValueError(f"The LoRA has shape {shape}, but the layer has shape {expected}.")
    alpha = {"lora_alpha": float(parts["alpha"])} if "alpha" in parts else None
    scale = get_lora_scale(alpha or settings, path, len(down))
    weights = {_DOWN: down if scale == 1 else down.float() * scale, _UP: up}
    if (bias := parts.get(_BIAS, parts.get("diff_b"))) is not None:
        if [*bias.shape] != expected[:1]:
            raise ValueError(f"The bias must have shape {expected[:1]}, but got {[*bias.shape]}.")
        weights[_BIAS] = bias.float() * (scale if _BIAS in parts else 1)
    return weights
