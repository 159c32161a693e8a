"""Encode the clips of one cache chunk, reusing the work of interrupted runs."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

import numpy as np
from torch import Tensor

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.chunks import Chunks
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.partial_feature import ALTERNATIVES, PartialFeature, hash_text
from demo_t2v.training.data.sources import derive_epoch_seed

_SEGMENT_VERSION: Final = 3
"""Part of the key of a saved segment. Increment it if a file and time range give other frames."""


class ChunkEncoder:
    """Adds the clips of one chunk to `features`, and keeps track of their order and captions."""

    def __init__(self, extractor: FeatureExtractor, features: Mapping[str, PartialFeature]) -> None:
        self._extractor = extractor
        self._features = features
        self._text_names = [name for name in features if extractor.features[name].of_caption]
        self.captions: list[str] = []
        self._prompts: list[tuple[str, str]] = []
        self.videos: list[str] = []
        self.has_replacements = False
        self._alternatives: dict[int, tuple[str, int, Sequence[str]]] = {}
        self._starts: dict[tuple[str, ...], int] = {}
        self._clip_keys: list[str] = []
        self._caption_keys: list[str] = []

    def iter_clips(
        self, chunks: Chunks, number: int, split: bool, hash_video: Callable[[str], str]
    ) -> Iterator[tuple[str, CaptionedClip]]:
        """Yield each clip of a chunk, after a key that changes whenever the clip does.

        The segments of a long video are identified by the file's hash, so those that are already
        encoded are not decoded, and have no frames. Other clips are identified by their frames.
        """
        if not split or chunks.videos is None:
            for position, clip in enumerate(chunks.iter_clips(number, split)):
                yield _hash_clip(clip, position), clip
            return
        source = chunks.videos
        seed = derive_epoch_seed(chunks.seed, 0)
        for row, segment, count in chunks.iter_positions(number, split):
            if count == 1:
                clip = source.clip(row, seed, segment)
                yield _hash_clip(clip, row, segment), clip
                continue
            clip = source.add_captions(np.empty(0, np.uint8), row, seed, ())
            time_range = source.get_time_range(row) or ()
            key = _hash_clip(
                clip, row, segment, hash_video(clip.key), _SEGMENT_VERSION, *time_range
            )
            if all(key in feature for feature in self._features.values()):
                source.bad.record_attempt(clip.key)
            else:
                clip = source.clip(row, seed, segment)
                if clip.skipped:
                    key = _hash_clip(clip, row, segment)
            yield key, clip

    def add(self, key: str, clip: CaptionedClip) -> dict[str, Tensor]:
        """Append a clip to the chunk, and return the features that had to be computed."""
        if texts := clip.alternatives:
            if texts not in self._starts:  # the segments of a video share their captions
                self._starts[texts] = len(self._caption_keys)
                for text in texts:
                    text_key = hash_text(ascii(text))
                    self._caption_keys.append(text_key)
                    self._encode(text_key, replace(clip, caption=text), self._text_names)
            self._alternatives[len(self.videos)] = clip.key, self._starts[texts], texts
        self._clip_keys.append(key)
        self.captions.append(clip.caption)
        self._prompts.append((clip.content, clip.motion))
        self.videos.append(clip.key)
        self.has_replacements |= bool(clip.skipped)
        return self._encode(key, clip, list(self._features))

    def count_required_bytes(self) -> int:
        """Return a lower bound for the free space that the chunk's new files need."""
        new = [feature for feature in self._features.values() if not feature.file.exists()]
        unsaved = sum(feature.count_bytes(feature.unsaved) for feature in new)
        return max([unsaved, *(feature.count_bytes(self._clip_keys) for feature in new)])

    def write(self, name: str, metadata: dict[str, str]) -> None:
        """Write the cache file of one feature atomically."""
        if name == "tokens":
            metadata["captions"] = json.dumps(self.captions)
            metadata["videos_of_clips"] = json.dumps(self.videos)
            if any(map(any, self._prompts)):
                metadata["prompts"] = json.dumps(self._prompts)
            if self._alternatives:
                metadata[ALTERNATIVES] = json.dumps(self._alternatives)
        captions = self._caption_keys if name in self._text_names else []
        self._features[name].finish(name, self._clip_keys, captions, metadata)

    def _encode(self, key: str, clip: CaptionedClip, names: list[str]) -> dict[str, Tensor]:
        missing = [name for name in names if key not in self._features[name]]
        tensors = self._extractor(clip, missing) if missing else {}
        for name, tensor in tensors.items():
            self._features[name].add(key, tensor)
        return tensors


def _hash_clip(clip: CaptionedClip, *origin: object) -> str:
    """Hash `origin` and everything in a clip that a feature can depend on."""
    arrays = [array for array in (clip.frames, clip.latents, clip.distractor) if array is not None]
    checksums = [(array.shape, zlib.crc32(array.tobytes())) for array in arrays]
    inputs = origin, checksums, clip.caption, clip.motions, clip.needs_motion_prompt
    return hash_text(ascii(inputs))
