"""Find the files in a dataset folder that may be caption tables, and rank them."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from itertools import islice, zip_longest
from pathlib import Path
from typing import Final

from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.data.file_types import (
    TABLE_EXTENSIONS,
    strip_media_extension,
)
from demo_t2v.data.folder import warn_about_unused_files
from demo_t2v.data.pairing.columns import CAPTION_WORD
from demo_t2v.data.pairing.errors import CodePageError, SeveralTablesError
from demo_t2v.data.pairing.finder import VideoFinder, is_image, normalize_name
from demo_t2v.data.pairing.lists import split_names_and_captions
from demo_t2v.data.pairing.pairs import PairingOptions, PairingResult, VideoCaptionPair
from demo_t2v.data.pairing.rules import is_plain_list
from demo_t2v.data.pairing.sidecars import (
    list_uncaptioned_clips,
)
from demo_t2v.data.pairing.tables import read_records
from demo_t2v.data.tables import TableRow

_HF_METADATA_FILES: Final = ("dataset_dict", "dataset_info", "dataset_infos")
"""Metadata files of Hugging Face datasets, which are never caption tables."""


class TableRank(IntEnum):
    """The order in which files are tried as the caption table."""

    STANDARD_TABLE = 0
    """`metadata.csv` or `captions.csv`, in any table format."""
    OTHER_TABLE = 1
    STANDARD_TEXT = 2
    """`metadata.txt` or `captions.txt`."""
    OTHER_TEXT = 3


def list_tables(finder: VideoFinder) -> list[str]:
    """List the files that could be caption tables."""
    clips = (*finder.clips, *finder.frame_folders)
    names = {normalize_name(posixpath.basename(clip)) for clip in clips}
    names |= {strip_media_extension(name) for name in names}
    tables, sidecars = [], []
    for file in finder.files:
        stem, extension = posixpath.splitext(normalize_name(posixpath.basename(file)))
        if extension in (".txt", ".json") and stem in names:
            sidecars.append(file)
        elif (
            extension in TABLE_EXTENSIONS or extension == ".txt"
        ) and stem not in _HF_METADATA_FILES:
            tables.append(file)
    # A lone sidecar may be a table instead: `train.json` may describe the videos in `train/`.
    if len(sidecars) == 1:
        return tables + sidecars
    series = {re.sub(r"\d+", "0", file) for file in sidecars}  # `2.json` may lack its video
    return [table for table in tables if re.sub(r"\d+", "0", table) not in series]


def rank_table(table: str) -> TableRank:
    """Rank a file by its name."""
    stem, extension = posixpath.splitext(posixpath.basename(table).lower())
    is_standard = stem in ("metadata", "captions")
    if extension == ".txt":
        return TableRank.STANDARD_TEXT if is_standard else TableRank.OTHER_TEXT
    return TableRank.STANDARD_TABLE if is_standard else TableRank.OTHER_TABLE


def is_likely_table(table: str) -> bool:
    """Return False for text files that are unlikely to be tables, such as `README.txt`."""
    name = posixpath.basename(table).lower().replace("_", " ")
    has_captions = CAPTION_WORD.search(name) is not None and "negative" not in name
    return rank_table(table) != TableRank.OTHER_TEXT or has_captions


def merge_equal_tables(found: dict[str, PairingResult], folder: Path) -> PairingResult:
    """Return the first table's pairing. Raises SeveralTablesError if another one differs."""
    first, *others = found.values()
    if not others:
        return first
    pairs = []
    for pair, *copies in zip_longest(first.pairs, *(other.pairs for other in others)):
        if len({row and row.drop_origin() for row in (pair, *copies)}) > 1:
            raise SeveralTablesError(
                f"{folder} contains several caption tables ({format_examples([*found])}).",
                remedy="Choose one with --captions, or with `captions` in a config.",
            )
        pairs.append(pair)
    return replace(first, pairs=pairs)


def holds_settings(file: Path, finder: VideoFinder, options: PairingOptions) -> bool:
    """Return True for a config or result file among videos whose captions are optional.

    Such a file is one JSON record that names no video, although `"steps": 1` matches `1.mp4`.
    """
    if not finder.has_selected_clips or len(finder.clips) < 2 or file.suffix.lower() != ".json":
        return False
    records = [*islice(read_records(file, options), 2)]
    cells = (str(cell) for record in records for cell in record.values)
    return len(records) == 1 and all(strip_media_extension(cell) == cell for cell in cells)


def read_named_lines(file: Path, options: PairingOptions) -> list[TableRow]:
    """Read a text file that may be a table, or return [] if it is other text."""
    try:
        lines = [*read_records(file, options)]
    except CodePageError:
        if re.search(rb"(?i)\.(avi|gif|mkv|mov|mp4|webm)\s*[,;|\t]", file.read_bytes()):
            raise
        return []  # such as a README file
    if not is_plain_list(lines):
        return lines
    if all(re.fullmatch(r"\S+\s+\d+", line.values[0]) for line in lines):
        return []  # a split with class numbers, such as UCF-101's trainlist01.txt
    return split_names_and_captions(lines) or []


def warn_about_unpaired_clips(
    pairs: Iterable[VideoCaptionPair], table: str, finder: VideoFinder
) -> Iterator[VideoCaptionPair]:
    """Yield the pairs, then warn about any clips that were left unpaired."""
    if finder.has_selected_clips:
        yield from pairs
        return
    unused = dict.fromkeys(finder.clips)
    for pair in pairs:
        for file in finder.find_referenced_files(pair.key):
            unused.pop(file, None)
        yield pair
    warn_about_unused_files(finder.folder, [finder.folder / clip for clip in unused])
    total, unlisted = (
        sum(not is_image(clip) for clip in clips) for clips in (finder.clips, unused)
    )
    if 2 * unlisted > total:
        warn_once(
            f"{finder.folder / table} lists only {total - unlisted:,} of the {total:,} videos. Add "
            "rows for the remaining videos, or choose another table with --captions or another "
            "column with --path-column (`captions` or `path_column` in a config)."
        )


def find_splits(finder: VideoFinder, tables: Sequence[str]) -> list[str]:
    """Return the subfolders that each have their own caption table.

    Hugging Face datasets store their splits this way. The subfolders are returned only if together
    they contain all the clips.
    """
    homes, parts = {*map(posixpath.dirname, filter(is_likely_table, tables))}, set()
    for folder in {*map(posixpath.dirname, list_uncaptioned_clips(finder.clips, ()))}:
        while folder and folder not in homes:
            folder = posixpath.dirname(folder)
        parts.add(folder)
    return [] if "" in parts else sorted(parts, key=lambda part: part.split("/"))
