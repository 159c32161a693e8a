"""Adapters of a pipeline. `lora` reads and writes their files, and is loaded with the first one."""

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

_NO_EFFECT: Final = ("use_safetensors", "low_cpu_mem_usage", "proxies")


class LoraMixin(LoraBaseMixin):
    """Adapters of a pipeline, with diffusers' methods.

    Inherited: `set_adapters(names, weights)`, where the weight 0 is the base model and 1 the
    adapter as trained, `enable_lora`, `disable_lora`, `delete_adapters`, `unload_lora_weights` and
    `get_list_adapters`.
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
        """Load an adapter and activate it with weight 1; adapters loaded before become inactive.

        `source` is a file, a folder or a hub repository with `weight_name` in it or in its
        `subfolder`, or a state dict, whose alpha is its rank. Files of MCM and T2V-Turbo are read,
        too. The `options` are diffusers' own: `cache_dir`, `force_download`, `local_files_only`,
        `revision` and `token` for the hub, and three without an effect here: `use_safetensors`,
        `low_cpu_mem_usage`, `proxies`.
        `set_adapters` activates several. Load adapters before sequential offloading. Raises
        UserError, without changing the pipeline, if peft or the file is missing, if a tensor is
        missing, surplus or of wrong shape, or if the name is in use or cannot be one;
        ConnectionError if the hub does not answer; TypeError for other options.
        """
        for option in options.keys() - {*HUB_OPTIONS, *_NO_EFFECT}:
            raise TypeError(f"{option}: is no argument of load_lora_weights")
        from demo_t2v.loaders.lora import load_adapter, require_peft

        require_peft()
        name = self._unused_name(adapter_name)
        given = {key: options[key] for key in HUB_OPTIONS if options.get(key) is not None}
        networks = {key: getattr(self, key) for key in self._lora_loadable_modules}
        load_adapter(
            networks, source, name, weight_name or WEIGHT_NAME, subfolder=subfolder, **given
        )
        self.enable_lora()  # layers of earlier adapters may be disabled
        self.set_adapters(name)

    def save_lora_weights(
        self,
        save_directory: str | Path,
        adapter_name: str | None = None,
        weight_name: str = WEIGHT_NAME,
    ) -> None:
        """Write one adapter, with all its components, as `weight_name` into a folder.

        `adapter_name` is optional where there is only one. Raises UserError for an unknown adapter.
        """
        from demo_t2v.loaders.lora import require_peft, write_adapter

        require_peft()
        loaded = self.get_list_adapters()
        names = sorted({name for adapters in loaded.values() for name in adapters})
        name = names[0] if adapter_name is None and len(names) == 1 else adapter_name
        if name is None or name not in names:
            there = f"there are {', '.join(names)}" if names else "there is no adapter"
            raise UserError(f"adapter_name {name!r}: cannot be saved; {there}")
        networks = {key: getattr(self, key) for key, adapters in loaded.items() if name in adapters}
        write_adapter(Path(save_directory), networks, None, name, weight_name)

    def fuse_lora(self, components: list[str] | None = None, **options: Any) -> None:
        """Add the active adapters to the base weights; `options` as in diffusers (`lora_scale`).

        After `unload_lora_weights` the pipeline can be saved as a model without adapters.
        """
        super().fuse_lora(components or self._lora_loadable_modules, **options)

    def unfuse_lora(self, components: list[str] | None = None, **options: Any) -> None:
        """Subtract fused adapters from the base weights."""
        super().unfuse_lora(components or self._lora_loadable_modules, **options)

    def delete_adapters(self, adapter_names: list[str] | str) -> None:
        """Delete adapters as in diffusers. Without any the networks have their own layers again."""
        super().delete_adapters(adapter_names)
        if not self.get_list_adapters():
            self.unload_lora_weights()

    def save_pretrained(self, *args: Any, **options: Any) -> None:
        """Save as in diffusers. Raises UserError with adapters: peft renames the base's tensors."""
        networks = [getattr(self, name) for name in self._lora_loadable_modules]
        keys = (key for net in networks if net is not None for key in net.state_dict())
        if any(".base_layer." in key for key in keys):
            raise UserError(
                "the pipeline has adapters: save them by save_lora_weights, and the model after "
                "unload_lora_weights, or with them in it after fuse_lora and unload_lora_weights"
            )
        super().save_pretrained(*args, **options)

    def _unused_name(self, wanted: str | None) -> str:
        """`wanted`, or the first unused `default_<n>`. Raises UserError for one that cannot be."""
        if wanted:
            try:
                nn.ModuleDict({wanted: nn.Identity()})  # peft has the layers of an adapter in one
            except KeyError:
                right = re.sub(r"\W", "_", wanted)
                right = f"{right}_1" if right == wanted else right
                raise UserError(
                    f"adapter_name {wanted!r}: cannot be the name of torch's layers; take {right!r}"
                ) from None
        taken = {name for names in self.get_list_adapters().values() for name in names}
        if wanted in taken:
            raise UserError(f"adapter_name {wanted!r}: is taken; so are {', '.join(sorted(taken))}")
        free = (name for name in map("default_{}".format, count()) if name not in taken)
        return wanted or next(free)
