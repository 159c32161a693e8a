"""Choose the path and caption columns of a table from a sample of its values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from demo_t2v.core.errors import ClipError
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing.cells import Cells, format_path
from demo_t2v.data.pairing.errors import AmbiguityError, MissingCaptionsError
from demo_t2v.data.pairing.finder import ColumnMatch, VideoFinder, is_image
from demo_t2v.data.pairing.pairs import PairingOptions, parse_captions
from demo_t2v.data.tables.columns import (
    CAPTION_COLUMNS,
    PATH_COLUMNS,
    TEXT_COLUMNS,
    WEBVID_CAPTION,
    WEBVID_PATH,
    normalize_column_name,
)
from demo_t2v.data.tables.records import get_spreadsheet_error

CAPTION_WORD: Final = re.compile(r"caption|prompt|descri|sentence|(?<![a-z])(cap|text|label)s?\b")
"""Matches the name of a column or file that probably holds captions."""
_NOT_CAPTIONS: Final = re.compile(r"negative|^(content|motion)$|(^|_)(id|url|path|file)$")


class PathColumn(NamedTuple):
    """A candidate for the path column.

    If `names` lists several columns, their values are joined with slashes to form the path.
    """

    names: tuple[str, ...]
    match: ColumnMatch
    rivals: tuple[str, ...] = ()
    """Other columns that also name existing videos but assign different videos to the rows."""


def format_names(names: Iterable[str]) -> str:
    """Format column names as a comma-separated list."""
    return ", ".join(f"`{name}`" for name in names)


def choose_path_column(
    table: str, columns: Cells, finder: VideoFinder | None, requested: str | None, probe: bool
) -> PathColumn | None:
    """Choose the column whose values match existing files.

    If no sampled value matches a file, the column is instead chosen by its name or by the file
    extensions in its values. This fallback is needed for partially downloaded datasets, in which
    all of the sampled rows may refer to missing videos. Returns None if no column appears to
    contain paths.

    If `probe` is set, the folder is listed only if no column holds valid paths, because listing
    millions of files is slow.
    """
    paths = {name: [*map(format_path, cells)] for name, cells in columns.items()}
    if not requested or requested == WEBVID_PATH:
        paths = {name: values for name, values in paths.items() if not _is_url_column(name, values)}
    with_extension = [name for name, values in paths.items() if _has_extensions(values)]
    conventional = [name for name in PATH_COLUMNS if name in columns]
    likely: list[tuple[str, ...]] = [
        (name,) for name in dict.fromkeys([*conventional, *with_extension])
    ]
    other: list[tuple[str, ...]]
    other = [
        (name,) for name in paths if (name,) not in likely and _is_id_column(name, paths[name])
    ]
    if requested and requested != WEBVID_PATH:
        names = tuple(_find_column(table, columns, name) for name in requested.split("/"))
        likely, other = [names], []

    def evaluate(
        names: tuple[str, ...], find: Callable[[Sequence[str]], ColumnMatch]
    ) -> PathColumn:
        cells = zip(*(paths[name] for name in names), strict=True)
        return PathColumn(names, find(["/".join(filter(None, parts)) for parts in cells]))

    if finder is not None:
        folders = [name for name, values in paths.items() if _contains_folder_names(values, finder)]
        nested = [(folder, *likely[0]) for folder in folders] if likely else []
        attempts = [(likely, finder.probe), (nested, finder.probe)] if probe else []
        for group, find in (*attempts, (likely, finder.search), (other, finder.search)):
            found = [column for names in group if (column := evaluate(names, find)).match.files]
            if not found:
                continue
            preferred = conventional[0] if conventional else None
            best = _choose_best_column(table, found, with_extension, preferred, requested)
            if _has_ambiguous_matches(best, paths):  # another column may name the subfolder
                joined = (
                    evaluate((name, *best.names), find)
                    for name in paths
                    if name not in CAPTION_COLUMNS
                )
                fitting = [c for c in joined if len(c.match.files) == len(best.match.files)]
                best = next((c for c in fitting if not _has_ambiguous_matches(c, paths)), best)
            return best
    if finder is not None and requested not in columns:
        videos = [name for name in with_extension if not any(map(is_image, paths[name]))]
        likely.sort(key=lambda names: names[-1] not in videos)
    if not likely:
        return None
    return evaluate(likely[0], finder.search) if finder else PathColumn(likely[0], ColumnMatch({}))


def _choose_best_column(
    table: str,
    found: Sequence[PathColumn],
    with_extension: Sequence[str],
    preferred: str | None,
    requested: str | None,
) -> PathColumn:
    """Choose among several columns that match existing files, or raise AmbiguityError."""
    videos = [c for c in found if not all(map(is_image, c.match.files.values()))]
    contenders = videos or [*found]
    if found[0].names == (preferred,):
        # A column with a conventional name is preferred. It loses only if it holds bare IDs and
        # another column holds full file names.
        contenders = [found[0], *(c for c in videos if c.names[-1] in with_extension)]
        if preferred in with_extension or preferred == requested:
            rivals = [c.names[-1] for c in contenders if _have_conflicting_matches(c, found[0])]
            return found[0]._replace(rivals=tuple(rivals))
    best = max(contenders, key=_count_files)
    rivals = [column.names[-1] for column in contenders if _have_conflicting_matches(column, best)]
    for column in contenders:
        # If both columns hold full file names, a few missing files are not enough to rule one out.
        margin = 2 if {column.names[-1], best.names[-1]} <= {*with_extension} else 1
        if _have_conflicting_matches(column, best) and _count_files(
            column
        ) * margin >= _count_files(best):
            names = format_names("/".join(c.names) for c in (best, column))
            raise AmbiguityError(
                f"{table}: The path column is ambiguous because two columns ({names}) refer to "
                "different sets of existing files.",
                remedy="Choose one with --path-column, or with `path_column` in a config.",
            )
    return best._replace(rivals=tuple(rivals))


def _count_files(column: PathColumn) -> int:
    return len({*column.match.files.values()})


def _have_conflicting_matches(one: PathColumn, other: PathColumn) -> bool:
    return any(other.match.files.get(row, file) != file for row, file in one.match.files.items())


def _has_ambiguous_matches(column: PathColumn, paths: Mapping[str, Sequence[str]]) -> bool:
    """Return True if any value in the column matches files in more than one subfolder."""
    files, lookup = column.match
    values = ("/".join(paths[name][row] for name in column.names) for row in files)
    return lookup is not None and any(len(lookup(value)) > 1 for value in values)


def _is_url_column(name: str, values: Sequence[str]) -> bool:
    """Return True if a column holds download links, which may end in `.mp4` but are not paths."""
    return name not in PATH_COLUMNS and any("://" in value for value in values)


def _has_extensions(values: Sequence[str]) -> bool:
    return 2 * sum(strip_media_extension(value) != value for value in values) > sum(
        map(bool, values)
    )


def _is_id_column(name: str, values: Sequence[str]) -> bool:
    """Return True if a column's values could be video IDs rather than frame rates or seeds."""
    is_distinct = len({*values}) > 1 or len(values) == 1
    if all(value.replace(".", "").isdecimal() for value in values):
        is_distinct = len({*values}) == len(values) or (is_distinct and name.endswith("id"))
    return is_distinct and name != "seed" and name not in TEXT_COLUMNS


def _contains_folder_names(values: Sequence[str], finder: VideoFinder) -> bool:
    sample = {*values[:: len(values) // 20 + 1]} - {""}
    return any(finder.is_folder(value) for value in sample)


def _find_column(table: str, columns: Cells, name: str) -> str:
    if (normalized := normalize_column_name(name)) not in columns:
        raise ClipError(
            f"{table} has no `{name}` column. Found these columns: {', '.join(columns):.200}"
        )
    return normalized


def choose_caption_column(
    table: str, columns: Cells, path: Sequence[str], options: PairingOptions
) -> tuple[str | None, list[str]]:
    """Return the caption column and the other columns that also look like captions.

    The returned column is None if captions must be built from the `content` and `motion` columns.
    Raises ClipError if no column contains text, or AmbiguityError if several columns are equally
    likely to contain the captions.
    """
    requested = options.caption_column
    if requested and requested != WEBVID_CAPTION:
        return _find_column(table, columns, requested), []
    texts = [
        name
        for name, cells in columns.items()
        if name not in path and not _NOT_CAPTIONS.search(name) and any(map(is_text, cells))
    ]
    named = [name for name in texts if CAPTION_WORD.search(name.replace("_", " "))]
    conventional = [name for name in CAPTION_COLUMNS if name in columns and name not in path]
    if WEBVID_CAPTION in conventional:
        is_requested = requested and (options.path_column != WEBVID_PATH or WEBVID_PATH in path)
        if is_requested or (WEBVID_PATH in path and requested is None):
            conventional.insert(0, WEBVID_CAPTION)
        elif named and _duplicates_path_column(
            columns[WEBVID_CAPTION], columns[path[-1]] if path else ()
        ):
            conventional.remove(WEBVID_CAPTION)
    if conventional:
        return conventional[0], [name for name in named if name != conventional[0]]
    parts = [name for name in ("content", "motion") if any(map(is_text, columns.get(name, ())))]
    if parts and not named:
        return None, []
    sentences = [name for name in texts if _contains_sentences(columns[name])]
    candidates = [name for name in named if name in sentences] or sentences or named
    candidates = candidates or [name for name in texts if name.isdecimal()]  # no header
    if not candidates:
        raise MissingCaptionsError(
            f"{table} has no caption column. Found these columns: {', '.join(columns):.200}.",
            remedy="Choose one with --caption-column, or with `caption_column` in a config.",
        )
    if len(candidates) > 1:
        raise AmbiguityError(
            f"{table}: Several columns could contain the captions ({format_names(candidates)}).",
            remedy="Choose one with --caption-column, or with `caption_column` in a config.",
        )
    return candidates[0], []


def is_text(cell: Any) -> bool:
    """Return True if a cell contains text rather than a score, URL, file name or error."""
    return not get_spreadsheet_error(cell) and any(
        re.search(r"[^\W\d_]{2}", text) and not re.fullmatch(r"\w+://\S+|\S+\.\w{3,4}|nan", text)
        for text in parse_captions(cell)
    )


def _contains_sentences(cells: Sequence[Any]) -> bool:
    texts = [text for cell in cells for text in parse_captions(cell)]
    return 2 * sum(" " in text or not text.isascii() for text in texts) > len(texts)


def _duplicates_path_column(cells: Sequence[Any], paths: Sequence[Any]) -> bool:
    """Return True if the cells merely repeat the file names in `paths`."""
    pairs = zip(map(format_path, cells), map(format_path, paths), strict=False)
    return all(strip_media_extension(cell) in path for cell, path in pairs)
