"""The LoRA methods of `DemoPipeline`.

LoRA files are read and written by the `lora` module, which is imported on demand.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial, wraps
from itertools import count
from pathlib import Path
from types import MethodType
from typing import Any, Final

from diffusers.loaders.lora_base import LoraBaseMixin
from torch import Tensor, nn

from demo_t2v.core.atomic_io import make_folder
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import suggest_name, warn_once
from demo_t2v.loaders.base_model import METADATA_KEY
from demo_t2v.loaders.model_folder import HUB_OPTIONS, WEIGHT_NAME
from demo_t2v.loaders.offload_mixin import onload_dora_weights, suspend_offloading
from demo_t2v.models.lora_scales import list_lora_layers, scale_loras

_IGNORED_OPTIONS: Final = ("use_safetensors", "low_cpu_mem_usage", "proxies")
_SAVE_OPTIONS: Final = ("is_main_process", "save_function", "safe_serialization")


class _ClassOrInstanceMethod:
    """A method that receives the class as `self` if it is called without an instance."""

    def __init__(self, function: Callable[..., None]) -> None:
        self.function = function

    def __get__(self, instance: object, owner: type) -> Callable[..., None]:
        if instance is not None:
            return MethodType(self.function, instance)

        @wraps(self.function)
        def call(*args: Any, **options: Any) -> None:
            if not (args and isinstance(args[0], owner)):
                args = (owner, *args)
            self.function(*args, **options)

        return call


def _check_options(method: str, options: Iterable[str], known: list[str]) -> None:
    for name in options:
        if name not in known:
            hint = suggest_name(name.replace("text_encoder", "content_encoder"), known)
            raise TypeError(f"{method}() got an unexpected keyword argument {name!r}; {hint}")


def _select_hub_options(method: str, options: Mapping[str, Any]) -> dict[str, Any]:
    _check_options(method, options, [*HUB_OPTIONS, *_IGNORED_OPTIONS])
    return {key: options[key] for key in HUB_OPTIONS if options.get(key) is not None}


class LoraMixin(LoraBaseMixin):
    """Adds the diffusers LoRA API to a pipeline.

    `set_adapters(names, weights)`, `enable_lora`, `disable_lora`, `delete_adapters`,
    `unload_lora_weights` and `get_list_adapters` work as in diffusers. An adapter weight of 0
    reproduces the base model, and a weight of 1 applies the LoRA at the strength it was trained
    with.
    """

    _lora_loadable_modules = ["unet", "content_encoder", "motion_encoder"]  # noqa: RUF012
    _was_disabled_since_fusing = False

    @property
    def _lora_networks(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._lora_loadable_modules}

    def list_lora_names(self) -> list[str]:
        """Return the sorted names of the loaded LoRAs."""
        networks = self._lora_networks.values()
        return sorted({name for net in networks for name in getattr(net, "peft_config", ())})

    def load_lora_weights(
        self,
        source: str | Path | Mapping[str, Tensor],
        adapter_name: str | None = None,
        weight_name: str | None = WEIGHT_NAME,
        subfolder: str | None = None,
        *,
        hotswap: bool = False,
        **options: Any,
    ) -> None:
        """Load a LoRA and activate it with weight 1, deactivating previously loaded LoRAs.

        The diffusers, peft (MCM), kohya and T2V-Turbo formats are supported. Layers of their text
        encoder apply to the content encoder. If a LoRA has compatible shapes but was trained on a
        different base model, it is loaded with a warning.

        To combine several LoRAs, load each one and then activate them together with `set_adapters`.
        LoRAs can be loaded before or after any offloading mode is enabled.

        Args:
            source: A file, folder, Hub repository or state dict. For a state dict, alpha defaults
                to the rank.
            adapter_name: The name under which to register the LoRA. Defaults to the first unused
                `default_<n>`.
            weight_name: The file name in the folder or repository.
            subfolder: The subfolder that contains the file.
            hotswap: Replace the loaded LoRA `adapter_name`, without changing which LoRAs are
                active. The new LoRA may have a different rank and adapt different layers. Its
                weight returns to 1, and `disable_lora` is undone.
            **options: The Hub options `cache_dir`, `force_download`, `local_files_only`, `revision`
                and `token`. `use_safetensors`, `low_cpu_mem_usage` and `proxies` are accepted and
                ignored.

        Raises:
            UserError: If peft is not installed, the file does not exist, the tensors do not fit the
                model, or `adapter_name` is invalid or already in use. The pipeline is left
                unchanged.
            ConnectionError: If the Hub is unreachable.
            TypeError: If an option is unknown.
        """
        from demo_t2v.loaders.lora import load_lora, require_peft

        hub_options = _select_hub_options("load_lora_weights", options)
        require_peft()
        self._unfuse_disabled_loras(will_change=True)
        networks = self._lora_networks
        layers = list_lora_layers(networks.values())
        active = list(dict.fromkeys(name for layer in layers for name in layer.active_adapters))
        if hotswap:
            name = self._select_loaded_lora(adapter_name, "hot-swap")
            if any(layer.merged for layer in layers):
                raise UserError("Cannot hot-swap while a LoRA is fused. Call unfuse_lora() first.")
        else:
            name = self._resolve_adapter_name(adapter_name)
        load_lora(
            networks, source, name, weight_name or WEIGHT_NAME, subfolder=subfolder, **hub_options
        )
        self.enable_lora()  # layers of earlier adapters may be disabled
        for layer in list_lora_layers(networks.values()):
            layer.set_adapter(active if hotswap else [name])

    @classmethod
    def lora_state_dict(
        cls,
        source: str | Path | Mapping[str, Tensor],
        weight_name: str | None = WEIGHT_NAME,
        subfolder: str | None = None,
        return_lora_metadata: bool = False,
        **options: Any,
    ) -> Any:
        """Read a LoRA without loading it.

        Args:
            source: A file, folder, Hub repository or state dict.
            weight_name: The file name in the folder or repository.
            subfolder: The subfolder that contains the file.
            return_lora_metadata: Whether to return the peft settings separately.
            **options: The Hub options of `load_lora_weights`.

        Returns:
            A state dict for `load_lora_weights`, with a `<layer>.alpha` entry for each layer whose
            alpha differs from its rank. With `return_lora_metadata`, a tuple of the state dict
            without these entries and the peft settings.

        Raises:
            UserError: If the file does not exist or is corrupt.
        """
        from demo_t2v.loaders.lora_files import build_alpha_tensors, read_lora

        hub_options = _select_hub_options("lora_state_dict", options)
        _, tensors, settings = read_lora(
            source,
            weight_name or WEIGHT_NAME,
            rename_text_encoder=False,  # programs select layers by their stored names
            subfolder=subfolder,
            **hub_options,
        )
        if return_lora_metadata:
            return tensors, settings
        return tensors | build_alpha_tensors(tensors, settings)

    @_ClassOrInstanceMethod
    def save_lora_weights(
        self,
        save_directory: str | Path,
        adapter_name: str | Mapping[str, Tensor] | None = None,
        weight_name: str | None = None,
        **options: Any,
    ) -> None:
        """Save a loaded LoRA or, as in diffusers, the LoRA layers that are passed in.

        A loaded LoRA is saved with its peft settings and, if the base model is built in, the name
        of that model. If you pass layers, you can also call this method on the class.

        Args:
            save_directory: The folder to write to.
            adapter_name: The loaded LoRA to save. Optional if only one is loaded. As in diffusers,
                a state dict in this position is `unet_lora_layers`.
            weight_name: The name of the file. Defaults to `pytorch_lora_weights.safetensors`.
            **options: `<component>_lora_layers` (a peft state dict) and
                `<component>_lora_adapter_metadata` (its peft settings; without them, alpha is the
                rank) for `unet`, `content_encoder` or `motion_encoder`. With layers, diffusers'
                `is_main_process`, `save_function` and `safe_serialization` are also accepted.

        Raises:
            UserError: If no layers are passed and no such LoRA is loaded.
            TypeError: If an option is unknown.
        """
        from demo_t2v.loaders.lora import require_peft, write_lora

        if not isinstance(adapter_name, str | None):
            options["unet_lora_layers"] = adapter_name
            adapter_name = None
        if options or isinstance(self, type):
            self._save_lora_layers(Path(save_directory), weight_name, options)
            return
        require_peft()
        name = self._select_loaded_lora(adapter_name, "save")
        loaded = self.get_list_adapters()
        networks = {key: getattr(self, key) for key, adapters in loaded.items() if name in adapters}
        with suspend_offloading(networks.values()):
            write_lora(Path(save_directory), networks, None, name, weight_name or WEIGHT_NAME)

    @classmethod
    def _save_lora_layers(
        cls, folder: Path, weight_name: str | None, options: Mapping[str, Any]
    ) -> None:
        from demo_t2v.loaders.lora import write_lora_file

        layer_keys = {f"{name}_lora_layers": name for name in cls._lora_loadable_modules}
        metadata_keys = {f"{name}_lora_adapter_metadata": name for name in layer_keys.values()}
        options = {key: value for key, value in options.items() if value is not None}
        _check_options("save_lora_weights", options, [*layer_keys, *metadata_keys, *_SAVE_OPTIONS])
        layers = {name: options[key] for key, name in layer_keys.items() if options.get(key)}
        if not layers:
            raise UserError(
                f"Pass at least one of {', '.join(layer_keys)}. To save a loaded LoRA, call "
                "pipe.save_lora_weights(FOLDER) without other options."
            )
        if not options.get("is_main_process", True):
            return
        metadata = {name: options.get(key) for key, name in metadata_keys.items()}
        save_options = {key: options[key] for key in _SAVE_OPTIONS if key in options}
        if options.get("safe_serialization", True):
            settings: dict[str, Any] = {}
            for name, values in metadata.items():
                settings |= cls.pack_weights(values or {}, name)
            # Record that the base is unknown, or the file would be mistaken for an old `toys` LoRA.
            write = partial(write_lora_file, settings, {METADATA_KEY: ""})
            save_options.setdefault("save_function", write)
        make_folder(folder)  # diffusers would only log that the path is a file
        cls._save_lora_weights(folder, layers, metadata, weight_name=weight_name, **save_options)

    @contextmanager
    def _apply_loras(self, networks: Iterable[Any], scale: float | None) -> Iterator[None]:
        """Set up the LoRAs of `networks` for one call, multiplying their weights by `scale`."""
        self._unfuse_disabled_loras(will_change=scale not in (None, 1))
        layers = list_lora_layers(networks)
        scale = 1.0 if scale is None else scale
        if scale != 1 and any(layer.merged for layer in layers):
            warn_once("The LoRA scale has no effect on a fused LoRA. Call unfuse_lora() first.")
        with scale_loras(layers, scale), onload_dora_weights(layers):
            yield

    def fuse_lora(self, components: list[str] | None = None, *args: Any, **options: Any) -> None:
        """Merge the active LoRAs into the base weights.

        `options`, such as `lora_scale`, are forwarded to diffusers. To save the result as a regular
        model, call `unload_lora_weights` after fusing.
        """
        self._unfuse_disabled_loras(will_change=True)
        self._was_disabled_since_fusing = False
        with suspend_offloading(self._lora_networks.values()):
            super().fuse_lora(components or self._lora_loadable_modules, *args, **options)

    def unfuse_lora(self, components: list[str] | None = None, **options: Any) -> None:
        """Subtract the fused LoRAs from the base weights."""
        with suspend_offloading(self._lora_networks.values()):
            super().unfuse_lora(components or self._lora_loadable_modules, **options)

    def set_adapters(self, adapter_names: list[str] | str, adapter_weights: Any = None) -> None:
        """Activate the named LoRAs with the given weights, as in diffusers."""
        self._unfuse_disabled_loras(will_change=True)
        super().set_adapters(adapter_names, adapter_weights)

    def disable_lora(self) -> None:
        """Disable all LoRAs until `enable_lora` is called. The next call unfuses fused LoRAs."""
        super().disable_lora()
        self._was_disabled_since_fusing = True

    def _unfuse_disabled_loras(self, will_change: bool = False) -> None:
        """Unfuse disabled LoRAs before peft does so in `forward`, where weights are offloaded.

        If the LoRAs or their scales `will_change`, LoRAs that were enabled again are also unfused.
        Otherwise, peft would ignore the new scale, and later subtract the LoRA at the wrong scale.
        """
        if not self.num_fused_loras:
            return
        unfuses_all = will_change and self._was_disabled_since_fusing
        for name, network in self._lora_networks.items():
            layers = list_lora_layers([network])
            if any(layer.merged and (unfuses_all or layer.disable_adapters) for layer in layers):
                self.unfuse_lora([name])

    def unload_lora_weights(self) -> None:
        """Remove all LoRA layers. Fused LoRAs remain part of the base weights."""
        with suspend_offloading(self._lora_networks.values()):
            super().unload_lora_weights()

    def delete_adapters(self, adapter_names: list[str] | str) -> None:
        """Delete LoRAs as in diffusers, and restore the original layers once no LoRA remains."""
        self._unfuse_disabled_loras(will_change=True)
        with suspend_offloading(self._lora_networks.values()):
            super().delete_adapters(adapter_names)
            if not self.get_list_adapters():
                self.unload_lora_weights()

    def save_pretrained(self, *args: Any, **options: Any) -> None:
        """Save the model.

        Raises UserError if any LoRAs are loaded, because peft renames the weights of the adapted
        layers.
        """
        networks = self._lora_networks.values()
        keys = (key for net in networks if net is not None for key in net.state_dict())
        if any(".base_layer." in key for key in keys):
            raise UserError(
                "Cannot save a pipeline with LoRAs loaded. Save them with save_lora_weights() or "
                "merge them with fuse_lora(), then call unload_lora_weights()."
            )
        with suspend_offloading(self.components.values()):
            super().save_pretrained(*args, **options)

    def _select_loaded_lora(self, requested: str | None, action: str) -> str:
        """Validate the name of a loaded LoRA, which may be omitted if only one is loaded."""
        names = self.list_lora_names()
        name = names[0] if requested is None and len(names) == 1 else requested
        if name is None or name not in names:
            hint = f"Choose one of: {', '.join(names)}." if names else "No LoRA is loaded."
            raise UserError(f"Cannot {action} the LoRA with adapter_name={name!r}. {hint}")
        return name

    def _resolve_adapter_name(self, requested: str | None) -> str:
        """Validate a requested adapter name, or return the first unused `default_<n>`."""
        if requested:
            try:
                nn.ModuleDict({requested: nn.Identity()})  # peft stores LoRA layers in a ModuleDict
            except KeyError:
                suggestion = re.sub(r"\W", "_", requested)
                suggestion = f"{suggestion}_1" if suggestion == requested else suggestion
                raise UserError(
                    f"adapter_name={requested!r} is not a valid PyTorch module name. Use "
                    f"{suggestion!r} instead."
                ) from None
        taken = self.list_lora_names()
        if requested in taken:
            raise UserError(
                f"adapter_name={requested!r} is already in use. Choose a different name. Loaded "
                f"adapters: {', '.join(taken)}."
            )
        free = (name for name in map("default_{}".format, count()) if name not in taken)
        return requested or next(free)
