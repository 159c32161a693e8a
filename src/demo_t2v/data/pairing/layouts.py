"""Detect the layout of a dataset and match its videos to their captions."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.data.file_types import (
    IMAGE_EXTENSIONS,
    VIDEO_EXTENSIONS,
)
from demo_t2v.data.pairing.finder import VideoFinder, is_image
from demo_t2v.data.pairing.folder_tables import (
    OTHER_TEXT,
    find_splits,
    holds_settings,
    is_likely_table,
    list_tables,
    merge_equal_tables,
    rank_table,
    read_named_lines,
    warn_about_unpaired_clips,
)
from demo_t2v.data.pairing.pairs import (
    AmbiguityError,
    CodePageError,
    MissingCaptionsError,
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
)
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
        pairing = _pair_with_folder_captions(finder, options)
    else:
        raise ValueError("Either `folder` or `texts` is required.")
    if finder is None or options.default_caption is None:
        return pairing
    return apply_default_caption(pairing, finder, options.default_caption)


def _pair_with_folder_captions(finder: VideoFinder, options: PairingOptions) -> PairingResult:
    """Find the captions in a folder, trying the most specific layout first."""
    if not finder.clips:
        videos, images = (
            ", ".join(sorted(extension[1:] for extension in extensions))
            for extensions in (VIDEO_EXTENSIONS, IMAGE_EXTENSIONS)
        )
        raise ClipError(f"{finder.folder} contains no videos ({videos}) or images ({images}).")
    sidecars = SidecarFinder(finder, TEXT_EXTENSIONS)
    wants_table = {options.path_column, options.caption_column} - {
        None,
        WEBVID_PATH,
        WEBVID_CAPTION,
    }
    adjacent = sidecars.find_adjacent()
    errors: list[ClipError] = []
    if adjacent and not wants_table and not list_uncaptioned_clips(finder.clips, adjacent):
        try:
            return pair_with_sidecars(finder, {c: adjacent.get(c) for c in finder.clips}, options)
        except CodePageError:
            raise
        except ClipError as error:  # the files may be empty placeholders next to a table
            errors.append(error)
    tables = list_tables(finder)
    top_level = [table for table in tables if "/" not in table and rank_table(table) < OTHER_TEXT]
    unmatched: list[PairingResult] = []
    if pairing := _choose_table(finder, top_level, options, errors, unmatched):
        return pairing
    if not adjacent and not unmatched and (parts := find_splits(finder, tables)):
        try:
            return _pair_splits(finder, parts, options)
        except AmbiguityError:
            raise
        except ClipError as error:
            errors.append(error)
    layouts = [] if wants_table else [sidecars.find_all()]
    if not any(map(_is_complete, layouts)):
        layouts.append(SidecarFinder(finder, JSON_EXTENSIONS).find_all())
    files = max(layouts, key=lambda files: sum(map(bool, files.values())))
    if _is_complete(files):
        try:
            return pair_with_sidecars(finder, files, options)
        except CodePageError:
            raise
        except ClipError as error:  # the JSON files may hold only metadata
            errors.insert(0, error)
    others = [table for table in tables if table not in top_level]
    if pairing := _choose_table(finder, others, options, errors, unmatched):
        return pairing
    if options.default_caption is not None:  # `apply_default_caption` pairs the remaining clips
        errors = [error for error in errors if not isinstance(error, MissingCaptionsError)]
        if errors and not unmatched:
            raise errors[0]
        return unmatched[0] if unmatched else PairingResult.from_pairs("", [])
    if _is_complete(files) or not any(files.values()):
        if unmatched:
            # In a partially downloaded dataset, the existing videos may all be listed after the
            # sampled rows.
            return unmatched[0]
        if errors:
            raise errors[0]
    return pair_with_sidecars(finder, files, options)


def _is_complete(files: Mapping[str, str | None]) -> bool:
    captioned = {clip for clip, file in files.items() if file}
    return bool(captioned) and not list_uncaptioned_clips(files, captioned)


def _choose_table(
    finder: VideoFinder,
    tables: Sequence[str],
    options: PairingOptions,
    errors: list[ClipError],
    unmatched: list[PairingResult],
) -> PairingResult | None:
    """Return the pairing from the one table that refers to existing files, if such a table exists.

    If a file that is likely to be a table fails with an error, the error is appended to `errors`.
    Tables that match no existing file are appended to `unmatched`.
    """
    for rank in sorted({*map(rank_table, tables)}):
        found: dict[str, PairingResult] = {}
        for table in [table for table in tables if rank_table(table) == rank][:_MAX_TABLES]:
            file = finder.folder / table
            is_likely = is_likely_table(table)
            try:
                # A text file that is unlikely to be a table is used only if it lists video names.
                records = None if is_likely else read_named_lines(file, options)
                if records == [] or (rank and holds_settings(file, finder, options)):
                    continue
                pairing = pair_with_file(file, finder, options, records)
            except AmbiguityError:
                raise
            except ClipError as error:
                has_default = options.default_caption and isinstance(error, MissingCaptionsError)
                if rank == 0 and "/" not in table and not has_default:
                    raise
                errors.extend([error] if is_likely else [])
                continue
            pairing = replace(pairing, sources=[table])
            if pairing.example is not None:
                found[table] = pairing
            elif is_likely:
                unmatched.append(pairing)
        with_videos = [t for t, p in found.items() if p.example and not is_image(p.example.key)]
        if best := with_videos or [*found]:
            pairing = merge_equal_tables({table: found[table] for table in best}, finder.folder)
            if options.default_caption is not None:
                return pairing
            return replace(pairing, pairs=warn_about_unpaired_clips(pairing.pairs, best[0], finder))
        if rank == 0 and unmatched:
            break
    return None


def _pair_splits(
    finder: VideoFinder, parts: Sequence[str], options: PairingOptions
) -> PairingResult:
    def pair_part(part: str) -> PairingResult:
        clips = None
        if finder.has_selected_clips:
            clips = [c.removeprefix(f"{part}/") for c in finder.clips if c.startswith(f"{part}/")]
        subfolder = VideoFinder(finder.folder / part, clips)
        return _pair_with_folder_captions(subfolder, options)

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
        method += f", and likewise in {len(parts) - 1:,} more subfolder{'s' * (len(parts) > 2)}"
    return PairingResult(method, pairs, example, sources, pairings[shown].is_by_number)


def apply_default_caption(
    pairing: PairingResult, finder: VideoFinder, caption: str
) -> PairingResult:
    """Add the clips that `pairing` lacks, and give `caption` to each clip that has no caption."""
    pairs = [*pairing.pairs]
    pairs += _pair_unlisted_clips(replace(pairing, pairs=pairs), finder)
    count = sum(not pair.captions and not pair.problem for pair in pairs)
    methods = [pairing.method or "their caption files"] if count < len(pairs) else []
    methods += [f"the default caption ({count:,} of {len(pairs):,})"] if count else []
    pairs = [p if p.captions or p.problem else p._replace(captions=(caption,)) for p in pairs]
    example = pairing.example if pairing.has_captions else pairs[-1] if pairs else None
    return replace(pairing, method=" and ".join(methods), pairs=pairs, example=example)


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
