"""The metadata of a feature cache file, and its conversion from and to the stored strings.

safetensors stores metadata as a mapping of strings, so most values are JSON. `read_metadata` in
`cache_files` reads a file of any release.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple


class VideoVersion(NamedTuple):
    """The state of a video file or a folder of frames. A field is None if it is unknown."""

    size: int
    mtime: int | None = None
    """Modification time in seconds."""
    digest: str | None = None
    """SHA-256 digest of the content."""


class InputVersion(NamedTuple):
    """The state of a `TrackedInput`."""

    stamp: str
    digest: str


@dataclass(frozen=True)
class RowVersions:
    """The state of a chunk's rows. A checksum is a list of one number, or None if it is unknown."""

    videos: Mapping[str, VideoVersion]
    """The videos that exist, by name."""
    captions_checksum: Sequence[int] | None
    """Covers the paths and the captions of the rows."""
    paths_checksum: Sequence[int] | None
    """Covers only the paths of the rows."""

    @classmethod
    def from_json(cls, entries: Mapping[str, Sequence[Any]]) -> RowVersions:
        """Parse the stored form, which lists the two checksums among the videos."""
        videos = dict(entries)
        captions_checksum = videos.pop("captions", None)
        paths_checksum = videos.pop("paths", None)
        versions = {name: VideoVersion(*values) for name, values in videos.items()}
        return cls(versions, captions_checksum, paths_checksum)

    def to_json(self) -> dict[str, Sequence[Any]]:
        """Return the stored form, which omits everything that is unknown."""
        entries: dict[str, Sequence[Any]] = {}
        if self.captions_checksum is not None:
            entries["captions"] = self.captions_checksum
        if self.paths_checksum is not None:
            entries["paths"] = self.paths_checksum
        for name, version in self.videos.items():
            entries[name] = [value for value in version if value is not None]
        return entries


class CaptionAlternatives(NamedTuple):
    """The captions of a clip that has more than one."""

    video: str
    start: int
    """Index of the first caption in the `alternatives` tensor."""
    captions: Sequence[str]


@dataclass(frozen=True)
class CachedClips:
    """The clips of a chunk, in the order of the tensors."""

    captions: Sequence[str]
    videos: Sequence[str]
    """The video of each clip, or "" if it is unknown. A replacement may be from another chunk."""
    prompts: Sequence[Sequence[str]]
    """The content and motion prompt of each clip. Empty if no clip has separate prompts."""
    alternatives: Mapping[int, CaptionAlternatives]
    """The clips with several captions, by their index in the chunk."""

    @classmethod
    def from_strings(cls, stored: Mapping[str, str]) -> CachedClips:
        """Parse the entries of a file's metadata that describe the clips."""
        alternatives = json.loads(stored.get("alternatives", "{}"))
        return cls(
            captions=json.loads(stored["captions"]),
            videos=json.loads(stored["videos_of_clips"]),
            prompts=json.loads(stored.get("prompts", "[]")),
            alternatives={
                int(index): CaptionAlternatives(*entry) for index, entry in alternatives.items()
            },
        )

    def to_strings(self) -> dict[str, str]:
        """Return the entries of a file's metadata that describe the clips."""
        stored = {"captions": json.dumps(self.captions), "videos_of_clips": json.dumps(self.videos)}
        if self.prompts:
            stored["prompts"] = json.dumps(self.prompts)
        if self.alternatives:
            stored["alternatives"] = json.dumps(self.alternatives)
        return stored


@dataclass(frozen=True)
class ChunkMetadata:
    """Describes what one feature of one chunk was computed from.

    A field is None if the file does not record it.
    """

    made_by: str
    """Hash of the clip settings and of the models that compute the feature."""
    reader_version: int
    """The `READER_VERSION` that sampled the frames."""
    rows: RowVersions | None
    """The chunk's videos and captions. Recorded only for a dataset of video files."""
    folder: str | None
    """The folder that held the videos."""
    inputs: Mapping[str, InputVersion] | None
    """Everything else that the chunk depends on, as named by `Chunks.list_inputs`."""
    one_clip_per_video: bool = False
    """True if long videos are not split, because the chunk was started before they could be."""
    were_most_cut: bool = False
    """True if most videos of the table counted as already cut to their time ranges."""
    clips: CachedClips | None = None
    """Recorded only in the file of the feature `tokens`."""
    shard: str | None = None
    """The modification time and caption hash of a shard, which only files without `inputs` have."""

    @classmethod
    def from_strings(cls, stored: Mapping[str, str]) -> ChunkMetadata:
        """Parse the metadata of a file, which `upgrade_chunk` has brought up to date."""
        rows = json.loads(stored["videos"])
        inputs = None
        if "inputs" in stored:
            entries = json.loads(stored["inputs"])
            inputs = {name: InputVersion(*entry) for name, entry in entries.items()}
        return cls(
            made_by=stored.get("made_by", ""),
            reader_version=int(stored["reader"]),
            rows=RowVersions.from_json(rows) if rows else None,
            folder=stored.get("folder"),
            inputs=inputs,
            one_clip_per_video="one_clip_per_video" in stored,
            were_most_cut="were_most_cut" in stored,
            clips=CachedClips.from_strings(stored) if "captions" in stored else None,
            shard=stored.get("shard"),
        )

    def to_strings(self) -> dict[str, str]:
        """Return the metadata to store in a new file."""
        stored = {
            "made_by": self.made_by,
            "videos": json.dumps(self.rows.to_json() if self.rows else {}),
        }
        if self.folder is not None:
            stored["folder"] = self.folder
        stored["reader"] = str(self.reader_version)
        if self.one_clip_per_video:
            stored["one_clip_per_video"] = "true"
        if self.were_most_cut:
            stored["were_most_cut"] = "true"
        if self.inputs is not None:
            stored["inputs"] = json.dumps(self.inputs, sort_keys=True)
        if self.clips is not None:
            stored |= self.clips.to_strings()
        return stored
