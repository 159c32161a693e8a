"""Keep the effect of loaded LoRAs equal to that of the active adapters at their weights.

peft ignores every change to a layer while an adapter is merged into it, and later subtracts the
adapter at the wrong weight. `change_loras` therefore takes the fused LoRAs out of the weights for
the duration of each change. The state lives on the models, which pipelines may share.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.loaders.offloading import onload_dora_weights, suspend_offloading

_FUSION: Final = "_demo_t2v_fusion"
_DIFFERENCES: Final = "_demo_t2v_differences"


@dataclass
class _Fusion:
    """The scales that multiply the adapter weights of one peft layer."""

    scales: dict[str, float] = field(default_factory=dict)
    """The `lora_scale` of each fused LoRA."""
    call_scale: float = 1.0
    unscaled: dict[str, float] = field(default_factory=dict)
    """peft's `scaling` without these scales, while they are applied."""
    applied: tuple[dict[str, float], list[str]] | None = None
    """peft's `scaling` and the LoRAs in effect, as of the last change."""
    residues: list[tuple[Tensor, Tensor]] | None = None
    """While merged, the indices and values of the weights that subtraction would round."""


@dataclass
class _Differences:
    """The additions of LoRAs to parameters that peft cannot adapt, such as those of norms."""

    by_lora: dict[str, Mapping[str, Tensor]] = field(default_factory=dict)
    originals: dict[str, Tensor] = field(default_factory=dict)
    weights: dict[str, float] | None = None
    """The adapter weights at which the differences are currently added."""


def list_lora_layers(networks: Iterable[Any]) -> list[Any]:
    """Return the peft LoRA layers of `networks`, skipping entries that are None."""
    adapted = [network for network in networks if hasattr(network, "peft_config")]
    return [layer for network in adapted for layer in network.modules() if hasattr(layer, "lora_A")]


def list_active_loras(layer: Any) -> list[str]:
    """List the active LoRAs that have matrices in a layer, even if LoRAs are disabled."""
    return [name for name in layer.active_adapters if name in layer.lora_A]


def get_fused_scales(layer: Any) -> dict[str, float]:
    """Return the `lora_scale` of each fused LoRA of a layer. Modify it only in `change_loras`."""
    return _get_fusion(layer).scales


@contextmanager
def change_loras(networks: Iterable[Any], safe_fusing: bool = False) -> Iterator[None]:
    """Let the body change the LoRAs of `networks` as if none were fused. Do not nest calls."""
    networks = [network for network in networks if network is not None]
    with suspend_offloading(filter(_has_merged_layers, networks)):
        for layer in list_lora_layers(networks):
            _release(layer)
    try:
        yield
    finally:
        for network in networks:
            layers = list_lora_layers([network])
            for layer in layers:
                _apply_scales(layer)
            _add_differences(network, _get_lora_weights(layers))
            if mergeable := [*filter(_can_merge, layers)]:
                with suspend_offloading([network]):
                    for layer in mergeable:
                        _merge(layer, safe_fusing)


@contextmanager
def scale_loras(networks: Iterable[Any], scale: float | None) -> Iterator[None]:
    """Set up the LoRAs of `networks` for one call, multiplying their weights by `scale`.

    The scale replaces that of an enclosing call until the block ends. The caller must hold the lock
    of the networks.
    """
    networks = [n for n in networks if hasattr(n, "peft_config") or hasattr(n, _DIFFERENCES)]
    layers = list_lora_layers(networks)
    outer = [_get_fusion(layer).call_scale for layer in layers]
    own = [1.0 if scale is None else scale] * len(layers)

    def set_scales(scales: list[float]) -> None:
        with change_loras(networks):
            for layer, value in zip(layers, scales, strict=True):
                _get_fusion(layer).call_scale = value

    try:
        # The methods of a component bypass `change_loras`.
        if own != outer or any(map(_is_outdated, layers)):
            set_scales(own)
        for network in networks:
            if hasattr(network, _DIFFERENCES):
                _add_differences(network, _get_lora_weights(list_lora_layers([network])))
        with onload_dora_weights(layers):
            yield
    finally:
        if own != outer:
            set_scales(outer)


def register_differences(network: Any, name: str, differences: Mapping[str, Tensor]) -> None:
    """Make tensors part of the LoRA `name`, which adds them to the parameters that they name."""
    if differences or hasattr(network, _DIFFERENCES):
        state: _Differences = vars(network).setdefault(_DIFFERENCES, _Differences())
        state.by_lora[name], state.weights = differences, None
        state.originals |= _copy_parameters(network, differences.keys() - state.originals.keys())


def bake_fused_loras(network: Any, names: Collection[str]) -> None:
    """In `change_loras`, make those of the named LoRAs that are fused a part of the base model."""
    baked = {
        layer: [name for name in _list_effective_loras(layer) if name in names and name in scales]
        for layer in list_lora_layers([network])
        if (scales := get_fused_scales(layer))
    }
    if not any(baked.values()):
        return
    weights = {}
    for layer, own in baked.items():
        for name in own:
            layer.scaling[name] = layer.scaling[name] * get_fused_scales(layer).pop(name)
            weights[name] = float(layer.scaling[name])
    with suspend_offloading([network]):
        _add_differences(network, weights)
        for layer, own in baked.items():
            if own:
                layer.merge(adapter_names=own)
                layer.merged_adapters.clear()
        if state := getattr(network, _DIFFERENCES, None):
            state.originals, state.weights = _copy_parameters(network, state.originals), {}


def _get_fusion(layer: Any) -> _Fusion:
    fusion: _Fusion = vars(layer).setdefault(_FUSION, _Fusion())
    return fusion


def _has_merged_layers(network: Any) -> bool:
    return any(layer.merged for layer in list_lora_layers([network]))


def _list_effective_loras(layer: Any) -> list[str]:
    return [] if layer.disable_adapters else list_active_loras(layer)


def _is_outdated(layer: Any) -> bool:
    fusion = _get_fusion(layer)
    if not fusion.scales:
        return bool(layer.merged and layer.disable_adapters)
    return fusion.applied != (layer.scaling, _list_effective_loras(layer))


def _release(layer: Any) -> None:
    """Take a layer's fused LoRAs out of its weights, and undo `_apply_scales`."""
    fusion = _get_fusion(layer)
    if fusion.residues is not None and not layer.merged:  # by the component's `unfuse_lora`
        fusion.scales = {}
    fusion.scales = dict.fromkeys(layer.merged_adapters, 1.0) | fusion.scales
    applied = fusion.applied[0] if fusion.applied else {}
    unscaled = {
        name: fusion.unscaled[name] if name in applied and value == applied[name] else value
        for name, value in layer.scaling.items()
    }
    if layer.merged:
        if fusion.residues is not None:
            layer.scaling.update({name: applied[name] for name in applied.keys() & unscaled})
        layer.unmerge()
        for weight, (indices, values) in zip(
            _list_weights(layer), fusion.residues or (), strict=False
        ):
            index = torch.unravel_index(indices.to(weight.device).long(), weight.shape)
            weight.data[index] = values.to(weight)
    layer.scaling.update(unscaled)
    fusion.applied = fusion.residues = None


def _apply_scales(layer: Any) -> None:
    fusion, active = _get_fusion(layer), list_active_loras(layer)
    fusion.scales = {name: fusion.scales[name] for name in active if name in fusion.scales}
    fusion.unscaled = dict(layer.scaling)
    for name in active:
        if (scale := fusion.scales.get(name, 1.0) * fusion.call_scale) != 1:
            layer.scaling[name] = layer.scaling[name] * scale
    fusion.applied = dict(layer.scaling), _list_effective_loras(layer)


def _can_merge(layer: Any) -> bool:
    """Return True if all LoRAs in effect are fused, because a merged layer runs no others."""
    fusion, names = _get_fusion(layer), _list_effective_loras(layer)
    return bool(names) and fusion.scales.keys() == {*names} and fusion.call_scale == 1


def _list_weights(layer: Any) -> list[Tensor]:
    """List the base layer's parameters, except quantized ones."""
    weights = layer.get_base_layer().parameters(recurse=False)
    return [each for each in weights if type(each) is nn.Parameter and each.is_floating_point()]


def _merge(layer: Any, safe_fusing: bool) -> None:
    """Merge a layer's LoRAs reversibly, without keeping a copy of all its weights."""
    originals = [weight.detach().clone() for weight in _list_weights(layer)]
    residues = []
    try:
        layer.merge(safe_merge=safe_fusing)
        if not originals or originals[0].shape != layer.get_base_layer().weight.shape:
            return  # quantizing the weight again would add errors
        layer.unmerge()
        for weight, original in zip(_list_weights(layer), originals, strict=True):
            indices = (weight != original).flatten().nonzero()[:, 0]
            residues.append((indices.int().cpu(), original.flatten()[indices].cpu()))
            weight.data.copy_(original)
        layer.merge(safe_merge=safe_fusing)
    finally:
        _get_fusion(layer).residues = residues if layer.merged else None


def _get_lora_weights(layers: Iterable[Any]) -> dict[str, float]:
    """Return the weight of each LoRA in effect, for LoRAs whose alpha is their rank."""
    return {name: layer.scaling[name] for layer in layers for name in _list_effective_loras(layer)}


def _get_parameter(network: Any, key: str) -> Tensor:
    path, _, name = key.rpartition(".")
    parameter: Tensor = getattr(network.get_submodule(path), name)  # also through a peft layer
    return parameter


def _copy_parameters(network: Any, keys: Iterable[str]) -> dict[str, Tensor]:
    return {key: _get_parameter(network, key).detach().to("cpu", copy=True) for key in keys}


def _add_differences(network: Any, weights: Mapping[str, float]) -> None:
    """Set each parameter to its original value plus the weighted differences."""
    state: _Differences | None = getattr(network, _DIFFERENCES, None)
    if state is None:
        return
    weights = {name: float(weights[name]) for name in state.by_lora if name in weights}
    if weights != state.weights:
        with suspend_offloading([network]):
            for key, original in state.originals.items():
                total = original.float()
                for name, weight in weights.items():
                    total = total + weight * state.by_lora[name].get(key, 0.0)
                _get_parameter(network, key).data.copy_(total)
        state.weights = dict(weights)
    if not list_lora_layers([network]):
        delattr(network, _DIFFERENCES)
