"""CPU offloading that works with two text encoders, input images and LoRAs. Imports torch."""

from __future__ import annotations

import inspect
import shutil
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import TYPE_CHECKING, Any, Final

import torch
from accelerate import cpu_offload, cpu_offload_with_hook
from accelerate.hooks import remove_hook_from_module
from diffusers.hooks import HookRegistry, apply_group_offloading
from safetensors.torch import load_file
from torch import Tensor, nn

from demo_t2v.config.inference import TEXT_ENCODER, TRANSFORMERS
from demo_t2v.core.devices import SHARED_MEMORY
from demo_t2v.core.errors import ModelError

if TYPE_CHECKING:
    from diffusers import DiffusionPipeline

_GROUP_HOOK: Final = "group_offloading"
_PREFETCH_HOOKS: Final = ("layer_execution_tracker", "lazy_prefetch_group_offloading")
"""The hooks that diffusers adds to `_GROUP_HOOK` if `use_stream` is set."""


def check_offload(offload: str, device: str) -> None:
    """Raise ModelError if CPU offloading is unavailable."""
    kind = device.partition(":")[0]
    if kind in SHARED_MEMORY:
        raise ModelError(
            f"`--offload {offload}` requires a GPU with dedicated memory. Use `--offload none` on "
            f"{kind}."
        )


def enable_model_offload(pipeline: DiffusionPipeline, device: torch.device) -> None:
    """Keep one component on `device` at a time, even when the VAE encodes an input image.

    diffusers offloads only a component's predecessor in text-to-video order. The text encoder would
    therefore stay on the GPU while the VAE encodes, and the VAE while the transformer runs.
    """
    pipeline.enable_model_cpu_offload(device=device)
    if not hasattr(pipeline, "transformers"):  # DEMO has no input image
        return
    vae, encode = pipeline.vae, pipeline.vae.encode

    def offload_others(network: torch.nn.Module, *_: Any) -> None:
        for hook in pipeline._all_hooks:
            if hook.model is not network and next(hook.model.parameters()).device.type != "cpu":
                hook.offload()

    def encode_alone(*args: Any, **kwargs: Any) -> Any:
        offload_others(vae)
        return encode(*args, **kwargs)

    vae.encode = encode_alone
    cleanup = _get_cleanup(pipeline)
    cleanup.callback(setattr, vae, "encode", encode)
    for transformer in pipeline.transformers.values():
        cleanup.enter_context(transformer.register_forward_pre_hook(offload_others))


def enable_group_offload(pipeline: DiffusionPipeline, device: torch.device) -> None:
    """Keep the weights in CPU memory, and move each module to `device` only while it runs.

    The transformers are moved one block at a time, and the text encoder one layer at a time. Each
    remaining component is moved as a whole, because offloading the VAE by layer would transfer its
    weights again for every tile and latent frame.
    """
    hooks: list[Any] = []
    cleanup = _get_cleanup(pipeline)

    def offload_whole_components(*_: Any) -> None:
        for hook in hooks:
            hook.offload()

    order = pipeline.model_cpu_offload_seq.split("->")
    for name in dict.fromkeys([*order, *pipeline.components]):
        network = getattr(pipeline, name, None)
        if not isinstance(network, torch.nn.Module):
            continue
        if name in TRANSFORMERS:
            apply_group_offloading(network, device, num_blocks_per_group=1)
        elif name == TEXT_ENCODER:
            apply_group_offloading(network, device, offload_type="leaf_level")
        else:
            previous = hooks[-1] if hooks else None
            hooks.append(cpu_offload_with_hook(network, device, prev_module_hook=previous)[1])
            continue
        cleanup.callback(remove_group_offloading, network)
        cleanup.enter_context(network.register_forward_pre_hook(offload_whole_components))


def release_interrupted_call(pipeline: Any) -> None:
    """Free the device memory that a pipeline call releases only if it runs to its end."""
    if hasattr(pipeline.vae, "clear_cache"):  # Wan's VAE caches the features of earlier frames
        pipeline.vae.clear_cache()
    pipeline.maybe_free_model_hooks()
    for network in pipeline.components.values():
        if isinstance(network, torch.nn.Module):
            offload_groups(network)


def disable_offload(pipeline: Any) -> None:
    """Remove the hooks of every offloading strategy, and move the pipeline to the CPU."""
    _get_cleanup(pipeline).close()
    pipeline.remove_all_hooks()
    pipeline.to("cpu", silence_dtype_warnings=True)


def _get_cleanup(pipeline: DiffusionPipeline) -> ExitStack:
    """Return the stack that removes the hooks that diffusers' `remove_all_hooks` leaves."""
    cleanup: ExitStack = vars(pipeline).setdefault("_offload_cleanup", ExitStack())
    return cleanup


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
