"""The methods that activate, fuse and remove LoRAs, for the pipelines of all model families."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from itertools import count
from typing import Any, Final, TypeVar, cast

from diffusers.loaders.lora_base import LoraBaseMixin
from diffusers.utils.torch_utils import unwrap_module
from torch import nn

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import suggest_name
from demo_t2v.core.model_locks import lock_pipeline
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.hub_files import HUB_OPTIONS
from demo_t2v.loaders.lora.effects import (
    bake_fused_loras,
    change_loras,
    get_fused_scales,
    list_active_loras,
    list_lora_layers,
)
from demo_t2v.loaders.offloading import suspend_offloading

_IGNORED_OPTIONS: Final = ("use_safetensors", "low_cpu_mem_usage", "proxies")

MethodT = TypeVar("MethodT", bound=Callable[..., None])


def between_calls(method: MethodT) -> MethodT:
    """Make a method wait for the calls of other threads, whose videos it would change."""

    @wraps(method)
    def locked(pipeline: AdapterMixin, /, *args: Any, **options: Any) -> None:
        with pipeline._lock_loras():
            method(pipeline, *args, **options)

    return cast("MethodT", locked)


class _UncompiledComponents(LoraBaseMixin):  # type: ignore[misc]
    """Runs diffusers' LoRA methods, which would skip a component that `torch.compile` wraps."""

    def __init__(self, networks: Mapping[str, Any]) -> None:
        self._lora_loadable_modules = [*networks]
        for name, network in networks.items():
            setattr(self, name, unwrap_module(network))


class AdapterMixin:
    """Makes the effect of LoRAs follow from the active adapters and their weights."""

    _lora_loadable_modules: list[str]
    _has_merged_lora = False
    """True if the weights are a copy of a base model into which the CLI has merged a LoRA."""

    @property
    def _lora_networks(self) -> dict[str, Any]:
        return {name: getattr(self, name, None) for name in self._lora_loadable_modules}

    @property
    def _uncompiled(self) -> _UncompiledComponents:
        return _UncompiledComponents(self._lora_networks)

    def _lock_loras(self) -> AbstractContextManager[None]:
        return lock_pipeline(self, self._lora_networks.values(), may_interrupt=True)

    @property
    def fused_loras(self) -> set[str]:
        """The names of the fused LoRAs."""
        layers = list_lora_layers(self._lora_networks.values())
        return {n for layer in layers for n in (*get_fused_scales(layer), *layer.merged_adapters)}

    @property
    def num_fused_loras(self) -> int:
        """The number of fused LoRAs."""
        return len(self.fused_loras)

    def _has_lora_in_effect(self) -> bool:
        """Return True if a LoRA is merged, or is enabled and active with a weight other than 0."""
        return self._has_merged_lora or any(
            layer.scaling[name]
            for layer in list_lora_layers(self._lora_networks.values())
            if not layer.disable_adapters
            for name in list_active_loras(layer)
        )

    def list_lora_names(self) -> list[str]:
        """Return the sorted names of the loaded LoRAs."""
        networks = self._lora_networks.values()
        return sorted({name for net in networks for name in getattr(net, "peft_config", ())})

    def get_active_adapters(self) -> list[str]:
        """Return the names of the active LoRAs, even while `disable_lora` is in effect."""
        layers = list_lora_layers(self._lora_networks.values())
        active = {name for layer in layers for name in list_active_loras(layer)}
        ordered = dict.fromkeys(name for layer in layers for name in layer.active_adapters)
        return [name for name in ordered if name in active]

    @between_calls
    def set_adapters(self, adapter_names: list[str] | str, adapter_weights: Any = None) -> None:
        """Activate only the named LoRAs, even if LoRAs are fused or disabled.

        Args:
            adapter_names: The names of loaded LoRAs. An empty list selects the base model.
            adapter_weights: One weight, or a list with one per LoRA. Defaults to 1. As in
                diffusers, a dict holds a weight for each component.

        Raises:
            ValueError: If a LoRA is not loaded, or the lists differ in length.
        """
        networks = self._lora_networks.values()
        is_base_model = not isinstance(adapter_names, str) and not adapter_names
        with change_loras(networks):
            if is_base_model:  # diffusers would raise KeyError
                for layer in list_lora_layers(networks):
                    layer.set_adapter([])
            else:
                self._uncompiled.set_adapters(adapter_names, adapter_weights)
                self._uncompiled.enable_lora()

    @between_calls
    def disable_lora(self) -> None:
        """Disable all LoRAs, including fused ones, until `enable_lora` or `set_adapters`."""
        with change_loras(self._lora_networks.values()):
            self._uncompiled.disable_lora()

    @between_calls
    def enable_lora(self) -> None:
        """Undo `disable_lora`."""
        with change_loras(self._lora_networks.values()):
            self._uncompiled.enable_lora()

    @between_calls
    def fuse_lora(
        self,
        components: list[str] | None = None,
        lora_scale: float = 1.0,
        safe_fusing: bool = False,
        adapter_names: list[str] | str | None = None,
    ) -> None:
        """Merge active LoRAs into the base weights, which makes calls faster.

        A LoRA stays fused until it is deactivated or `unfuse_lora` is called. To keep it in the
        weights for good, as `save_pretrained` requires, call `unload_lora_weights` next.

        Args:
            components: The components to fuse. Defaults to all.
            lora_scale: Multiplies the adapter weights while the LoRAs are fused. It replaces the
                scale of an earlier call.
            safe_fusing: Whether to raise ValueError if a fused weight is not finite.
            adapter_names: The LoRAs to fuse. Defaults to the active LoRAs that are not fused yet,
                or to all active LoRAs if there are no others.

        Raises:
            UserError: If a named LoRA is not active, or a DoRA shares a layer with another LoRA.
        """
        layers, active = self._list_layers(components), self.get_active_adapters()
        if isinstance(adapter_names, str):
            adapter_names = [adapter_names]
        if inactive := [name for name in adapter_names or () if name not in active]:
            raise UserError(
                f"Cannot fuse the LoRA {inactive[0]!r} because it is not active. Load it, and "
                "activate it with set_adapters()."
            )
        if not math.isfinite(lora_scale):
            raise UserError(f"`lora_scale` must be finite, but got {lora_scale}.")
        unfused = set[str]()
        for layer in layers:
            own = {*list_active_loras(layer)}
            unfused |= own - get_fused_scales(layer).keys()
            if len(own) > 1 and own & {*layer.lora_magnitude_vector}:
                raise UserError(
                    "Cannot fuse a DoRA that shares layers with another active LoRA, because the "
                    "videos would change. Leave them unfused."
                )
        names = (unfused or active) if adapter_names is None else adapter_names
        try:
            with change_loras(self._lora_networks.values(), safe_fusing):
                for layer in layers:
                    get_fused_scales(layer).update(dict.fromkeys(names, lora_scale))
        except Exception:
            self.unfuse_lora(components)
            raise

    @between_calls
    def unfuse_lora(self, components: list[str] | None = None) -> None:
        """Restore the base weights. The LoRAs stay active, at their adapter weights."""
        layers = self._list_layers(components)
        with change_loras(self._lora_networks.values()):
            for layer in layers:
                get_fused_scales(layer).clear()

    @between_calls
    def unload_lora_weights(self) -> None:
        """Remove all LoRAs. Fused LoRAs remain part of the base weights, unless disabled."""
        networks, names = self._lora_networks.values(), self.list_lora_names()
        with suspend_offloading(networks), change_loras(networks):
            for network in networks:
                bake_fused_loras(network, names)
            self._uncompiled.unload_lora_weights()

    @between_calls
    def delete_adapters(self, adapter_names: list[str] | str) -> None:
        """Remove the named LoRAs like `unload_lora_weights`, without activating other LoRAs."""
        names = [adapter_names] if isinstance(adapter_names, str) else adapter_names
        networks = self._lora_networks.values()
        with suspend_offloading(networks), change_loras(networks), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Adapter .* was active which is now deleted")
            layers = list_lora_layers(networks)
            kept = [[n for n in layer.active_adapters if n not in names] for layer in layers]
            for network in networks:
                bake_fused_loras(network, names)
            self._uncompiled.delete_adapters(names)
            for layer, active in zip(layers, kept, strict=True):
                layer.set_adapter(active)
            if not self.list_lora_names():
                self._uncompiled.unload_lora_weights()

    @between_calls
    def save_pretrained(self, *args: Any, **options: Any) -> None:
        """Save the model. Raises UserError if LoRAs are loaded, because peft renames weights."""
        networks = self._lora_networks.values()
        keys = (key for net in networks if net is not None for key in net.state_dict())
        if any(".base_layer." in key for key in keys):
            raise UserError(
                "Cannot save a pipeline with LoRAs loaded. Save them with save_lora_weights() or "
                "merge them with fuse_lora(), then call unload_lora_weights()."
            )
        pipeline: Any = self  # the mixin does not declare the components
        with suspend_offloading(pipeline.components.values()):
            super().save_pretrained(*args, **options)  # type: ignore[misc]

    @contextmanager
    def _activate_new_lora(
        self, name: str, networks: Collection[Any], hotswap: bool
    ) -> Iterator[None]:
        """Activate the LoRA that the body loads in `networks`, and enable all LoRAs."""
        with change_loras(self._lora_networks.values()):
            layers = list_lora_layers(networks)
            active = dict.fromkeys(each for layer in layers for each in layer.active_adapters)
            fused = {each for layer in layers for each in get_fused_scales(layer)}
            yield
            names = [*active] if hotswap else [*(each for each in active if each in fused), name]
            for layer in list_lora_layers(networks):
                layer.set_adapter(names)
                if hotswap:
                    get_fused_scales(layer).pop(name, None)
            self._uncompiled.enable_lora()

    def _list_layers(self, components: list[str] | None) -> list[Any]:
        networks = self._lora_networks
        if unknown := {*(components or ())} - networks.keys():
            raise UserError(f"`components` must be among {[*networks]}, but got {sorted(unknown)}.")
        return list_lora_layers(networks[name] for name in components or networks)


def check_option_names(method: str, options: Iterable[str], known: list[str]) -> None:
    """Raise TypeError for an unknown keyword argument, and suggest a known one."""
    for name in options:
        if name not in known:
            hint = suggest_name(name.replace("text_encoder", "content_encoder"), known)
            raise TypeError(f"{method}() got an unexpected keyword argument {name!r}; {hint}")


def select_file_options(
    method: str, weight_name: str | None, subfolder: str | None, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Convert the options of a diffusers LoRA method to those of `find_lora_file`."""
    check_option_names(method, options, [*HUB_OPTIONS, *_IGNORED_OPTIONS])
    hub_options = {key: options[key] for key in HUB_OPTIONS if options.get(key) is not None}
    return {"weight_name": weight_name or LORA_WEIGHTS, "subfolder": subfolder, **hub_options}


def choose_adapter_name(requested: str | None, taken: Collection[str]) -> str:
    """Validate a requested adapter name, or return the first unused `default_<n>`."""
    if not requested:
        return next(name for name in map("default_{}".format, count()) if name not in taken)
    try:
        nn.ModuleDict({requested: nn.Identity()})  # peft stores LoRA layers in a ModuleDict
    except KeyError:
        suggestion = re.sub(r"\W", "_", requested)
        suggestion = f"{suggestion}_1" if suggestion == requested else suggestion
        raise UserError(
            f"adapter_name={requested!r} is not a valid PyTorch module name. Use {suggestion!r} "
            "instead."
        ) from None
    if requested in taken:
        raise UserError(
            f"adapter_name={requested!r} is already in use. Choose a different name. Loaded "
            f"adapters: {', '.join(taken)}."
        )
    return requested
