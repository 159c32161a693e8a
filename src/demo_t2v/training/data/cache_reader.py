"""Read clips and their features from a complete feature cache."""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from demo_t2v.core.errors import ClipError
from demo_t2v.core.operating_system import LOCKS_OPEN_FILES
from demo_t2v.data.pairing.pairs import choose_caption
from demo_t2v.training.data.cache_files import (
    get_feature_path,
    list_chunk_files,
    open_feature,
    read_clips,
    read_latent_shapes,
    read_metadata,
    retry_if_deleted,
)
from demo_t2v.training.data.cache_metadata import CaptionAlternatives

_OPEN_FILES: Final = 0 if LOCKS_OPEN_FILES else 4096
"""Maximum number of files that stay memory-mapped. Linux allows 65,530 mappings per process, and
on Windows, a mapping would prevent the cache from being refreshed."""


class FeatureCache:
    """Reads cached features lazily from memory-mapped files.

    `names` selects the features to read, and `total` is the maximum number of clips to use
    (None for no limit). The `shapes` attribute lists the latent shape of each clip.
    """

    def __init__(self, folder: Path, names: list[str], chunks: int, total: int | None) -> None:
        self._folder, self._names = folder, names
        shapes = [
            read_latent_shapes(get_feature_path(folder, number, "latents"))
            for number in range(chunks)
        ]
        self._ends = list(accumulate(map(len, shapes)))
        self.shapes = list(chain.from_iterable(shapes))[:total]
        self._total = len(self.shapes)
        if not self._total:
            raise ClipError(f"The feature cache in {folder} contains no usable clips.")
        self._open_feature = lru_cache(_OPEN_FILES)(open_feature)
        self._captions: dict[int, Sequence[str]] = {}
        self._prompts: dict[int, Sequence[Sequence[str]]] = {}
        self._alternatives: dict[int, Mapping[int, CaptionAlternatives]] = {}

    def __len__(self) -> int:
        return self._total

    @retry_if_deleted
    def __getitem__(self, index: int) -> tuple[str, dict[str, Tensor]]:
        """Return a clip's caption and its features by name, in their stored dtypes."""
        chunk, row = self._locate(index)
        try:
            features = {name: self._open(chunk, name)[0][row][:].clone() for name in self._names}
        except FileNotFoundError:  # the retry must not combine old and new files
            self._open_feature.cache_clear()
            self._captions.clear()
            raise
        return self._captions[chunk][row], features

    def sample(self, index: int, seed: int) -> tuple[str, dict[str, Tensor]]:
        """Return a clip's caption and features, like `self[index]`.

        If the clip has several captions, `seed` determines which caption is returned, just as it
        does in `VideoClips.clip`.
        """
        caption, features = self[index]
        chunk, row = self._locate(index)
        if entry := self._alternatives[chunk].get(row):
            video, start, captions = entry
            choice = choose_caption(len(captions), video, seed)
            caption = captions[choice]
            for name in self._names:
                if (alternatives := self._open(chunk, name)[1]) is not None:
                    features[name] = alternatives[start + choice][:].clone()
        return caption, features

    @retry_if_deleted
    def read_prompts(self, index: int) -> Sequence[str]:
        """Return a clip's separate content and motion captions, using "" for a missing caption."""
        chunk, row = self._locate(index)
        self._open(chunk, "tokens")
        return self._prompts[chunk][row] if self._prompts[chunk] else ("", "")

    def get_sibling_indices(self, index: int) -> list[int]:
        """Return the indices of the clips that share a video and a chunk with clip `index`.

        If the cache does not record the videos, the result is `[index]`.
        """
        chunk, row = self._locate(index)
        names = self._read_video_keys(chunk)
        if not any(names):
            return [index]
        first = index - row
        return [first + other for other, name in enumerate(names) if name == names[row]]

    def read_video_key(self, index: int) -> str:
        """Return the key of a clip's video, or "" if the cache does not record it."""
        chunk, row = self._locate(index)
        return self._read_video_keys(chunk)[row]

    def iter_video_keys(self) -> Iterator[str]:
        """Yield the result of `read_video_key` for every cached clip."""
        return chain.from_iterable(map(self._read_video_keys, range(len(self._ends))))

    @retry_if_deleted
    def _read_video_keys(self, chunk: int) -> Sequence[str]:
        return read_clips(self._folder, chunk).videos

    def _locate(self, index: int) -> tuple[int, int]:
        """Return the chunk that contains a clip and the clip's row in that chunk."""
        if not 0 <= index < self._total:
            raise IndexError(f"Clip index {index} is out of range for {self._total} clips.")
        chunk = bisect.bisect_right(self._ends, index)
        first = self._ends[chunk - 1] if chunk else 0
        return chunk, index - first

    def _open(self, chunk: int, name: str) -> tuple[Sequence[Any], Any]:
        """Open one feature of one chunk (see `open_feature`), and read the chunk's captions."""
        file = get_feature_path(self._folder, chunk, name)
        if name == "tokens" and chunk not in self._captions:
            clips = read_clips(self._folder, chunk)
            self._alternatives[chunk] = clips.alternatives
            self._prompts[chunk] = clips.prompts
            self._captions[chunk] = clips.captions
        return self._open_feature(file, name)


@retry_if_deleted
def get_cached_video_sizes(folder: Path) -> dict[str, int]:
    """Return the size in bytes of each video in the first chunk, or {} if there is no cache."""
    files = list_chunk_files(folder, 0)
    if not files:
        return {}
    rows = read_metadata(min(files)).rows
    if rows is None:
        return {}
    return {name: version.size for name, version in rows.videos.items()}


@retry_if_deleted
def read_cached_captions(folder: Path) -> set[str]:
    """Return the captions in the first chunk, or an empty set if there is no cache."""
    if not get_feature_path(folder, 0, "tokens").exists():
        return set()
    return set(read_clips(folder, 0).captions)
