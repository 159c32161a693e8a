"""Make the offloading modes of diffusers work with two text encoders and with LoRAs."""

from __future__ import annotations

import inspect
import shutil
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

from accelerate import cpu_offload
from accelerate.hooks import remove_hook_from_module
from diffusers.hooks import HookRegistry, apply_group_offloading
from safetensors.torch import load_file
from torch import Tensor, nn

_GROUP_HOOK: Final = "group_offloading"
_PREFETCH_HOOKS: Final = ("layer_execution_tracker", "lazy_prefetch_group_offloading")
"""The hooks that diffusers adds to `_GROUP_HOOK` if `use_stream` is set."""


class OffloadMixin:
    """Keeps the components apart when they are offloaded to disk."""

    def enable_group_offload(self, *args: Any, **options: Any) -> None:
        """Enable group offloading, with the same arguments as in diffusers.

        diffusers names the files in `offload_to_disk_path` after the layers and reuses any file
        that exists, even if it belongs to another component or model. Each component therefore gets
        a new subfolder, which is deleted when the component is freed. If you call
        `apply_group_offloading` yourself, give each text encoder a separate folder.
        """
        pipeline: Any = self  # the mixin does not declare the components
        enable = super().enable_group_offload  # type: ignore[misc]
        options = inspect.signature(enable).bind(*args, **options).arguments
        parent = options.pop("offload_to_disk_path", None)
        if parent is None:
            enable(**options)
            return
        excluded = options.pop("exclude_modules", None) or []
        if isinstance(excluded, str):
            excluded = [excluded]
        for name, network in pipeline.components.items():
            if not isinstance(network, nn.Module):
                continue
            if name in excluded:
                network.to(options["onload_device"])
            else:
                folder = _make_offload_folder(network, parent)
                apply_group_offloading(network, offload_to_disk_path=folder, **options)


def _make_offload_folder(network: Any, parent: str | Path) -> str:
    """Create an empty folder that lasts as long as `network`."""
    Path(parent).mkdir(parents=True, exist_ok=True)
    folder = mkdtemp(prefix=f"{type(network).__name__}-", dir=Path(parent).absolute())
    weakref.finalize(network, shutil.rmtree, folder, ignore_errors=True)
    network._offload_folder = folder
    return folder


def _get_group_hook(layer: nn.Module) -> Any:
    registry = getattr(layer, "_diffusers_hook", None)
    return None if registry is None else registry.get_hook(_GROUP_HOOK)


def _get_sequential_hook(layer: nn.Module) -> Any:
    outer = getattr(layer, "_hf_hook", None)
    hooks = getattr(outer, "hooks", [outer])
    return next((hook for hook in hooks if getattr(hook, "offload", False)), None)


def can_run_alone(block: nn.Module) -> bool:
    """Return False if group offloading loads the weights of `block` when an earlier block runs."""
    hook = _get_group_hook(block)
    return hook is None or hook.group.onload_leader is block


def offload_groups(network: nn.Module) -> None:
    """Offload any groups of layers that an interrupted forward pass left on the device."""
    hooks = filter(None, map(_get_group_hook, network.modules()))
    for group in {hook.group for hook in hooks}:
        group.offload_()


@contextmanager
def suspend_offloading(components: Iterable[Any]) -> Iterator[None]:
    """Temporarily remove sequential and group offloading, so that weights can be read or changed.

    These modes track the layers that existed when they were enabled, and may leave only
    placeholders in them. Model offloading moves whole components, so it can stay enabled.
    """
    with ExitStack() as stack:
        for network in components:
            if not isinstance(network, nn.Module):
                continue
            if hooks := list(filter(None, map(_get_group_hook, network.modules()))):
                remove_group_offloading(network, hooks)
                stack.callback(_restore_group_offloading, network, hooks[0].config)
            elif hooks := list(filter(None, map(_get_sequential_hook, network.modules()))):
                remove_hook_from_module(network, recurse=True)
                network.cpu()  # the buffers were on the GPU
                stack.callback(cpu_offload, network, hooks[0].execution_device)
        yield


def remove_group_offloading(network: nn.Module, hooks: Iterable[Any] = ()) -> None:
    """Remove group offloading, after reading back any weights that `hooks` moved to disk."""
    for group in {hook.group for hook in hooks if hook.group.offload_to_disk_path}:
        for key, stored in load_file(group.safetensors_file_path).items():
            group.key_to_tensor[key].data = stored.clone()  # do not keep the file mapped
    registry = HookRegistry.check_if_exists_or_initialize(network)
    for name in (_GROUP_HOOK, *_PREFETCH_HOOKS):
        registry.remove_hook(name, recurse=True)


def _restore_group_offloading(network: nn.Module, config: Any) -> None:
    names = inspect.signature(apply_group_offloading).parameters
    options = {name: value for name, value in vars(config).items() if name in names}
    if folder := config.offload_to_disk_path:  # its files may be out of date
        if folder == getattr(network, "_offload_folder", None):
            shutil.rmtree(folder, ignore_errors=True)
            folder = Path(folder).parent
        options["offload_to_disk_path"] = _make_offload_folder(network, folder)
    apply_group_offloading(network, use_stream=config.stream is not None, **options)


@contextmanager
def onload_dora_weights(lora_layers: Iterable[Any]) -> Iterator[None]:
    """Let DoRA read the weights of offloaded layers, which it does without calling the layers."""
    with ExitStack() as stack:
        for layer in lora_layers:
            for dora in layer.lora_magnitude_vector.values():
                if _get_group_hook(dora) or _get_sequential_hook(dora):
                    stack.enter_context(dora.register_forward_pre_hook(_onload, with_kwargs=True))
                    stack.enter_context(dora.register_forward_hook(_offload, with_kwargs=True))
        yield


def _onload(_dora: nn.Module, _args: Any, inputs: Mapping[str, Any]) -> None:
    for layer in (inputs["base_layer"], inputs["lora_A"], inputs["lora_B"]):
        hook = _get_group_hook(layer) or _get_sequential_hook(layer)
        hook.pre_forward(layer)


def _offload(_dora: nn.Module, _args: Any, inputs: Mapping[str, Any], output: Tensor) -> None:
    layer = inputs["base_layer"]  # DoRA calls the other two layers, which offloads them
    hook = _get_group_hook(layer) or _get_sequential_hook(layer)
    hook.post_forward(layer, output)
