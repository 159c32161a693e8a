"""Save a pipeline over an existing model folder."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

from demo_t2v.core.messages import warn_once
from demo_t2v.core.operating_system import LOCKS_OPEN_FILES
from demo_t2v.loaders.model_folder import remove_local_paths

_SHARD_INDEX: Final = re.compile(r"(\w+)\.(safetensors|bin)\.index(\.[^.]+)?\.json")
"""Matches the name of a shard index. The groups are the stem, file extension and variant."""
_VARIANT_SHARD: Final = re.compile(r"\w+\.([^.]+)-\d{5}-of-\d{5}\.(safetensors|bin)")
"""Matches the name of a variant's shard. The first group is the variant."""


class SaveMixin:
    """Removes the files of an earlier save that would be loaded instead of the new weights.

    diffusers and transformers delete old shards, but keep an old shard index or unsharded file.
    They also delete the shards of other variants, so those shards are renamed during the save.
    """

    _finish_save: Callable[[], None] | None = None
    """Set only while `save_pretrained` writes the weights."""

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
            _remove_stale_files(after, written)
            _warn_about_hidden_weights(folder, after.keys() - written, written)

        with restore:
            self._finish_save = finish_save
            restore.callback(setattr, self, "_finish_save", None)
            for file in before:
                if (shard := _VARIANT_SHARD.fullmatch(file.name)) and shard[1] != variant:
                    renamed = file.replace(f"{file}.keep")
                    restore.callback(renamed.replace, file)
            super().save_pretrained(str(save_directory), *args, **options)  # type: ignore[misc]

    def save_config(self, save_directory: str | Path, *args: Any, **options: Any) -> None:
        """Save `model_index.json`. diffusers does so after the weights and before any upload."""
        if self._finish_save is not None:
            self._finish_save()
        super().save_config(save_directory, *args, **options)  # type: ignore[misc]
        remove_local_paths(Path(save_directory))


def _remove_stale_files(files: Iterable[Path], written: set[Path]) -> None:
    """Remove each shard index that an unsharded file has replaced, and vice versa."""
    for index in files:
        if match := _SHARD_INDEX.fullmatch(index.name):
            unsharded = index.with_name(match.expand(r"\1\3.\2"))
            if unsharded in written and index not in written:
                index.unlink(missing_ok=True)
            elif index in written and unsharded not in written:
                unsharded.unlink(missing_ok=True)


def _warn_about_hidden_weights(folder: Path, earlier: set[Path], written: set[Path]) -> None:
    new = {_strip_format(file) for file in written if ".bin" in file.suffixes}
    old = {_strip_format(file) for file in earlier if ".safetensors" in file.suffixes}
    if new & old:  # the old files stay, because a program may save both formats
        warn_once(
            f"{folder} also has safetensors files from an earlier save, which `from_pretrained` "
            "prefers to the new .bin files. To load the .bin files, save to an empty folder."
        )


def _strip_format(file: Path) -> Path:
    """Reduce the name of a weight file or shard index to its stem and variant."""
    return file.with_name(re.sub(r"\.(safetensors|bin|index|json)\b", "", file.name))


def _unmap_weights(pipeline: Any, folder: Path) -> None:
    """Copy weights that are memory-mapped from `folder`, so that their files can be replaced."""
    if not pipeline.name_or_path or Path(pipeline.name_or_path).resolve() != folder.resolve():
        return
    for model in pipeline.components.values():
        if isinstance(model, nn.Module):
            for tensor in (*model.parameters(), *model.buffers()):
                if tensor.is_cpu and type(tensor) in (Tensor, nn.Parameter):
                    tensor.data = tensor.data.clone()


def _read_modification_times(pipeline: Any, folder: Path) -> dict[Path, int]:
    files = (file for file in folder.glob("*/*model.*") if file.parent.name in pipeline.config)
    return {file: file.stat().st_mtime_ns for file in files if file.is_file()}
