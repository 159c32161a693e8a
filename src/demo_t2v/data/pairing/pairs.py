"""Options and result types for video-caption pairing, and helpers that parse caption cells."""

from __future__ import annotations

import re
import textwrap
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from demo_t2v.core.messages import quote_value
from demo_t2v.data.pairing.cells import QUOTED, parse_literal
from demo_t2v.data.pairing.row_numbers import UnreadColumns
from demo_t2v.data.pairing.time_ranges import TimeColumns
from demo_t2v.data.video.sampling import TimeRange

_STRING_LIST: Final = re.compile(rf"\[\s*+(?:(?:{QUOTED.pattern})\s*+,?\s*+)*+\]", re.DOTALL)
"""Matches the string representation of a list of strings, including NumPy's comma-free format."""
_NESTED_KEYS: Final = ("caption", "text", "sentence")
"""Keys that may hold the caption text when a caption list contains objects instead of strings."""


@dataclass(frozen=True)
class PairingOptions:
    """Explicit settings that override auto-detection.

    Attributes:
        path_column: Column with the video paths. `page_dir/videoid` joins two columns.
        caption_column: Column with the captions.
        first_number: For numbered video files, the number that corresponds to the first prompt.
        default_caption: Caption for the clips in the folder that have none.
        time_columns: Columns with the time ranges, such as `from,to:s`, or `none`.
    """

    path_column: str | None = None
    caption_column: str | None = None
    first_number: int | None = None
    default_caption: str | None = None
    time_columns: str | None = None


UnreadCells = tuple[str, UnreadColumns, Sequence[Any]]
"""The location, columns and cells of a row that has no time range. Only a sample is parsed."""


class VideoCaptionPair(NamedTuple):
    """A video and its captions."""

    key: str
    """Path relative to the video folder, possibly without `.mp4`. The file may be missing."""
    captions: tuple[str, ...]
    """The video's captions, any one of which may be used. Empty if the row has no caption."""
    content: str = ""
    """Caption that describes only the appearance."""
    motion: str = ""
    """Caption that describes only the motion."""
    time_range: TimeRange | None = None
    """The part of the video that the captions describe, if the table gives one."""
    problem: str = ""
    """Why the row cannot be read. Such a row counts as unusable."""
    unread: UnreadCells | None = None
    row: int = 0
    """The row of the table or list, counted from 1 without the header, or 0 if there is none."""
    time_columns: TimeColumns | None = None
    """The columns and the unit that `time_range` was read from, even if it is unreadable."""

    def drop_origin(self) -> VideoCaptionPair:
        """Return the pair without the fields that say where it was read, for comparisons."""
        return self._replace(unread=None, row=0, time_columns=None)


@dataclass(frozen=True)
class PairingResult:
    """The result of `pair_videos`.

    Attributes:
        method: Where the captions came from and how they were matched to the videos.
        pairs: The pairs in dataset order. Long tables are streamed, so iterate over the pairs only
            once.
        example: A pair whose video exists, or None if no such pair was found.
        sources: The caption files or tables that were found by searching the folder.
        is_by_number: Whether the numbers in the file names were taken as positions in a list.
    """

    method: str
    pairs: Iterable[VideoCaptionPair]
    example: VideoCaptionPair | None
    sources: Sequence[str] = ()
    is_by_number: bool = False

    @classmethod
    def from_pairs(
        cls, method: str, pairs: Sequence[VideoCaptionPair], sources: Sequence[str] = ()
    ) -> PairingResult:
        """Build a result from a list of pairs. The video of every pair must exist."""
        return cls(method, pairs, next(iter(pairs), None), sources)

    @property
    def has_captions(self) -> bool:
        """True if an existing video with a caption was found."""
        return self.example is not None and bool(self.example.captions)

    def describe(self) -> str:
        """Summarize the detected layout in one line, with an example."""
        line = f"Paired videos with {self.method}."
        if self.example is None or not self.example.captions:
            return line
        key, (caption, *others), *_ = self.example
        short = (
            textwrap.shorten(caption, 80, placeholder=" ...") if " " in caption else caption[:80]
        )
        count = f" (1 of {len(others) + 1} captions)" if others else ""
        return f"{line} Example: {key} -> {quote_value(short)}{count}"


def parse_captions(cell: Any) -> tuple[str, ...]:
    """Return the non-empty captions in a cell, which may be a list, an object or their string."""
    if isinstance(cell, str):
        text = cell.strip()
        if text[:1] == "[" and _STRING_LIST.fullmatch(text):
            return parse_captions([*map(_parse_string, QUOTED.findall(text))])
        if text.startswith(("{", "[{")):  # as pandas writes it to a CSV
            return _parse_objects(text) or (text,)
        return (text,) if text else ()
    if isinstance(cell, dict):
        texts = [cell.get(key) for key in _NESTED_KEYS]
        if isinstance(cell.get("content"), str) and "role" not in cell:  # not a chat message
            texts.append(cell["content"])
        return next(filter(None, map(parse_captions, texts)), ())
    if isinstance(cell, list | tuple):
        return tuple(caption for item in cell for caption in parse_captions(item))
    return () if cell is None else (str(cell),)


def _parse_objects(text: str) -> tuple[str, ...]:
    """Return the captions in the string of an object or of a list of objects."""
    value = parse_literal(text)
    objects = value if isinstance(value, list) else [value]
    return parse_captions([item for item in objects if isinstance(item, dict)])


def _parse_string(literal: str) -> str:
    """Decode a JSON or Python string literal."""
    decoded = parse_literal(literal) if "\\" in literal else None
    return literal[1:-1] if decoded is None else str(decoded)


def choose_caption(count: int, key: str, seed: int) -> int:
    """Select the index of one of a video's captions, given the video's key and the epoch seed."""
    if count == 1:
        return 0
    checksum = zlib.crc32(key.encode("utf-8", "surrogatepass"))
    return int(np.random.default_rng([seed, checksum, count]).integers(count))
