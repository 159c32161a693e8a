"""Decide which caption each clip gets. `pair_videos` applies these rules in order.

**Which file has the captions?** The file that the user passes. Otherwise, the folder is searched
for the first layout that fits (`_LayoutSearch`):

1. A `.txt` or `.caption` file next to every clip (`sidecars`), unless one is empty or corrupt.
   Clips with a rare extension, such as `.wmv`, need none if the folder also has common ones.
2. A table at the top of the folder that names an existing clip: `metadata.csv` or `captions.csv`
   in any table format, then another table, then `metadata.txt` or `captions.txt` (`folder_tables`).
   An unreadable `metadata.csv` is an error, and one without its videos excludes the others here.
3. Tables in subfolders that together hold all clips, if no clip has a caption file next to it and
   no table of rule 2 merely lacks its videos. Each subfolder is searched from rule 1.
4. A caption file for every clip, in any folder: text files, or else JSON files.
5. Any other table or text file that names an existing clip, in the order of rule 2.
6. An incomplete layout: caption files for only some clips, or else a table without its videos.

If the user names a path, caption or time column, rules 1 and 4 skip the text files. WebVid's
`videoid` and `name` do not count, because they are a config's defaults.

**Which row of a table or list belongs to a clip?** The first that fits (`rules`):

a. The row with the clip's path, file name or ID, in a column or at the start of a line (`tables`).
b. The line at which a second list names the clip (`lists`).
c. The row whose prompt is in the clip's name, unless rule d pairs more clips (`file_names`).
d. The row whose ID, or else position, is the number in the clip's name (`file_names`). With
   `--first-number`, the position is tried before all other rules.

**Which column has the caption?** The one that the user names, then one with a conventional name,
then the only one that looks like captions (`columns`). If no column is named like a caption,
`content` and `motion` are joined. Of several captions, `pairs.choose_caption` samples one.

**Which part of the video?** The range in the columns that the user names, or in columns whose
words are known (`time_ranges`, `column_words`). Other numbers may cause a question
(`unread_numbers`).

**What if a clip has no caption?** With a default caption, a clip that is not listed gets its own
caption file if it has one, as does a clip in a table that has only times, and every clip that is
left gets the default. Without a default, a clip that the table omits is not used, and a missing
caption file is an error.

Two equally plausible answers raise AmbiguityError. Evaluation and `learn-motion` pair only selected
clips, which changes some rules: see `VideoFinder.has_selected_clips`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, VIDEO_EXTENSIONS
from demo_t2v.data.pairing.errors import AmbiguityError, CodePageError, MissingCaptionsError
from demo_t2v.data.pairing.finder import VideoFinder, is_image
from demo_t2v.data.pairing.folder_tables import (
    TableRank,
    find_splits,
    holds_settings,
    is_likely_table,
    list_tables,
    merge_equal_tables,
    rank_table,
    read_named_lines,
    warn_about_unpaired_clips,
)
from demo_t2v.data.pairing.pairs import PairingOptions, PairingResult, VideoCaptionPair
from demo_t2v.data.pairing.rules import pair_with_file
from demo_t2v.data.pairing.sidecars import (
    JSON_EXTENSIONS,
    TEXT_EXTENSIONS,
    SidecarFinder,
    list_uncaptioned_clips,
    pair_with_sidecars,
)
from demo_t2v.data.tables import TableRow
from demo_t2v.data.tables.columns import WEBVID_CAPTION, WEBVID_PATH

_MAX_TABLES: Final = 50
"""Maximum number of files that are tried as the caption table."""


def pair_videos(
    folder: Path | None,
    texts: Path | None = None,
    options: PairingOptions | None = None,
    *,
    clips: Sequence[str] | None = None,
    records: Iterable[TableRow] | None = None,
) -> PairingResult:
    """Pair the videos in a folder with their captions or prompts.

    The layout is detected automatically. For example, the path column of a table is the column
    whose values match existing files. docs/datasets.md lists the layouts.

    Args:
        folder: Folder that contains the videos. If None, the columns of `texts` are chosen by name
            only.
        texts: A table or list of captions or prompts. If None, `folder` is searched for them.
        options: Explicit settings that override auto-detection.
        clips: If given, only these paths (relative to `folder`) are paired, and they are not
            required to have captions.
        records: The rows of `texts`, if the caller has already parsed the file.

    Returns:
        The pairs and a description of the detected layout. Rows whose video is missing are kept,
        unless `clips` is given.

    Raises:
        AmbiguityError: If there are two equally plausible ways to match the videos to captions.
        ClipError: If the captions cannot be found or read.
    """
    options = options or PairingOptions()
    has_default = folder is not None and options.default_caption is not None
    finder = None if folder is None else VideoFinder(folder, None if has_default else clips)
    if texts is not None:
        pairing = pair_with_file(texts, finder, options, records, probe=clips is None)
    elif finder is not None:
        pairing = _LayoutSearch(finder, options).run()
    else:
        raise ValueError("Either `folder` or `texts` is required.")
    if finder is None or options.default_caption is None:
        return pairing
    return apply_default_caption(pairing, finder, options.default_caption)


class _LayoutSearch:
    """Tries the layouts of a folder in order, and remembers why the earlier ones did not fit."""

    def __init__(self, finder: VideoFinder, options: PairingOptions) -> None:
        if not finder.clips:
            videos, images = (
                ", ".join(sorted(extension[1:] for extension in extensions))
                for extensions in (VIDEO_EXTENSIONS, IMAGE_EXTENSIONS)
            )
            raise ClipError(f"{finder.folder} contains no videos ({videos}) or images ({images}).")
        self._finder, self._options = finder, options
        columns = {options.path_column, options.caption_column}
        self._has_named_column = bool(columns - {None, WEBVID_PATH, WEBVID_CAPTION})
        if options.time_columns not in (None, "none"):
            self._has_named_column |= any(map(is_likely_table, self._tables))
        self._text_files = SidecarFinder(finder, TEXT_EXTENSIONS)
        self._adjacent_files = self._text_files.find_adjacent()
        self._errors: list[ClipError] = []
        """Why the layouts so far were unusable. The first error is the one to report."""
        self._tables_without_videos: list[PairingResult] = []
        """The readable tables in which no row was found to name an existing clip."""

    def run(self) -> PairingResult:
        """Return the pairing of the first layout that fits: rules 1 to 6 of the module."""
        return (
            self._try_adjacent_files()
            or self._try_tables([table for table in self._tables if _is_top_level(table)])
            or self._try_splits()
            or self._try_caption_files()
            or self._try_tables([table for table in self._tables if not _is_top_level(table)])
            or self._use_incomplete_layout()
        )

    @cached_property
    def _tables(self) -> list[str]:
        return list_tables(self._finder)

    @cached_property
    def _caption_files(self) -> dict[str, str | None]:
        """Each clip's text file, or each clip's JSON file if text files caption fewer clips."""
        layouts = []
        if not self._has_named_column:
            layouts.append(self._text_files.find_all())
        if not any(map(_is_complete, layouts)):
            layouts.append(SidecarFinder(self._finder, JSON_EXTENSIONS).find_all())
        return max(layouts, key=lambda files: sum(map(bool, files.values())))

    def _try_adjacent_files(self) -> PairingResult | None:
        """Apply rule 1."""
        files = {clip: self._adjacent_files.get(clip) for clip in self._finder.clips}
        if self._has_named_column or not _is_complete(files):
            return None
        try:
            return pair_with_sidecars(self._finder, files, self._options)
        except CodePageError:
            raise
        except ClipError as error:  # the files may be empty placeholders next to a table
            self._errors.append(error)
            return None

    def _try_tables(self, tables: Sequence[str]) -> PairingResult | None:
        """Apply rule 2 or 5: use the table of the best rank that names existing clips."""
        for rank in TableRank:
            candidates = [table for table in tables if rank_table(table) == rank]
            found = {}
            for table in candidates[:_MAX_TABLES]:
                if pairing := self._try_table(table, rank):
                    found[table] = pairing
            if found:
                return self._choose_table(found)
            if rank == TableRank.STANDARD_TABLE and candidates and self._tables_without_videos:
                break  # no lesser table replaces a `metadata.csv` whose videos are missing
        return None

    def _try_table(self, table: str, rank: TableRank) -> PairingResult | None:
        """Return a table's pairing if it names an existing clip, and else note why it does not."""
        finder, options = self._finder, self._options
        file = finder.folder / table
        is_likely = is_likely_table(table)
        is_standard = rank == TableRank.STANDARD_TABLE
        try:
            # A text file that is unlikely to be a table is used only if it lists video names.
            records = None if is_likely else read_named_lines(file, options)
            if records == [] or (not is_standard and holds_settings(file, finder, options)):
                return None
            pairing = replace(pair_with_file(file, finder, options, records), sources=[table])
        except AmbiguityError:
            raise
        except ClipError as error:
            has_default = options.default_caption and isinstance(error, MissingCaptionsError)
            if is_standard and _is_top_level(table) and not has_default:
                raise
            if is_likely:
                self._errors.append(error)
            return None
        if pairing.example is not None:
            return pairing
        if is_likely:
            self._tables_without_videos.append(pairing)
        return None

    def _choose_table(self, found: Mapping[str, PairingResult]) -> PairingResult:
        """Prefer tables of videos to tables of images. The remaining tables must be equal."""
        with_videos = [t for t, p in found.items() if p.example and not is_image(p.example.key)]
        best = with_videos or [*found]
        pairing = merge_equal_tables({table: found[table] for table in best}, self._finder.folder)
        if self._options.default_caption is not None:
            return pairing
        pairs = warn_about_unpaired_clips(pairing.pairs, best[0], self._finder)
        return replace(pairing, pairs=pairs)

    def _try_splits(self) -> PairingResult | None:
        """Apply rule 3."""
        if self._adjacent_files or self._tables_without_videos:
            return None
        parts = find_splits(self._finder, self._tables)
        if not parts:
            return None
        try:
            return _pair_splits(self._finder, parts, self._options)
        except AmbiguityError:
            raise
        except ClipError as error:
            self._errors.append(error)
            return None

    def _try_caption_files(self) -> PairingResult | None:
        """Apply rule 4."""
        if not _is_complete(self._caption_files):
            return None
        try:
            return pair_with_sidecars(self._finder, self._caption_files, self._options)
        except CodePageError:
            raise
        except ClipError as error:  # the JSON files may hold only metadata
            self._errors.insert(0, error)
            return None

    def _use_incomplete_layout(self) -> PairingResult:
        """Apply rule 6, or raise the error that best explains why no layout fits."""
        files = self._caption_files
        has_default = self._options.default_caption is not None
        if any(files.values()) and not _is_complete(files) and not has_default:
            return pair_with_sidecars(self._finder, files, self._options)
        if self._tables_without_videos:
            # In a partially downloaded dataset, the existing videos may all be listed after the
            # sampled rows.
            return self._tables_without_videos[0]
        for error in self._errors:
            if not (has_default and isinstance(error, MissingCaptionsError)):
                raise error
        if has_default:  # `apply_default_caption` pairs all clips
            return PairingResult.from_pairs("", [])
        # There are no captions at all, which is an error unless the clips were selected.
        return pair_with_sidecars(self._finder, files, self._options)


def _is_top_level(table: str) -> bool:
    """Return True for the tables of rule 2."""
    return "/" not in table and rank_table(table) != TableRank.OTHER_TEXT


def _is_complete(files: Mapping[str, str | None]) -> bool:
    """Return True if every clip that needs a caption file has one."""
    captioned = {clip for clip, file in files.items() if file}
    return bool(captioned) and not list_uncaptioned_clips(files, captioned)


def _pair_splits(
    finder: VideoFinder, parts: Sequence[str], options: PairingOptions
) -> PairingResult:
    def pair_part(part: str) -> PairingResult:
        clips = None
        if finder.has_selected_clips:
            clips = [c.removeprefix(f"{part}/") for c in finder.clips if c.startswith(f"{part}/")]
        subfolder = VideoFinder(finder.folder / part, clips)
        return _LayoutSearch(subfolder, options).run()

    pairs: list[VideoCaptionPair] = []
    sources: list[str] = []
    pairings = {}
    for part in parts:  # one at a time, because a long table stays open until its pairs are read
        pairing = pair_part(part)
        pairings[part] = pairing
        pairs += [pair._replace(key=(Path(part) / pair.key).as_posix()) for pair in pairing.pairs]
        sources += [posixpath.join(part, source) for source in pairing.sources]
    shown = next((part for part in parts if pairings[part].has_captions), parts[0])
    example = pairings[shown].example
    example = example and example._replace(key=posixpath.join(shown, example.key))
    method = pairings[shown].method
    if len(parts) > 1:
        noun = "subfolders" if len(parts) > 2 else "subfolder"
        method += f", and likewise in {len(parts) - 1:,} more {noun}"
    return PairingResult(method, pairs, example, sources, pairings[shown].is_by_number)


def apply_default_caption(
    pairing: PairingResult, finder: VideoFinder, caption: str
) -> PairingResult:
    """Add the clips that `pairing` lacks, and give `caption` to each clip that has no caption."""
    pairs = [*pairing.pairs]
    pairs += _pair_unlisted_clips(replace(pairing, pairs=pairs), finder)
    if pairing.example and not pairing.has_captions:  # the table may have only times
        pairs = _add_caption_files(pairs, finder, pairing.sources)
    count = sum(not pair.captions and not pair.problem for pair in pairs)
    methods = []
    if count < len(pairs):
        methods.append(pairing.method or "their caption files")
    if count:
        methods.append(f"the default caption ({count:,} of {len(pairs):,})")
    pairs = [p if p.captions or p.problem else p._replace(captions=(caption,)) for p in pairs]
    example = pairing.example
    if not pairing.has_captions:
        example = pairs[-1] if pairs else None
    return replace(pairing, method=" and ".join(methods), pairs=pairs, example=example)


def _add_caption_files(
    pairs: Sequence[VideoCaptionPair], finder: VideoFinder, tables: Sequence[str]
) -> list[VideoCaptionPair]:
    """Give each row without a caption the captions in its clip's own file, if there is one."""
    own = _pair_unlisted_clips(PairingResult("", [], None, tables), finder)
    by_clip = {pair.key: pair.captions for pair in own}
    captioned = []
    for pair in pairs:
        clip = next(iter(finder.find_referenced_files(pair.key)), pair.key)
        captioned.append(pair._replace(captions=pair.captions or by_clip.get(clip, ())))
    return captioned


def _pair_unlisted_clips(pairing: PairingResult, finder: VideoFinder) -> list[VideoCaptionPair]:
    """Pair the clips that `pairing` lacks with their caption files, or else with no caption."""
    paired = {file for pair in pairing.pairs for file in finder.find_referenced_files(pair.key)}
    positions = {clip: position for position, clip in enumerate(finder.clips)}
    tables = set(pairing.sources)

    def is_unpaired(clip: str) -> bool:
        return paired.isdisjoint(finder.find_referenced_files(clip))

    if not any(map(is_unpaired, finder.clips)):
        return []
    pairs: list[VideoCaptionPair] = []
    layouts = [SidecarFinder(finder, e).find_all() for e in (TEXT_EXTENSIONS, JSON_EXTENSIONS)]
    for layout in layouts:
        files = {c: f for c, f in layout.items() if f and f not in tables and is_unpaired(c)}
        with suppress(MissingCaptionsError):  # JSON files may hold only metadata
            pairs += pair_with_sidecars(finder, files, PairingOptions(), allows_missing=True).pairs
        paired.update(file for pair in pairs for file in finder.find_referenced_files(pair.key))
    uncaptioned = filter(is_unpaired, list_uncaptioned_clips(layouts[0], ()))
    pairs += [VideoCaptionPair(clip, ()) for clip in uncaptioned]
    # In dataset order, so that captioning one more clip keeps the cached latents valid.
    return sorted(pairs, key=lambda pair: positions[finder.find_referenced_files(pair.key)[0]])
