"""Choose the files of a Hub repository that loading a model reads."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.model_folder import iter_components
from demo_t2v.loaders.weight_variants import (
    find_sole_variant,
    follow_shard_index,
    group_weights,
    select_variant_files,
)

if TYPE_CHECKING:
    from demo_t2v.core.hub import Repository

HUB_OPTIONS: Final = ("cache_dir", "force_download", "local_files_only", "revision", "token")
"""The diffusers loading options that `core.hub.download` accepts."""


def drop_duplicate_weights(repository: Repository, names: Sequence[str]) -> list[str]:
    """Download the shard indexes among `names`, and drop the weights that will not be loaded."""
    indexes = [name for name in names if re.search(r"\.index(\.\w+)?\.json$", name)]
    if not indexes:
        return [*names]
    snapshot, unused = repository.download(indexes), set[Path]()
    for folder in {(snapshot / name).parent for name in indexes}:
        files = (snapshot / name for name in names if (snapshot / name).parent == folder)
        for weights in group_weights(files).values():
            unused |= {*weights} - {*follow_shard_index(weights)}
    return [name for name in names if snapshot / name not in unused]


def select_files_to_load(
    names: Collection[str], patterns: Iterable[str], variant: str | None = None
) -> list[str]:
    """Return the repository files that match `patterns`, except weights that will not be loaded."""
    unused = set(list_unused_weights(names, variant))
    return [
        name
        for name in names
        if name not in unused
        and any(Path(name).match(p) and name.count("/") == p.count("/") for p in patterns)
    ]


def drop_unlisted_folders(names: Iterable[str], index: Mapping[str, Any]) -> list[str]:
    """Drop the folders that `index` does not list, such as alternative transformers."""
    folders = {name for name, _, _ in iter_components(index)}
    return [name for name in names if "/" not in name or name.partition("/")[0] in folders]


def list_unused_weights(names: Iterable[str], variant: str | None = None) -> list[str]:
    """List the weight files in a repository whose variant or format will not be loaded.

    If `variant` is None, it is inferred as in `infer_variant`.
    """
    networks: dict[Path, list[Path]] = {}
    for file in map(Path, names):
        networks.setdefault(file.parent, []).append(file)
    weights = [group_weights(files) for files in networks.values()]
    components = list(networks.values())
    if Path(MODEL_INDEX) in networks.get(Path(), ()):
        components = [files for path, files in networks.items() if path / "config.json" in files]
    variant = variant or find_sole_variant(map(group_weights, components))
    return [
        file.as_posix()
        for network in weights
        for file in {*chain(*network.values())} - {*select_variant_files(network, variant)}
    ]
