"""The LoRA methods of `DemoPipeline`.

LoRA files are read and written by the `lora` module, which is imported on demand.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Any, Final

from diffusers.loaders.lora_base import LoraBaseMixin
from torch import Tensor, nn

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.model_folder import HUB_OPTIONS, WEIGHT_NAME

_IGNORED_OPTIONS: Final = ("use_safetensors", "low_cpu_mem_usage", "proxies")


class LoraMixin(LoraBaseMixin):
    """Adds the diffusers LoRA API to a pipeline.

    `set_adapters(names, weights)`, `enable_lora`, `disable_lora`, `delete_adapters`,
    `unload_lora_weights` and `get_list_adapters` work as in diffusers. An adapter weight of 0
    reproduces the base model, and a weight of 1 applies the LoRA at the strength it was trained
    with.
    """

    _lora_loadable_modules = ["unet", "content_encoder", "motion_encoder"]  # noqa: RUF012

    def load_lora_weights(
        self,
        source: str | Path | Mapping[str, Tensor],
        adapter_name: str | None = None,
        weight_name: str | None = WEIGHT_NAME,
        subfolder: str | None = None,
        **options: Any,
    ) -> None:
        """Load a LoRA and activate it with weight 1, deactivating previously loaded LoRAs.

        The diffusers, peft (MCM), kohya and T2V-Turbo formats are supported. If a LoRA has
        compatible shapes but was trained on a different base model, it is loaded with a warning.

        To combine several LoRAs, load each one and then activate them together with `set_adapters`.
        All LoRAs must be loaded before sequential offloading is enabled.

        Args:
            source: A file, folder, Hub repository or state dict. For a state dict, alpha defaults
                to the rank.
            adapter_name: The name under which to register the LoRA. Defaults to the first unused
                `default_<n>`.
            weight_name: The file name in the folder or repository.
            subfolder: The subfolder that contains the file.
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
        for option in options.keys() - {*HUB_OPTIONS, *_IGNORED_OPTIONS}:
            raise TypeError(f"load_lora_weights() got an unexpected keyword argument {option!r}.")
        from demo_t2v.loaders.lora import load_lora, require_peft

        require_peft()
        name = self._resolve_adapter_name(adapter_name)
        hub_options = {key: options[key] for key in HUB_OPTIONS if options.get(key) is not None}
        networks = {key: getattr(self, key) for key in self._lora_loadable_modules}
        load_lora(
            networks, source, name, weight_name or WEIGHT_NAME, subfolder=subfolder, **hub_options
        )
        self.enable_lora()  # layers of earlier adapters may be disabled
        self.set_adapters(name)

    def save_lora_weights(
        self,
        save_directory: str | Path,
        adapter_name: str | None = None,
        weight_name: str = WEIGHT_NAME,
    ) -> None:
        """Save a loaded LoRA, including its weights for every component that it adapts.

        If the base model is built in, its name is recorded in the file.

        Args:
            save_directory: The folder to write to.
            adapter_name: The LoRA to save. Optional if only one is loaded.
            weight_name: The name of the file.

        Raises:
            UserError: If no such LoRA is loaded.
        """
        from demo_t2v.loaders.lora import require_peft, write_lora

        require_peft()
        loaded = self.get_list_adapters()
        names = sorted({name for adapters in loaded.values() for name in adapters})
        name = names[0] if adapter_name is None and len(names) == 1 else adapter_name
        if name is None or name not in names:
            hint = f"Choose one of: {', '.join(names)}." if names else "No LoRA is loaded."
            raise UserError(f"Cannot save the LoRA with adapter_name={name!r}. {hint}")
        networks = {key: getattr(self, key) for key, adapters in loaded.items() if name in adapters}
        write_lora(Path(save_directory), networks, None, name, weight_name)

    def fuse_lora(self, components: list[str] | None = None, **options: Any) -> None:
        """Merge the active LoRAs into the base weights.

        `options`, such as `lora_scale`, are forwarded to diffusers. To save the result as a regular
        model, call `unload_lora_weights` after fusing.
        """
        super().fuse_lora(components or self._lora_loadable_modules, **options)

    def unfuse_lora(self, components: list[str] | None = None, **options: Any) -> None:
        """Subtract the fused LoRAs from the base weights."""
        super().unfuse_lora(components or self._lora_loadable_modules, **options)

    def delete_adapters(self, adapter_names: list[str] | str) -> None:
        """Delete LoRAs as in diffusers, and restore the original layers once no LoRA remains."""
        super().delete_adapters(adapter_names)
        if not self.get_list_adapters():
            self.unload_lora_weights()

    def save_pretrained(self, *args: Any, **options: Any) -> None:
        """Save the model.

        Raises UserError if any LoRAs are loaded, because peft renames the weights of the adapted
        layers.
        """
        networks = [getattr(self, name) for name in self._lora_loadable_modules]
        keys = (key for net in networks if net is not None for key in net.state_dict())
        if any(".base_layer." in key for key in keys):
            raise UserError(
                "Cannot save a pipeline with LoRAs loaded. Save them with save_lora_weights() or "
                "merge them with fuse_lora(), then call unload_lora_weights()."
            )
        super().save_pretrained(*args, **options)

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
        taken = {name for names in self.get_list_adapters().values() for name in names}
        if requested in taken:
            raise UserError(
                f"adapter_name={requested!r} is already in use. Choose a different name. Loaded "
                f"adapters: {', '.join(sorted(taken))}."
            )
        free = (name for name in map("default_{}".format, count()) if name not in taken)
        return requested or next(free)
