"""Encode the clips of one cache chunk on disk, so that encoding resumes and needs little RAM.

The tensors are saved in parts, in a hidden folder next to the cache file. Each tensor's name is a
hash of its input, and a part never changes. Outdated tensors are therefore never requested, and
several processes can share the folder without locks.
"""

from __future__ import annotations

import json
import math
import shutil
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.core.atomic_io import atomic_write, move_path
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.temporary_files import make_unique_suffix
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.cache_files import ALTERNATIVES
from demo_t2v.training.data.cache_metadata import CachedClips, CaptionAlternatives, ChunkMetadata
from demo_t2v.training.data.chunks import Chunks
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.sources import derive_epoch_seed

_SEGMENT_VERSION: Final = 3
"""Part of the key of a saved segment. Increment it if a file and time range give other frames."""
PART_SIZE: Final = 100
"""Number of tensors per part, and so the maximum number of clips that a killed process loses."""
PART_SECONDS: Final = 30
"""Time after which a smaller part is saved, because a pretrained VAE can take seconds per clip."""
_DTYPES: Final = {"F16": torch.half, "F32": torch.float, "I32": torch.int32, "U8": torch.uint8}
_DTYPE_NAMES: Final = {dtype: name for name, dtype in _DTYPES.items()}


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
        self._alternatives: dict[int, CaptionAlternatives] = {}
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
            digest = None
            if count > 1:
                with suppress(FileNotFoundError):  # `clip` reports and replaces a vanished video
                    digest = hash_video(source.get_display_name(row))
            if digest is None:
                clip = source.clip(row, seed, segment)
                yield _hash_clip(clip, row, segment), clip
                continue
            clip = source.add_captions(np.empty(0, np.uint8), row, seed, ())
            times = source.get_stored_range(row) or ()
            if (found := source.get_table_range(row)) and found.is_single_and_detected:
                times = (*times, found.is_among_cut_videos)  # decides whether the range applies
            key = _hash_clip(clip, row, segment, digest, _SEGMENT_VERSION, *times)
            if all(key in feature for feature in self._features.values()):
                source.bad.record_attempt(source.get_clip_name(row))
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
                    text_key = compute_short_hash(ascii(text))
                    self._caption_keys.append(text_key)
                    self._encode(text_key, replace(clip, caption=text), self._text_names)
            alternatives = CaptionAlternatives(clip.key, self._starts[texts], texts)
            self._alternatives[len(self.videos)] = alternatives
        self._clip_keys.append(key)
        self.captions.append(clip.caption)
        self._prompts.append((clip.content, clip.motion))
        self.videos.append(clip.key)
        if clip.skipped:
            self.has_replacements = True
        return self._encode(key, clip, list(self._features))

    def count_required_bytes(self) -> int:
        """Return a lower bound for the free space that the chunk's new files need."""
        new = [feature for feature in self._features.values() if not feature.file.exists()]
        unsaved = sum(feature.count_bytes(feature.unsaved) for feature in new)
        return max([unsaved, *(feature.count_bytes(self._clip_keys) for feature in new)])

    def write(self, name: str, metadata: ChunkMetadata) -> None:
        """Write the cache file of one feature atomically."""
        if name == "tokens":
            has_prompts = any(content or motion for content, motion in self._prompts)
            prompts = self._prompts if has_prompts else []
            clips = CachedClips(self.captions, self.videos, prompts, self._alternatives)
            metadata = replace(metadata, clips=clips)
        captions = self._caption_keys if name in self._text_names else []
        self._features[name].finish(name, self._clip_keys, captions, metadata.to_strings())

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
    return compute_short_hash(ascii(inputs))


class _Entry(NamedTuple):
    part: Path | None
    """The file that holds the tensor, or None if the tensor is still in memory."""
    dtype: str
    shape: tuple[int, ...]


class PartialFeature:
    """The tensors computed so far for the cache file `file`, with the settings hash `made_by`."""

    def __init__(self, file: Path, made_by: str) -> None:
        self.file = file
        self.unsaved: dict[str, Tensor] = {}
        self._folder = get_part_folder(file)
        self._prefix = made_by
        self._saved_at = time.monotonic()
        self._entries: dict[str, _Entry] = {}
        for part in list(self._folder.glob("[!.]*")):
            if not (part.name.startswith(made_by) and self._index_part(part)):
                part.unlink(missing_ok=True)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def add(self, key: str, tensor: Tensor) -> None:
        """Add a tensor, and save a part if there are enough tensors or enough time has passed."""
        self._entries[key] = _Entry(None, _DTYPE_NAMES[tensor.dtype], tuple(tensor.shape))
        self.unsaved[key] = tensor.clone()  # safetensors rejects tensors that share memory
        if len(self.unsaved) >= PART_SIZE or time.monotonic() - self._saved_at >= PART_SECONDS:
            self.save_part()

    def save_part(self) -> None:
        """Move the tensors that are still in memory to a new part."""
        if not self.unsaved:
            return
        part = self._folder / (self._prefix + compute_short_hash("".join(self.unsaved)))
        self._folder.mkdir(exist_ok=True)
        if not part.exists():  # another process may be encoding the same clips
            with atomic_write(part) as partial:
                save_file(self.unsaved, partial)
        self._entries |= {name: self._entries[name]._replace(part=part) for name in self.unsaved}
        self.unsaved.clear()
        self._saved_at = time.monotonic()

    def count_bytes(self, keys: Iterable[str]) -> int:
        """Return the total size of the given tensors."""
        entries = (self._entries[key] for key in keys)
        return sum(_DTYPES[entry.dtype].itemsize * math.prod(entry.shape) for entry in entries)

    def finish(
        self, name: str, clips: Sequence[str], captions: Sequence[str], metadata: Mapping[str, str]
    ) -> None:
        """Write the cache file from the given clips and alternative captions, and delete the parts.

        The safetensors format is written directly, because `save_file` needs all tensors at once.
        """
        groups = {name: clips}
        if len({self._entries[key].shape for key in clips}) > 1:
            groups = {f"{name}.{row}": [key] for row, key in enumerate(clips)}
        if captions:
            groups[ALTERNATIVES] = captions
        header: dict[str, Any] = {"__metadata__": metadata}
        end = 0
        for group, keys in groups.items():
            _, dtype, shape = self._entries[keys[0]] if keys else _Entry(None, "F32", ())
            if group in (name, ALTERNATIVES):
                shape = (len(keys), *shape)
            start, end = end, end + self.count_bytes(keys)
            header[group] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}
        text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)  # align the tensors

        # Merge inside the folder, so that what a killed process leaves is deleted with the parts.
        self._folder.mkdir(exist_ok=True)
        merged = self._folder / make_unique_suffix()
        try:
            with atomic_write(merged) as partial, partial.open("wb") as stream:
                stream.write(len(text).to_bytes(8, "little") + text)
                for tensor in self._iter_tensors(chain(clips, captions)):
                    stream.write(tensor.numpy().tobytes())
        except OSError as error:
            if str(error.filename) == str(merged):  # name the cache file, not its temporary copy
                error.filename = str(self.file)
            with suppress(OSError):  # the folder stays if it holds parts
                self._folder.rmdir()
            raise
        move_path(merged, self.file)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _index_part(self, part: Path) -> bool:
        """Record the tensors of a part, or return False if the part is corrupt."""
        try:
            with safe_open(part, framework="pt", backend="pread") as stored:
                for key in stored.keys():  # noqa: SIM118
                    tensor = stored.get_slice(key)
                    self._entries[key] = _Entry(part, tensor.get_dtype(), tuple(tensor.get_shape()))
        except SafetensorError:
            return False
        return True

    def _iter_tensors(self, keys: Iterable[str]) -> Iterator[Tensor]:
        for part, group in groupby(keys, lambda key: self._entries[key].part):
            if part is None:
                yield from (self.unsaved[key] for key in group)
            else:
                with safe_open(part, framework="pt", backend="pread") as stored:
                    yield from map(stored.get_tensor, group)


def get_part_folder(file: Path) -> Path:
    """Return the folder with the unfinished work on a cache file."""
    return file.with_name(f".{file.stem}.parts")


def list_part_folders(cache: Path, names: Iterable[str] = ("*",)) -> list[Path]:
    """List the folders with unfinished work on the features `names`, or on any feature."""
    found = (folder for name in names for folder in cache.glob(f".*.{name}.parts"))
    return [folder for folder in found if folder.name.split(".")[1].isdecimal()]
