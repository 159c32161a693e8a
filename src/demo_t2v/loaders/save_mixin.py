"""Save a pipeline over an existing model folder."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

from demo_t2v.core.operating_system import LOCKS_OPEN_FILES
from demo_t2v.loaders.model_folder import remove_local_paths

_WEIGHT_FILE: Final = re.compile(
    r"(diffusion_pytorch_|pytorch_)?model(\.(?P<variant>[^.]+?))?(-\d+-of-\d+)?"
    r"\.(?P<format>safetensors|bin)(\.index(\.(?P<index_variant>[^.]+))?\.json)?"
)
"""Matches the name of a weight file, shard or shard index that diffusers or transformers writes."""
_CARD: Final = "README.md"
_VARIANT_SHARD: Final = re.compile(r"\w+\.([^.]+)-\d{5}-of-\d{5}\.(safetensors|bin)")
"""Matches the name of a variant's shard. The first group is the variant."""


class SaveMixin:
    """Removes the files of an earlier save that would be loaded instead of the new weights.

    diffusers and transformers delete old shards, but keep an old shard index or unsharded file.
    They also delete the shards of other variants, so those shards are renamed during the save.
    """

    _finish_save: Callable[[], None] | None = None
    """Set only while `save_pretrained` writes the weights."""
    _card: bytes | None = None
    """The folder's own model card, while `save_pretrained` runs."""

    def save_pretrained(self, save_directory: str | Path, *args: Any, **options: Any) -> None:
        """Save the model. The arguments are those of diffusers' `save_pretrained`."""
        folder = Path(save_directory)
        if LOCKS_OPEN_FILES:
            _unmap_weights(self, folder)
        variant = args[1] if len(args) > 1 else options.get("variant")
        before = _read_modification_times(self, folder)
        restore = ExitStack()

        def finish_save() -> None:
            restore.close()
            after = _read_modification_times(self, folder)
            written = {file for file in after if after[file] != before.get(file)}
            _remove_stale_files(after.keys() - written, written)

        self._card = (folder / _CARD).read_bytes() if (folder / _CARD).is_file() else None
        with restore:
            self._finish_save = finish_save
            restore.callback(setattr, self, "_finish_save", None)
            for file in before:
                if (shard := _VARIANT_SHARD.fullmatch(file.name)) and shard[1] != variant:
                    renamed = file.replace(f"{file}.keep")
                    restore.callback(renamed.replace, file)
            super().save_pretrained(str(save_directory), *args, **options)  # type: ignore[misc]

    def _upload_folder(self, working_dir: str | Path, *args: Any, **options: Any) -> Any:
        """Upload the folder with its own model card, which diffusers has just replaced."""
        if self._card is not None:
            (Path(working_dir) / _CARD).write_bytes(self._card)
        return super()._upload_folder(working_dir, *args, **options)  # type: ignore[misc]

    def save_config(self, save_directory: str | Path, *args: Any, **options: Any) -> None:
        """Save `model_index.json`. diffusers does so after the weights and before any upload."""
        if self._finish_save is not None:
            self._finish_save()
        super().save_config(save_directory, *args, **options)  # type: ignore[misc]
        remove_local_paths(Path(save_directory))


def _remove_stale_files(earlier: Iterable[Path], written: Iterable[Path]) -> None:
    """Remove the earlier weights that have another format or sharding than the new ones."""
    layouts = dict(filter(None, map(_read_layout, written)))
    for file in earlier:
        if (found := _read_layout(file)) and layouts.get(found[0], found[1]) != found[1]:
            file.unlink(missing_ok=True)


def _read_layout(file: Path) -> tuple[tuple[Path, str | None], tuple[str, bool]] | None:
    """Return a weight file's component and variant, and its format and whether it is sharded."""
    if (match := _WEIGHT_FILE.fullmatch(file.name)) is None:
        return None
    owner = file.parent, match["variant"] or match["index_variant"]
    return owner, (match["format"], "-of-" in file.name or file.suffix == ".json")


def _unmap_weights(pipeline: Any, folder: Path) -> None:
    """Copy weights that are memory-mapped from `folder`, so that their files can be replaced."""
    if not pipeline.name_or_path or Path(pipeline.name_or_path).resolve() != folder.resolve():
        return
    models = (model for model in pipeline.components.values() if isinstance(model, nn.Module))
    for model in models:
        for tensor in model.parameters():
            if tensor.is_cpu and type(tensor) is nn.Parameter:
                tensor.data = tensor.data.clone()
        # A buffer is a view, which would keep the mapped tensor alive even with other data.
        for module in model.modules():
            for name, buffer in [*module.named_buffers(recurse=False)]:
                if buffer.is_cpu and type(buffer) is Tensor:
                    setattr(module, name, buffer.clone())


def _read_modification_times(pipeline: Any, folder: Path) -> dict[Path, int]:
    files = (file for file in folder.glob("*/*model.*") if file.parent.name in pipeline.config)
    return {file: file.stat().st_mtime_ns for file in files if file.is_file()}
