"""The manifest of an output folder: a JSON Lines file with one record per finished video.

If the manifest has several records for the same video file, the last record takes precedence. Lines
truncated by a crash are ignored.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from io import BytesIO
from pathlib import Path
from typing import Any, BinaryIO, Final

from demo_t2v.config import InferenceConfig, canonicalize_keys
from demo_t2v.config.inference import IMPLIED_SETTINGS, get_video_settings

MANIFEST: Final = "manifest.jsonl"
ENCODING: Final = "encoding"
"""The setting that names the encoding of a benchmark's videos. Other videos do not have it."""
_FILE: Final = re.compile(rb'"file": ?"([^"\\]+)"')  # quotes inside strings are escaped


class Manifest:
    """A manifest reader that keeps only file offsets in memory and loads records on demand."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._positions: dict[bytes, list[int]] = {}
        position = 0
        for line in stream:
            if file := _FILE.search(line):
                self._positions.setdefault(file[1], []).append(position)
            position += len(line)

    def get_record(self, file: str) -> dict[str, Any] | None:
        """Return the last complete record for `file`, or None."""
        for position in reversed(self._positions.get(file.encode(), ())):
            self._stream.seek(position)
            entry = _parse_record(self._stream.readline())
            if entry is not None and entry["file"] == file:
                return entry
        return None

    def iter_records(self, name_part: str = "") -> Iterator[dict[str, Any]]:
        """Yield the last complete record for each file whose name contains `name_part`."""
        files = (file.decode(errors="replace") for file in self._positions)
        return filter(None, (self.get_record(file) for file in files if name_part in file))


@contextmanager
def open_manifest(folder: Path) -> Iterator[Manifest]:
    """Open the manifest of a folder, treating a missing manifest as empty.

    Raises OSError if the manifest cannot be read.
    """
    try:
        stream: BinaryIO = (folder / MANIFEST).open("rb")
    except (FileNotFoundError, NotADirectoryError):
        stream = BytesIO()
    with stream:
        yield Manifest(stream)


def read_manifest(folder: Path) -> dict[str, dict[str, Any]]:
    """Return the latest manifest record of each video in `folder`, keyed by file name.

    Raises OSError if the manifest cannot be read.
    """
    try:
        stream = (folder / MANIFEST).open("rb")
    except (FileNotFoundError, NotADirectoryError):
        return {}
    with stream:
        return {entry["file"]: entry for entry in map(_parse_record, stream) if entry is not None}


def _parse_record(line: bytes) -> dict[str, Any] | None:
    """Parse one line, or return None if it is not a complete record."""
    try:
        entry = json.loads(line)
    except ValueError:
        return None
    return entry if isinstance(entry, dict) and isinstance(entry.get("file"), str) else None


def get_record_settings(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record's settings under their canonical names.

    Options that did not exist yet when the video was generated are filled in with their defaults.
    """
    settings = entry.get("settings")
    if not isinstance(settings, dict):  # old records mix settings with job fields such as seed
        settings = {key: value for key, value in entry.items() if key != "seed"}
    return _canonicalize_settings(json.dumps(settings))


def get_record_encoding(entry: Mapping[str, Any]) -> str:
    """Return the name of a video's encoding, or "" for the default encoding of its format."""
    return str(get_record_settings(entry).get(ENCODING, ""))


@lru_cache(maxsize=32)  # all videos of a run share their settings
def _canonicalize_settings(settings: str) -> Mapping[str, Any]:
    defaults = {**IMPLIED_SETTINGS, **get_video_settings(InferenceConfig())}
    return defaults | canonicalize_keys(json.loads(settings), InferenceConfig)[0]
