"""The LoRA methods of `DemoPipeline`.

LoRA files are read and written by the `demo` module, which is imported on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial, wraps
from pathlib import Path
from types import MethodType
from typing import Any, Final

import torch
from diffusers.loaders.lora_base import LoraBaseMixin
from torch import Tensor

from demo_t2v.core.errors import UserError
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.base_model import METADATA_KEY
from demo_t2v.loaders.lora.mixin import (
    AdapterMixin,
    between_calls,
    check_option_names,
    choose_adapter_name,
    select_file_options,
)
from demo_t2v.loaders.offloading import suspend_offloading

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


class LoraMixin(AdapterMixin, LoraBaseMixin):
    """Adds the diffusers LoRA API to a pipeline.

    An adapter weight of 0 reproduces the base model, and a weight of 1 applies the LoRA at the
    strength it was trained with.
    """

    _lora_loadable_modules = ["unet", "content_encoder", "motion_encoder"]  # noqa: RUF012

    @between_calls
    def load_lora_weights(
        self,
        source: str | Path | Mapping[str, Tensor],
        adapter_name: str | None = None,
        weight_name: str | None = LORA_WEIGHTS,
        subfolder: str | None = None,
        *,
        hotswap: bool = False,
        **options: Any,
    ) -> None:
        """Load a LoRA and activate it with weight 1, deactivating the LoRAs that are not fused.

        The diffusers, peft (MCM), kohya and T2V-Turbo formats are supported. Layers of their text
        encoder apply to the content encoder. If a LoRA has compatible shapes but was trained on a
        different base model, it is loaded with a warning. With T2V-Turbo, call the pipeline with
        `guidance_scale=1`.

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
        from demo_t2v.loaders.lora.demo import load_lora, require_peft

        options = select_file_options("load_lora_weights", weight_name, subfolder, options)
        require_peft()
        if hotswap:
            name = self._select_loaded_lora(adapter_name, "hot-swap")
        else:
            name = choose_adapter_name(adapter_name, self.list_lora_names())
        with self._activate_new_lora(name, self._lora_networks.values(), hotswap):
            load_lora(self._lora_networks, source, name, **options)

    @classmethod
    def lora_state_dict(
        cls,
        source: str | Path | Mapping[str, Tensor],
        weight_name: str | None = LORA_WEIGHTS,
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
        from demo_t2v.loaders.lora.demo_keys import DemoLora

        options = select_file_options("lora_state_dict", weight_name, subfolder, options)
        # Programs select the text encoder's layers by their stored names.
        lora = DemoLora.read(source, rename_text_encoder=False, **options)
        if return_lora_metadata:
            settings: dict[str, Any] = {}
            for name in {layer.partition(".")[0] for layer in lora.alphas}:
                settings |= cls.pack_weights(lora.get_settings(name), name)
            return lora.tensors, settings
        scaled = (layer for layer, rank in lora.ranks.items() if lora.alphas[layer] != rank)
        return lora.tensors | {f"{name}.alpha": torch.tensor(lora.alphas[name]) for name in scaled}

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
        from demo_t2v.loaders.lora.demo import require_peft, write_lora

        if not isinstance(adapter_name, str | None):
            options["unet_lora_layers"] = adapter_name
            adapter_name = None
        if options or isinstance(self, type):
            self._save_lora_layers(Path(save_directory), weight_name, options)
            return
        require_peft()
        with self._lock_loras():
            name, components = self._select_loaded_lora(adapter_name, "save"), self._uncompiled
            loaded = components.get_list_adapters()
            networks = {key: getattr(components, key) for key in loaded if name in loaded[key]}
            with suspend_offloading(networks.values()):
                write_lora(Path(save_directory), networks, None, name, weight_name or LORA_WEIGHTS)

    @classmethod
    def _save_lora_layers(
        cls, folder: Path, weight_name: str | None, options: Mapping[str, Any]
    ) -> None:
        from demo_t2v.loaders.lora.demo import write_lora_file

        layer_keys = {f"{name}_lora_layers": name for name in cls._lora_loadable_modules}
        metadata_keys = {f"{name}_lora_adapter_metadata": name for name in layer_keys.values()}
        options = {key: value for key, value in options.items() if value is not None}
        check_option_names(
            "save_lora_weights", options, [*layer_keys, *metadata_keys, *_SAVE_OPTIONS]
        )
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

    def _select_loaded_lora(self, requested: str | None, action: str) -> str:
        """Validate the name of a loaded LoRA, which may be omitted if only one is loaded."""
        names = self.list_lora_names()
        name = names[0] if requested is None and len(names) == 1 else requested
        if name is None or name not in names:
            hint = f"Choose one of: {', '.join(names)}." if names else "No LoRA is loaded."
            raise UserError(f"Cannot {action} the LoRA with adapter_name={name!r}. {hint}")
        return name
