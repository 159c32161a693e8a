"""Resolve the values in a table column to video files."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple
from unicodedata import normalize

from demo_t2v.core.errors import ClipError
from demo_t2v.core.file_names import format_relative_path
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, strip_media_extension
from demo_t2v.data.folder import find_clips, get_media_type, list_dataset_files
from demo_t2v.data.video.paths import find_video

Lookup = Callable[[str], Sequence[str]]
"""A function that maps a cell value to the matching clip paths, relative to the video folder."""
_PROBED_ROWS: Final = 50
"""Number of values that `VideoFinder.probe` looks up on disk."""
_LEADING_ZEROS: Final = re.compile(r"(^|/)0+(?=\d+$)")


class ColumnMatch(NamedTuple):
    """The result of matching a column's values against the video files."""

    files: dict[int, str]
    """A mapping from row index to file. Rows that name no existing file are omitted."""
    lookup: Lookup | None = None
    """Function that resolves the column's other values, or None if they are already valid paths."""


class VideoFinder:
    """Resolves names to the clips in a folder, listing the folder only when needed.

    If `clips` is given, only those relative paths can match.
    """

    def __init__(self, folder: Path, clips: Sequence[str] | None = None) -> None:
        self.folder = folder
        self.has_selected_clips = clips is not None
        """True if the caller has selected the clips, as evaluation and `learn-motion` do.

        A clip then needs no caption, rows without a clip are dropped, and time ranges are ignored.
        A name that occurs in several subfolders matches all of them. Numbers in file names need not
        cover the whole list, and they replace a detected path column if they pair more clips.
        """
        self._is_folder: dict[str, bool] = {}
        if clips is not None:
            self.clips = [*clips]

    @cached_property
    def _paths(self) -> list[Path]:
        try:
            return list_dataset_files(self.folder)
        except OSError as error:
            reason = describe_os_error(error, self.folder)
            raise ClipError(f"Cannot read {self.folder}: {reason}.") from None

    @cached_property
    def files(self) -> list[str]:
        """The relative paths of all files, except for yt-dlp's metadata, which is no caption."""
        files = self._make_relative(self._paths)
        return [file for file in files if not file.lower().endswith(".info.json")]

    @cached_property
    def clips(self) -> list[str]:
        """The relative paths of the videos and images, in dataset order."""
        return self._make_relative(find_clips(self._paths))

    @cached_property
    def frame_folders(self) -> dict[str, list[str]]:
        """A mapping from each folder that may hold video frames to the images in that folder.

        A folder qualifies if it contains several images and no videos.
        """
        folders: dict[str, list[str]] = {}
        for clip in self.clips:
            folders.setdefault(clip.rpartition("/")[0], []).append(clip)
        return {
            folder: clips
            for folder, clips in folders.items()
            if folder and len(clips) > 1 and all(map(is_image, clips))
        }

    def _make_relative(self, paths: Sequence[Path]) -> list[str]:
        depth = len(self.folder.parts)
        return ["/".join(path.parts[depth:]) for path in paths]

    def exists(self, value: str) -> bool:
        """Return True if `value` is the path of a clip, with or without `.mp4`."""
        try:
            path = find_video(self.folder, value, any_format=False)
            return bool(value) and path.exists() and (path.is_dir() or bool(get_media_type(path)))
        except (OSError, ValueError):  # a caption can be too long for a file name
            return False

    def is_folder(self, value: str) -> bool:
        """Return True if `value` is the path of a folder."""
        if value not in self._is_folder:
            self._is_folder[value] = os.path.isdir(self.folder / value)  # noqa: PTH112 (never raises)
        return self._is_folder[value]

    def is_valid_path(self, value: str, matches: Sequence[str]) -> bool:
        """Return `exists(value)`, using the files in `matches` to avoid disk access if possible."""
        if value in matches or f"{value}.mp4" in matches:
            return True
        folder = posixpath.dirname(value.replace("\\", "/"))
        is_home = normalize_name(folder) in (normalize_name(posixpath.dirname(m)) for m in matches)
        return (is_home or (bool(folder) and self.is_folder(folder))) and self.exists(value)

    def find_referenced_files(self, key: str) -> Sequence[str]:
        """Return the files that a resolved key refers to: a single file or a folder's frames."""
        if key not in self._clip_set:
            key = key if not os.path.isabs(key) else format_relative_path(key, self.folder)  # noqa: PTH117
            key = next(iter(self.find_by_path(key)), key)
        return self.frame_folders.get(key, (key,))

    @cached_property
    def _clip_set(self) -> set[str]:
        return {*self.clips, *self.frame_folders}

    def probe(self, values: Sequence[str]) -> ColumnMatch:
        """Look up a few evenly spaced values on disk, without listing the folder."""
        rows = range(0, len(values), -(-len(values) // _PROBED_ROWS))
        found = {
            row: find_video(self.folder, values[row]) for row in rows if self.exists(values[row])
        }
        return ColumnMatch(
            {row: format_relative_path(file, self.folder) for row, file in found.items()}
        )

    def search(self, values: Sequence[str]) -> ColumnMatch:
        """Match values to files, using the strictest strategy that finds at least one file.

        The values are first tried as relative paths and then as file names in any subfolder.
        Finally, they are tried without their common prefix, which may be a folder on another
        machine.
        """
        for lookup in self._iter_lookups(values):
            files = {row: found[0] for row, value in enumerate(values) if (found := lookup(value))}
            if files:
                return ColumnMatch(files, lookup)
            # The folder listing omits files that are reached through symlinks or lie outside the
            # folder.
            may_be_unlisted = lookup == self.find_by_path and not self.has_selected_clips
            if may_be_unlisted and (files := self.probe(values).files):
                return ColumnMatch(files, lookup)
        return ColumnMatch({}, self._find_in_subfolders)

    def _iter_lookups(self, values: Sequence[str]) -> Iterator[Lookup]:
        if not self.has_selected_clips:
            yield self.find_by_path
        yield self._find_in_subfolders
        folders = [normalize_name(value).split("/")[:-1] for value in values if value]
        shared = takewhile(lambda names: len({*names}) == 1, zip(*folders, strict=False))
        depths = range(1, len([*shared]) + 1)
        for lookup in (self.find_by_path, self._find_in_subfolders):
            yield from (partial(_strip_folders, lookup, depth) for depth in depths)

    def strips_folders(self, lookup: Lookup) -> bool:
        """Return True if a lookup from `search` ignores the leading folders of each value."""
        return lookup not in (self.find_by_path, self._find_in_subfolders)

    def find_by_path(self, value: str) -> Sequence[str]:
        """Return the clip whose relative path is `value`, or an empty sequence."""
        return _look_up(self._clips_by_path, value)

    def _find_in_subfolders(self, value: str) -> Sequence[str]:
        return _look_up(self._clips_by_suffix, value)

    @cached_property
    def _clips_by_path(self) -> dict[str, Sequence[str]]:
        """The clips, indexed by relative path.

        Each clip is indexed both by its path in the video folder and by its path in the deepest
        subfolder that contains all the clips.
        """
        clips = [*self.clips, *self.frame_folders]
        common = posixpath.commonpath({*map(posixpath.dirname, self.clips)} or {""})
        index: dict[str, Sequence[str]] = {}
        for start in dict.fromkeys((0, len(common) + 1 if common else 0)):
            for clip in clips:
                for name in _list_name_variants(clip[start:]):
                    index.setdefault(name, (clip,))
        return index

    @cached_property
    def _clips_by_suffix(self) -> dict[str, Sequence[str]]:
        """The clips, indexed by every suffix of their paths. Videos take precedence over images."""
        images = [*filter(is_image, self.clips)]
        videos = [clip for clip in self.clips if not is_image(clip)]
        index: dict[str, Sequence[str]] = {}
        for clips in (images, self.frame_folders, videos):
            found: dict[str, list[str]] = {}
            for clip in clips:
                parts = clip.split("/")
                for start in range(len(parts)):
                    for name in _list_name_variants("/".join(parts[start:])):
                        found.setdefault(name, []).append(clip)
            index |= found
        return index


def is_image(path: str) -> bool:
    """Return True if the path has a common image extension."""
    return path.lower().endswith(IMAGE_EXTENSIONS)


def normalize_name(name: str) -> str:
    """Normalize a path for comparison: NFC, case-folded and with forward slashes."""
    return normalize("NFC", name).casefold().strip().replace("\\", "/").removeprefix("./")


def _list_name_variants(path: str) -> set[str]:
    """List variants of a path with and without its extension and leading zeros."""
    name = normalize_name(path)
    stem = strip_media_extension(name)
    has_zeros = stem[:1] == "0" or "/0" in stem
    return {name, stem, _LEADING_ZEROS.sub(r"\1", stem) if has_zeros else stem} - {""}


def _look_up(index: dict[str, Sequence[str]], value: str) -> Sequence[str]:
    """Look up a value, even if a spreadsheet has converted an ID such as `11` to `11.0`."""
    name = normalize_name(value)
    return index.get(name) or index.get(name.removesuffix(".0"), ())


def _strip_folders(lookup: Lookup, depth: int, value: str) -> Sequence[str]:
    return lookup(normalize_name(value).split("/", depth)[-1])
