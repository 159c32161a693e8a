"""Utilities for accessing model weights, whether they are on one device or sharded."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.transfers import ON_HOST, upload


def iter_named_weights(model: nn.Module, frozen: bool = True) -> Iterator[tuple[str, Tensor]]:
    """Yield each parameter and persistent buffer once, with its name.

    Frozen parameters are skipped if `frozen` is False.
    """
    yield from ((n, p) for n, p in model.named_parameters() if frozen or p.requires_grad)
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(prefix, recurse=False):
            if name.rpartition(".")[2] not in module._non_persistent_buffers_set:
                yield name, buffer


def cast_frozen_weights(layers: Iterable[nn.Module], precision: torch.dtype | None) -> None:
    """Cast frozen linear and convolution weights to the autocast dtype.

    Casting halves the memory used by these weights without changing the results. If `precision` is
    None, the weights are left as they are.
    """
    layer_types = (nn.Linear, nn.Conv2d, nn.Conv3d)
    for module in (module for layer in layers for module in layer.modules()):
        if not isinstance(module, layer_types):
            continue
        for weight in module.parameters(recurse=False):
            if precision is not None and not weight.requires_grad:
                weight.data = weight.data.to(precision)


def iter_trainable_parameters(model: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    """Yield the trainable parameters with their names."""
    return ((name, p) for name, p in model.named_parameters() if p.requires_grad)


def list_repeated_blocks(model: nn.Module) -> list[nn.Module]:
    """List the repeated blocks, innermost first. Each block is sharded as a single unit."""
    names = {
        name
        for network in model.modules()
        for key in ("_repeated_blocks", "_no_split_modules")
        for name in getattr(network, key, None) or ()
    }
    modules = reversed([*model.modules()])
    return [module for module in modules if names & {cls.__name__ for cls in type(module).__mro__}]


@torch.no_grad()
def load_weights(model: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Copy `tensors` into the matching weights of an unsharded model."""
    for name, weight in iter_named_weights(model):
        if name in tensors:
            weight.copy_(tensors[name])


def gather_full_tensor(tensor: Tensor) -> Tensor:
    """Return the unsharded tensor. Must be called on every rank that holds a shard."""
    tensor = tensor.detach()
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def match_layout(weight: Tensor, tensor: Tensor) -> Tensor:
    """Return a copy of `tensor` with the same memory layout, device and sharding as `weight`.

    The dtype of `tensor` is preserved unless `weight` is sharded.
    """
    if isinstance(weight, DTensor):
        tensor = tensor.to(weight.device, weight.dtype)
        return distribute_tensor(tensor, weight.device_mesh, weight.placements)
    return torch.empty_like(weight, dtype=tensor.dtype, requires_grad=False).copy_(tensor)


def materialize_parameters(model: nn.Module) -> None:
    """Replace every parameter with an uninitialized float32 CPU parameter of the same shape."""
    replacements: dict[int, nn.Parameter] = {}
    for module in model.modules():
        for name, weight in [*module.named_parameters(recurse=False, remove_duplicate=False)]:
            if id(weight) not in replacements:
                shape = getattr(weight, "ds_shape", weight.shape)  # `shape` is empty under ZeRO-3
                replacements[id(weight)] = nn.Parameter(torch.empty(shape), weight.requires_grad)
            module.register_parameter(name, replacements[id(weight)])


def to_device(batch: Any, device: torch.device | str) -> Any:
    """Move the tensors of a batch to `device`, except for fields that are marked `ON_HOST`."""
    return map_tensors(lambda tensor: upload(tensor, torch.device(device)), batch)


def map_tensors(function: Callable[[Tensor], Tensor], batch: Any) -> Any:
    """Apply `function` to the tensors in nested containers and dataclasses, skipping `ON_HOST`."""
    if isinstance(batch, Tensor):
        return function(batch)
    if isinstance(batch, tuple | list):
        return type(batch)(map_tensors(function, value) for value in batch)
    if isinstance(batch, dict):
        return {key: map_tensors(function, value) for key, value in batch.items()}
    if is_dataclass(batch) and not isinstance(batch, type):
        values = {f.name: getattr(batch, f.name) for f in fields(batch) if f.metadata != ON_HOST}
        return replace(batch, **map_tensors(function, values))
    return batch


def enable_gradient_checkpointing(model: nn.Module) -> None:
    """Enable gradient checkpointing on every submodule that supports it.

    Raises ConfigError if no submodule supports gradient checkpointing.
    """
    found = False
    for module in model.modules():
        if getattr(module, "_supports_gradient_checkpointing", False):  # diffusers
            module.enable_gradient_checkpointing()  # type: ignore[operator]
        elif getattr(module, "supports_gradient_checkpointing", False):  # transformers
            # Newer versions renamed the method and warn about the old name.
            enable: Any = getattr(module, "activation_checkpointing_enable", None)
            enable = enable or module.gradient_checkpointing_enable
            enable({"use_reentrant": False})
        else:
            continue
        found = True
    if not found:
        raise ConfigError(
            "This model does not support `gradient_checkpointing`. Remove the option."
        )


def select_lora_models(models: Iterable[tuple[str, nn.Module | None]]) -> dict[str, Any]:
    """Return the named models that have a LoRA."""
    return {name: model for name, model in models if getattr(model, "peft_config", None)}
