"""Name and open the files of the feature cache, which another process may be replacing."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeVar

from safetensors import SafetensorError, safe_open

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.data.cache_metadata import CachedClips, ChunkMetadata
from demo_t2v.training.data.upgrades import upgrade_chunk

ALTERNATIVES: Final = "alternatives"
"""Name of the tensor that holds a feature for every caption of the clips that have several."""
_POLL_SECONDS: Final = 0.5
_MAX_POLLS: Final = 60
"""Number of times to retry reading a file that another process may be about to write again."""
P = ParamSpec("P")
T = TypeVar("T")


def retry_if_deleted(read: Callable[P, T]) -> Callable[P, T]:
    """Make a function retry if a cache file disappears while another process refreshes it."""

    @wraps(read)
    def retry(*args: P.args, **kwargs: P.kwargs) -> T:
        for _ in range(_MAX_POLLS):
            with suppress(FileNotFoundError):
                return read(*args, **kwargs)
            time.sleep(_POLL_SECONDS)
        return read(*args, **kwargs)

    return retry


def get_feature_path(folder: Path, number: int, name: str) -> Path:
    """Return the path of the cache file that stores feature `name` for the given chunk."""
    return folder / f"{number:05d}.{name}.safetensors"


def list_chunk_files(folder: Path, number: int) -> list[Path]:
    """List the files of a chunk, including features that the current run does not use."""
    return list(folder.glob(get_feature_path(folder, number, "*").name))


def read_metadata(file: Path, former_hashes: Mapping[str, str] | None = None) -> ChunkMetadata:
    """Read the metadata of a cache file of any release.

    `former_hashes` maps earlier values of `made_by` to the current ones. Raises ConfigError if the
    file is corrupt, or if a newer release wrote it.
    """
    try:
        # The default backend opens the file twice, and another process may replace it in between.
        with safe_open(file, framework="pt", backend="pread") as opened:
            stored = opened.metadata() or {}
    except SafetensorError:
        raise _make_corrupt_file_error(file) from None
    return ChunkMetadata.from_strings(upgrade_chunk(file, stored, former_hashes or {}))


def read_clips(folder: Path, number: int) -> CachedClips:
    """Read the captions and videos of a chunk's clips, which its `tokens` file records."""
    file = get_feature_path(folder, number, "tokens")
    clips = read_metadata(file).clips
    if clips is None:
        raise _make_corrupt_file_error(file)
    return clips


def _make_corrupt_file_error(file: Path) -> ConfigError:
    return ConfigError(
        f"The cache file {file} is corrupt. Delete it and rerun the command to regenerate it."
    )


def _list_tensor_names(stored: Any, name: str) -> list[str]:
    """Return the names of the tensors in a cache file.

    A file holds a single stacked tensor, or one tensor per clip if the clips differ in shape.
    """
    names = stored.keys()
    if name in names:
        return [name]
    return [f"{name}.{row}" for row in range(len(names))]


@retry_if_deleted
def read_latent_shapes(file: Path) -> list[tuple[int, ...]]:
    """Read the latent shape of each clip in a file."""
    with safe_open(file, framework="pt", backend="pread") as stored:
        names = _list_tensor_names(stored, "latents")
        shapes = [tuple(stored.get_slice(name).get_shape()) for name in names]
    if names != ["latents"]:
        return shapes
    count, *shape = shapes[0]
    return [tuple(shape)] * count


def open_feature(file: Path, name: str) -> tuple[Sequence[Any], Any]:
    """Return the lazily loaded rows of a feature, and those of its other captions or None."""
    with safe_open(file, framework="pt") as stored:
        names = _list_tensor_names(stored, name)
        slices = [stored.get_slice(item) for item in names]
        has_alternatives = ALTERNATIVES in stored.keys()  # noqa: SIM118
        alternatives = stored.get_slice(ALTERNATIVES) if has_alternatives else None
    is_stacked = names == [name]
    rows = slices[0] if is_stacked else slices
    return rows, alternatives
