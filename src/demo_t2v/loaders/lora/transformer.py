"""Match the layers of a LoRA to a Wan or LTX transformer, and load the LoRA with peft.

diffusers silently drops the tensors that it cannot place, so this module does its own matching:

- diffusers and peft: `transformer.blocks.0.attn1.to_q` or `base_model.model.blocks.0.attn1.to_q`.
- ComfyUI, lightx2v and Lightricks: `diffusion_model.blocks.0.self_attn.q`, optionally with the
  weight, bias and modulation differences `diff`, `diff_b` and `diff_m`.
- kohya (musubi-tuner): `lora_unet_blocks_0_self_attn_q`.
- OneTrainer: `lora_transformer_blocks_0_attn1_to_q`.
- DiffSynth-Studio: `blocks.0.self_attn.q`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from diffusers.utils.torch_utils import unwrap_module
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.core.errors import ModelError
from demo_t2v.core.messages import warn_once
from demo_t2v.loaders.lora.demo import adding_lora, require_peft
from demo_t2v.loaders.lora.effects import register_differences
from demo_t2v.loaders.lora.files import DOWN, UP, Lora, Parts, build_peft_settings, read_lora
from demo_t2v.loaders.lora.mixin import (
    AdapterMixin,
    between_calls,
    choose_adapter_name,
    select_file_options,
)
from demo_t2v.loaders.original_keys import convert_connector_key, convert_keys

TRANSFORMER: Final = "transformer"
_PREFIX: Final = re.compile(
    r"^(base_model\.model\.|pipe\.dit\.|model\.|diffusion_model\.|transformer\."
    r"|lora_(unet|transformer)_+)*"
)
_BIAS: Final = "lora_B.bias"
_DIFFERENCE: Final = ".diff"
"""Marks a tensor in a matched state dict as an addition to the parameter that its key names."""
_PARAMETERS: Final = {"diff_b": ".bias", "diff_m": ".modulation"}
_KOHYA_SEPARATOR: Final = re.compile(r"_(?=\d)|(?<=\d)_|(?<=attn)_|(?<=^head)_|(?<=^img_emb)_")
"""Matches the underscores in a kohya layer name that replace dots in the original Wan layer name.
"""
_IMAGE_LAYER: Final = re.compile(r"[kv]_img|img_emb|add_[kv]_proj|norm_added_k|image_embedder")
"""Matches Wan's layers for the CLIP embedding of an input image, which some models never get."""
_TEXT_LAYER: Final = re.compile(r"lora_te\d?_|text_encoders?\.")


class TransformerLoraMixin(AdapterMixin):
    """Loads LoRAs into a Wan or LTX pipeline."""

    @between_calls
    def load_lora_weights(
        self,
        pretrained_model_name_or_path_or_dict: str | Path | Mapping[str, Tensor],
        adapter_name: str | None = None,
        hotswap: bool = False,
        *,
        weight_name: str | None = None,
        subfolder: str | None = None,
        load_into_transformer_2: bool = False,
        **options: Any,
    ) -> None:
        """Load a LoRA as in diffusers, but apply all of its tensors or raise ModelError."""
        options = select_file_options("load_lora_weights", weight_name, subfolder, options)
        require_peft()
        networks = {name: unwrap_module(net) for name, net in self._lora_networks.items()}
        second = networks.pop("transformer_2", None)
        networks |= {TRANSFORMER: second} if load_into_transformer_2 else {}
        if networks[TRANSFORMER] is None:
            raise ModelError(
                "This pipeline lacks the transformer that `load_into_transformer_2` selects."
            )
        networks = {name: network for name, network in networks.items() if network is not None}
        taken = [name for net in networks.values() for name in getattr(net, "peft_config", ())]
        name = choose_adapter_name(adapter_name, () if hotswap else taken)
        lora = read_lora(pretrained_model_name_or_path_or_dict, **options)
        lora.check_config()
        states = match_transformer_lora(lora, networks, "this model")
        with self._activate_new_lora(name, networks.values(), hotswap):
            for component, state in states.items():
                add_lora(networks[component], state, name, hotswap)


def match_transformer_lora(
    lora: Lora, networks: Mapping[str, Any], model_name: str
) -> dict[str, dict[str, Tensor]]:
    """Convert a LoRA to one state dict per component, with alpha folded into the weights.

    Args:
        lora: The LoRA.
        networks: The components that accept LoRAs, including `transformer`. They may be on the meta
            device.
        model_name: The name of the model, for messages.

    Raises:
        ModelError: If a tensor that could affect the videos does not fit the model.
    """
    if not any(parts.keys() & {DOWN, UP} for parts in lora.layers.values()):
        raise ModelError(
            f"{lora.label} contains no LoRA weights (lora_A/lora_B or lora_down/lora_up). LoKr and "
            "LoHa are not supported. If the file is a full checkpoint, pass it with --transformer."
        )

    def mismatch(reason: str) -> ModelError:
        return ModelError(
            f"The LoRA {lora.label} does not match {model_name}. {reason}",
            remedy="Set --model to the model that the LoRA was trained on.",
        )

    targets = _match_parameters(lora.layers, networks)
    modules: dict[tuple[str, str], Parts] = defaultdict(dict)
    scales, skipped, unmatched = {}, dict[str, str](), dict[str, str]()
    for name, parts in lora.layers.items():
        for part, tensor in parts.items():
            target = targets.get((name, _PARAMETERS.get(part, ".weight")))
            target = target or (targets.get((name, "")) if part == "diff" else None)
            if target and part in (DOWN, UP, _BIAS, "diff", *_PARAMETERS):
                component, key = target
                path, _, parameter = key.rpartition(".")
                modules[component, path][parameter if "diff" in part else part] = tensor
                if part == DOWN and name in lora.alphas:
                    scales[component, path] = lora.alphas[name] / max(len(tensor), 1)
            elif target or (not part and not _IMAGE_LAYER.search(name)):
                raise ModelError(
                    f"The LoRA {lora.label} has tensors that cannot be applied, such as "
                    f"{f'{name}.{part}'.rstrip('.')}. DoRA, LoKr and LoHa are not supported, so "
                    "use a plain LoRA."
                )
            elif (parts.get(UP, tensor) if part == DOWN else tensor).float().count_nonzero():
                (skipped if _IMAGE_LAYER.search(name) else unmatched)[name] = part
    if scales and (text_layers := [*filter(_TEXT_LAYER.match, unmatched)]):
        raise ModelError(
            f"The LoRA {lora.label} also adapts the text encoder ({text_layers[0]}), which is not "
            "supported. Use a LoRA for the transformer only."
        )
    if unmatched or not scales:
        names = [*(unmatched or lora.layers)]
        raise mismatch(
            f"{len(names)} of the LoRA's layers do not exist in the model, such as "
            f"{_PREFIX.sub('', names[0])}."
        )
    states: dict[str, dict[str, Tensor]] = defaultdict(dict)
    for (component, path), parts in modules.items():
        layer = networks[component].get_submodule(path)
        try:
            weights = _convert_layer(parts, layer, scales.get((component, path), 1.0))
        except ValueError as error:
            raise mismatch(f"Layer {path}: {error}") from None
        states[component] |= {f"{path}.{part}".lstrip("."): w for part, w in weights.items()}
    if skipped:
        warn_once(
            f"{lora.label}: Skipping {len(skipped)} layers for image embeddings, which "
            f"{model_name} does not use."
        )
    return states


def add_lora(
    network: Any, state: Mapping[str, Tensor], adapter_name: str, hotswap: bool = False
) -> None:
    """Add a state dict from `match_transformer_lora` to a component, within `change_loras`."""
    has_bias = any(key.endswith(_BIAS) for key in state)
    weights, ranks = dict[str, Tensor](), dict[str, int]()
    for path in (key.removesuffix(f".{DOWN}") for key in state if key.endswith(DOWN)):
        base = network.get_submodule(path).weight
        dtype = base.dtype if base.is_floating_point() else network.dtype
        weights |= {f"{path}.{part}": state[f"{path}.{part}"].to(dtype) for part in (DOWN, UP)}
        if has_bias:  # peft requires a bias for all layers or for none
            zeros = torch.zeros(len(state[f"{path}.{UP}"]))
            weights[f"{path}.{_BIAS}"] = state.get(f"{path}.{_BIAS}", zeros).to(dtype)
        ranks[f"^{path}"] = len(state[f"{path}.{DOWN}"])
    settings = build_peft_settings(ranks, ranks) | {"lora_bias": has_bias}  # alpha is folded in
    settings["target_modules"] = [pattern.removeprefix("^") for pattern in ranks]
    differences = {k.removesuffix(_DIFFERENCE): w for k, w in state.items() if _DIFFERENCE in k}
    with adding_lora([network]):
        network.load_lora_adapter(
            weights,
            prefix=None,
            adapter_name=adapter_name,
            hotswap=hotswap,
            low_cpu_mem_usage=True,
            metadata=settings,
        )
        register_differences(network, adapter_name, differences)


def _match_parameters(
    names: Collection[str], networks: Mapping[str, Any]
) -> dict[tuple[str, str], tuple[str, str]]:
    """Map a LoRA's layer names, with suffixes such as `.bias`, to components and parameter keys."""
    known = {}
    for component, network in networks.items():
        prefix = "" if component == TRANSFORMER else f"{component}."
        for stored, _ in network.named_parameters():
            key = stored.replace("base_layer.", "")
            known[f"{prefix}{key}".replace(".", "_")] = component, key
    keys: dict[tuple[str, str], str] = {}
    for name in names:
        bare = _PREFIX.sub("", name)
        dotted = bare if "." in bare else _KOHYA_SEPARATOR.sub(".", bare)
        keys |= {(name, end): dotted + end for end in ("", ".weight", *_PARAMETERS.values())}
    converted = convert_keys(networks[TRANSFORMER], keys.values())
    targets = {}
    for pair, key in keys.items():
        for candidate in (key, converted.get(key, ""), f"connectors.{convert_connector_key(key)}"):
            if target := known.get(candidate.replace(".", "_")):
                targets[pair] = target
                break
    return targets


def _convert_layer(parts: Parts, layer: Any, scale: float) -> Parts:
    """Return a layer's tensors for `add_lora`, or raise ValueError if they do not fit `layer`.

    `parts` has peft's tensors, and differences under the name of their parameter.
    """
    layer = getattr(layer, "base_layer", layer)
    parts, weights = dict(parts), dict[str, Tensor]()
    is_linear = isinstance(layer, nn.Linear)
    if (DOWN in parts) != (UP in parts) or (_BIAS in parts and UP not in parts):
        raise ValueError("Expected both `lora_A` and `lora_B`, but one of them is missing.")
    if DOWN in parts or is_linear:
        # Quantized weights are stored packed, so `weight.shape` may not be the actual shape.
        expected = [layer.out_features, layer.in_features] if is_linear else [*layer.weight.shape]
        pairs = []
        if DOWN in parts:
            down = parts.pop(DOWN)
            pairs.append((parts.pop(UP), down if scale == 1 else down.float() * scale))
        if is_linear and "weight" in parts:  # a full-rank LoRA also suits quantized weights
            full, identity = parts.pop("weight"), torch.eye(min(expected))
            pairs.append((identity, full) if expected[0] < expected[1] else (full, identity))
        pairs = pairs or [(torch.zeros(expected[0], 1), torch.zeros(1, expected[1]))]
        for up, down in pairs:
            shape = [*up.shape[:1], *down.shape[1:]]
            if shape != expected or up.shape[1:2] != down.shape[:1]:
                raise ValueError(f"The LoRA has shape {shape}, but the layer has shape {expected}.")
        ups, downs = zip(*pairs, strict=True)
        weights = {UP: torch.cat(ups, 1), DOWN: torch.cat(downs)}
        for part, factor in ((_BIAS, scale), ("bias", 1)):
            if part in parts:
                bias = _fit_difference(parts.pop(part), expected[:1])
                weights[_BIAS] = weights.get(_BIAS, 0) + factor * bias
    for name, difference in parts.items():
        weights[name + _DIFFERENCE] = _fit_difference(difference, [*getattr(layer, name).shape])
    return weights


def _fit_difference(difference: Tensor, shape: list[int]) -> Tensor:
    """Give a difference its parameter's shape, or raise ValueError."""
    difference = difference.float()
    if difference.ndim == len(shape) == 5:
        # In Wan's patch embedding, image-to-video models append channels for the input image.
        difference = F.pad(difference, (0, 0, 0, 0, 0, 0, 0, shape[1] - difference.shape[1]))
    if [*difference.squeeze().shape] != [size for size in shape if size != 1]:
        raise ValueError(f"The LoRA has shape {[*difference.shape]}, but expected {shape}.")
    return difference.reshape(shape)
