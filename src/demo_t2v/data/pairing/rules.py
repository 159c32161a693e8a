"""Pair videos with the rows of one caption table or prompt file.

These are rules a to d at the top of `layouts.py`. If two rules contradict each other, the error
names the option that decides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from demo_t2v.core.errors import ClipError
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing.cells import format_path
from demo_t2v.data.pairing.errors import AmbiguityError
from demo_t2v.data.pairing.file_names import (
    check_prompt_folders,
    match_ids_to_numbers,
    pair_by_file_name,
)
from demo_t2v.data.pairing.finder import VideoFinder
from demo_t2v.data.pairing.lists import pair_with_path_list, split_names_and_captions
from demo_t2v.data.pairing.pairs import PairingOptions, PairingResult, VideoCaptionPair
from demo_t2v.data.pairing.tables import (
    SAMPLE_ROWS,
    RowReader,
    collect_columns,
    pair_with_table,
    read_records,
)
from demo_t2v.data.tables import TableRow, normalize_column_name
from demo_t2v.data.tables.columns import WEBVID_PATH


def pair_with_file(
    file: Path,
    finder: VideoFinder | None,
    options: PairingOptions,
    records: Iterable[TableRow] | None = None,
    probe: bool = False,
) -> PairingResult:
    """Pair videos with the rows of a file, or with its `records` if they were read before."""
    rows = iter(read_records(file, options) if records is None else records)
    sample = [*islice(rows, SAMPLE_ROWS)]
    if not sample:
        raise ClipError(f"{file} has a header but lists no videos.")
    if is_plain_list(sample):
        sample += rows
        if not (split := split_names_and_captions(sample)):  # rules b to d
            return _pair_with_caption_list(file, sample, finder, options)
        sample = split
    if finder and finder.has_selected_clips:  # rule a, or rules c and d if they pair more clips
        return _pair_by_path_or_name(file, [*sample, *rows], finder, options)
    if pairing := pair_with_table(str(file), chain(sample, rows), finder, options, probe):  # rule a
        if finder and pairing.example is None:  # rule d, because the IDs name no file
            return match_ids_to_numbers(
                str(file), pairing, finder, _has_chosen_ids(sample, options)
            )
        if finder and _may_count_rows(sample, pairing, options):
            _check_ids_against_positions(file, finder, options)
        return pairing
    return _pair_by_name(file, [*read_records(file, options)], finder, options)  # rules c and d


def _has_chosen_ids(sample: Sequence[TableRow], options: PairingOptions) -> bool:
    """Return True if the user or a `webvid` dataset has named the table's path column."""
    names = {*map(normalize_column_name, sample[0].header)}
    return options.path_column not in {None, WEBVID_PATH} - names


def _may_count_rows(
    sample: Sequence[TableRow], pairing: PairingResult, options: PairingOptions
) -> bool:
    """Return True if a table starts with video 1, by a bare ID in a column that was detected."""
    if not sample[0].header or _has_chosen_ids(sample, options):
        return False
    name = strip_media_extension(Path(pairing.example.key).name) if pairing.example else ""
    cells = [*map(format_path, sample[0].values)]
    has_file_names = any(strip_media_extension(cell) != cell for cell in cells)
    return name.lstrip("0") == "1" and not has_file_names


def _check_ids_against_positions(file: Path, finder: VideoFinder, options: PairingOptions) -> None:
    """Raise AmbiguityError if the IDs start at 1 and the file numbers at 0, or the reverse."""
    records = [*read_records(file, options)]
    table = pair_with_table(str(file), records, finder, options)
    keys = [pair.key for pair in table.pairs] if table else []
    missing = [row for row, key in enumerate(keys) if not finder.find_by_path(key)]
    if len(keys) < 2 or missing not in ([0], [len(keys) - 1]):
        return
    try:
        numbered = _pair_by_name(file, records, finder, options, check_ids=False)
    except ClipError:  # the positions do not fit either
        return
    if numbered.is_by_number:
        raise AmbiguityError(
            f"{file}: Matching by ID and matching by row order assign different captions to the "
            f"videos in {finder.folder}, and ID {keys[missing[0]]} has no video.",
            remedy="To match by ID, pass --path-column, or set `path_column` in a config. To match "
            "by row order, remove the column of IDs.",
        )


def is_plain_list(records: Sequence[TableRow]) -> bool:
    """Return True if the records are the lines of a list without columns."""
    return all(not record.header and len(record.values) == 1 for record in records)


def _pair_with_caption_list(
    file: Path, lines: Sequence[TableRow], finder: VideoFinder | None, options: PairingOptions
) -> PairingResult:
    """Pair videos with a plain list of captions or prompts."""
    if all(strip_media_extension(line.values[0]) != line.values[0] for line in lines):
        raise ClipError(
            f"{file} lists file names but no captions. Pass the file that contains the captions "
            "instead."
        )
    is_numbered = options.first_number is not None
    if finder and not is_numbered and (pairing := pair_with_path_list(file, lines, finder)):
        return pairing
    records = [line._replace(header=("caption",)) for line in lines]
    return _pair_by_name(file, records, finder, PairingOptions(first_number=options.first_number))


def _pair_by_name(
    file: Path,
    records: Sequence[TableRow],
    finder: VideoFinder | None,
    options: PairingOptions,
    check_ids: bool = True,
) -> PairingResult:
    """Pair videos with the rows of a table that has no path column, using the video file names."""
    columns = collect_columns(records[:SAMPLE_ROWS])
    problem = f"{file} has no column of video paths"
    if finder is not None:
        reader = RowReader(
            str(file), records[:SAMPLE_ROWS], (), options, not finder.has_selected_clips
        )
        texts: dict[int, VideoCaptionPair] = {}
        for record in records:
            for pair in reader.read([record]):
                if texts.setdefault(record.number, pair) != pair:
                    raise ClipError(f"{record.where} has several time ranges. Add a path column.")
        reader.ranges.check_declared_names(str(file))
        checked = records if check_ids else ()
        pairing = pair_by_file_name(str(file), texts, finder, options.first_number, checked)
        if pairing.example or finder.has_selected_clips:
            return pairing
        problem = f"{file} does not match any of the videos in {finder.folder}"
    raise ClipError(
        f"{problem}. Found these columns: {', '.join(columns):.200}. Add a column of paths, or "
        "choose one with --path-column, or with `path_column` in a config."
    )


def _pair_by_path_or_name(
    file: Path, records: Sequence[TableRow], finder: VideoFinder, options: PairingOptions
) -> PairingResult:
    """Pair generated videos by path column or by file name, whichever matches more videos."""
    table = None
    if options.first_number is None:
        table = pair_with_table(str(file), records, finder, options)
    by_path = {pair.key: pair for pair in table.pairs} if table else {}
    if table is None or not (by_path or options.path_column):
        return _pair_by_name(file, records, finder, options)
    if not options.path_column:
        _check_ids_against_folders(file, records, by_path, options)
    numbered = PairingResult.from_pairs("", [])
    if len(by_path) < len(finder.clips) and not options.path_column:
        with suppress(AmbiguityError):  # the IDs decide
            numbered = _pair_by_name(file, records, finder, options, check_ids=False)
    by_name = {pair.key: pair for pair in numbered.pairs}
    if len(by_name) > len(by_path):
        for key in by_name.keys() & by_path.keys():
            if by_name[key].captions != by_path[key].captions:
                raise AmbiguityError(
                    f"{file}: Matching by ID and matching by row order assign different prompts "
                    f"to {key}. Pass --path-column to match by ID, or --first-number to match by "
                    "row order."
                )
        return numbered
    return PairingResult.from_pairs(table.method, [*by_path.values()])


def _check_ids_against_folders(
    file: Path,
    records: Sequence[TableRow],
    pairs: dict[str, VideoCaptionPair],
    options: PairingOptions,
) -> None:
    """Raise AmbiguityError if an ID such as `0` has matched a sample in each prompt's folder."""
    videos = Counter(pair.captions for pair in pairs.values())
    if len(videos) == len(pairs):
        return
    try:
        reader = RowReader(str(file), records[:SAMPLE_ROWS], (), options)
    except ClipError:
        return
    texts = list(reader.read(records))
    rows = Counter(text.captions for text in texts)
    shared = {
        key: p.captions for key, p in pairs.items() if 0 < rows[p.captions] < videos[p.captions]
    }
    check_prompt_folders(str(file), texts, [shared])
