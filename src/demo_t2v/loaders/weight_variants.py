"""Select a component's weight files among its variants, formats and shards."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ModelError
from demo_t2v.loaders.built_in import SHARED_WEIGHTS

WeightsByVariant = Mapping[str | None, list[Path]]
"""Maps each variant, such as `fp16`, to a component's weight files in that variant."""
_WEIGHTS: Final = re.compile(r"[^.]+?(\.(?P<variant>[^.]+?))?(-\d+-of-\d+)?\.(safetensors|bin)")
_SINGLE_FILE: Final = re.compile(r"(diffusion_)?(pytorch_)?model\.[\w.]+")
"""Matches the names of the unsharded weight files that diffusers and transformers load."""


def get_weights_folder(component: Path) -> Path:
    """Return the folder that stores a component's weights, which is normally `component` itself.

    For example, `sprites-base` has the same VAE as `sprites`. Wheels cannot contain symlinks, so
    its `vae` folder holds only the config, and the weights are read from the `sprites` folder.
    """
    for folder, shared in SHARED_WEIGHTS.items():
        if component.name == folder.name and component.resolve() == folder.resolve():
            return component if group_weights(component.glob("*")) else component.parent / shared
    return component


def find_sole_variant(networks: Iterable[WeightsByVariant]) -> str | None:
    """Return the variant of a component that is stored in only that variant, if there is one."""
    variants = {variant for weights in networks if len(weights) == 1 for variant in weights}
    return min(filter(None, variants), default=None)


def list_component_weight_files(folder: Path) -> list[Path]:
    """Return the weight file or shards that `load_component` reads."""
    return list_variant_weight_files(folder, find_sole_variant([group_weights(folder.glob("*"))]))


def list_variant_weight_files(folder: Path, variant: str | None) -> list[Path]:
    """Return a component's weight files for a variant, preferring safetensors."""
    weights = group_weights(get_weights_folder(folder).glob("*"))
    return follow_shard_index(select_variant_files(weights, variant))


def check_safetensors(files: Sequence[Path]) -> None:
    """Raise ModelError if a component's weights are pickle files, which fingerprints ignore."""
    if files and files[0].suffix == ".bin":
        has_unet = (files[0].parents[1] / "unet").is_dir()
        pipeline = "DemoPipeline" if has_unet else "diffusers.DiffusionPipeline"
        raise ModelError(
            f"{files[0]}: Only safetensors weights are supported. Convert the model in Python "
            f"with {pipeline}.from_pretrained(FOLDER).save_pretrained(NEW_FOLDER)."
        )


def follow_shard_index(files: list[Path]) -> list[Path]:
    """Select the weight files to load if a component is stored more than once.

    diffusers prefers the shards that the index names, and transformers prefers a single file.
    """
    if len(files) < 2:
        return files
    if single := [file for file in files if re.fullmatch(r"model(\.\w+)?\.safetensors", file.name)]:
        return single
    return _list_indexed_shards(files) or files


def _list_indexed_shards(files: Sequence[Path]) -> list[Path]:
    if not files:
        return []
    for index in sorted(files[0].parent.glob("[!.]*.index*.json")):
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            names = {*json.loads(index.read_bytes())["weight_map"].values()}
            if shards := [file for file in files if file.name in names]:
                return shards
    return []


def list_weight_sets(folder: Path, variant: str | None) -> list[list[Path]]:
    """List the copies of a component's weights in the loaded variant, the loaded copy first.

    Shards count only if an index names them, because repositories such as LTX-2 have leftovers.
    """
    files = list_variant_weight_files(folder, variant)
    loaded = [file for file in files if _SINGLE_FILE.fullmatch(file.name)] or files
    weights = group_weights(folder.glob("*"))
    others = [file for file in weights.get(variant) or weights.get(None, []) if file not in loaded]
    shards = [file for file in others if "-of-" in file.name]
    copies = [loaded, *([file] for file in others if file not in shards)]
    if len(loaded) == 1 and (indexed := _list_indexed_shards(shards)):
        copies.append(indexed)
    return copies


def has_all_shards(files: Sequence[Path]) -> bool:
    """Return True if `files` is a single weight file or a complete set of shards."""
    shards = re.search(r"-of-(\d+)\.", files[0].name) if files else None
    return len(files) >= (int(shards[1]) if shards else 1)


def select_variant_files(weights: WeightsByVariant, variant: str | None) -> list[Path]:
    """Return the files of `variant`, or else the default files, preferring safetensors."""
    files = weights.get(variant) or weights.get(None, [])
    # Lightricks/LTX-2 contains a second copy of its text encoder with diffusers-style file names.
    files = [f for f in files if not f.match("text_encoder/diffusion_pytorch_model*")] or files
    return [file for file in files if file.suffix == ".safetensors"] or files


def group_weights(files: Iterable[Path]) -> WeightsByVariant:
    """Group a component's weight files by variant."""
    found: dict[str | None, list[Path]] = {}
    for file in sorted(files):
        if match := _WEIGHTS.fullmatch(file.name):
            found.setdefault(match["variant"], []).append(file)
    return found
