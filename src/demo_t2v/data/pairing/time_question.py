"""Word the question about `time_columns`, with the options that fit an example row."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import combinations, islice, permutations, product
from typing import Final, NamedTuple

from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.core.shell import join_command
from demo_t2v.data.pairing.cells import format_path
from demo_t2v.data.pairing.column_names import Content
from demo_t2v.data.pairing.column_words import UNSUPPORTED_UNITS
from demo_t2v.data.pairing.errors import AmbiguityError
from demo_t2v.data.pairing.row_numbers import RowNumbers, UnreadColumn
from demo_t2v.data.pairing.time_cells import is_open_end, is_split_at_colons
from demo_t2v.data.pairing.time_ranges import IGNORED_PREFIX, UNITS, UNREADABLE, TimeColumns
from demo_t2v.data.pairing.video_samples import VideoLength
from demo_t2v.data.video.sampling import RANGE_TOLERANCE, TimeRange

_MAX_OFFERS: Final = 3
_MAX_CANDIDATES: Final = 100
_MINUTES_AND_SECONDS: Final = re.compile(r"\d:[0-5]\d\b")


class TimeColumnsError(AmbiguityError):
    """Raised to ask for `time_columns`."""

    candidates: Sequence[TimeColumns] = ()
    """The most likely columns of the example row's range, even if it is not inside the video."""


class _Candidate(NamedTuple):
    """Columns that may hold a range."""

    columns: tuple[UnreadColumn, ...]
    has_length: bool = False

    def read_in(self, unit: str) -> TimeColumns:
        names = tuple(column.name for column in self.columns)
        return TimeColumns(names, unit, self.has_length, is_declared=True)


def make_question(
    row: RowNumbers, reason: str, video: VideoLength | None, has_ranges: bool
) -> TimeColumnsError:
    """Build the error that shows a row's numbers and the possible answers."""
    cells = ", ".join(
        f"`{cell.column.name}` is {quote_value(truncate_text(cell.text, 40))}" for cell in row.cells
    )
    # `none` would also drop the ranges of the other rows.
    whole = "pass `--time-columns none`"
    if has_ranges:
        whole = f"prefix these columns with `{IGNORED_PREFIX}`"
    candidates = [*islice(_iter_candidates(row), _MAX_CANDIDATES)]
    offers = _list_offers(row, candidates, video) if video else []
    error = TimeColumnsError(
        f"{row.where}: {reason}, and these cells may hold a time range: {cells:.400}.",
        remedy=f"{_describe_answers(row, offers, video)} To use whole videos, such as clips that "
        f"are already cut, or to continue a run on this table, {whole}. If a config has several "
        "datasets, set this one's `time_columns`.",
    )
    likely = (each.read_in(unit) for each in candidates for unit in _list_units(each)[:1])
    error.candidates = [*islice(filter(_can_be_typed, likely), _MAX_OFFERS)]
    return error


def _describe_answers(row: RowNumbers, offers: Sequence[str], video: VideoLength | None) -> str:
    if offers:
        return f"To train on time ranges, choose an option: {'; '.join(offers)}."
    option = f"`--time-columns START,END:UNIT`, where UNIT is one of: {', '.join(UNITS)}"
    if bound := _find_only_bound(row):
        has, lacks = ("a start", "an end") if bound.words.may_be_start else ("an end", "a start")
        return (
            f"`{bound.name}` gives only {has}. To train on time ranges, add {lacks} column and "
            f"pass {option}."
        )
    problem = "No option that was tried gives a range inside this video. " if video else ""
    return f"{problem}To train on time ranges, pass {option}. Convert any other unit first."


def _find_only_bound(row: RowNumbers) -> UnreadColumn | None:
    """Return the column of a row's only time, if nothing in the row could complete the range."""
    named = [cell for cell in row.cells if cell.column.content is Content.TIME]
    cells = named or [cell for cell in row.cells if not cell.is_length] or row.lengths
    if len(cells) != 1 or cells[0].value is None or (named and row.lengths):
        return None
    return cells[0].column


def _iter_candidates(row: RowNumbers) -> Iterator[_Candidate]:
    """Yield the columns that may hold a range, the most likely ones first."""
    singles = [cell.column for cell in row.cells if cell.value is not None]
    times = [column for column in singles if column.content is Content.TIME]
    starts = [column for column in times if column.words.may_be_start]
    open_ends = [c for c in row.header.times if is_open_end(format_path(row.row[c.position]))]
    ends = [column for column in dict.fromkeys([*times, *open_ends]) if column.words.may_be_end]
    ends = [column for column in ends if column in times or not column.words.may_be_start]
    pairs = [(start, end) for start, end in product(starts, ends) if start != end]
    pairs.sort(key=lambda pair: pair[0].words.subject != pair[1].words.subject)
    yield from map(_Candidate, pairs)
    commas = [cell for cell in row.cells if "," in cell.text and cell.value is not None]
    decimals = commas if len(commas) > 1 else []  # `2,5` next to `7,5` is not a range
    several = [cell.column for cell in row.cells if len(cell.numbers) > 1 and cell not in decimals]
    several.sort(key=lambda column: not column.words.has_time_word)
    yield from (_Candidate((column,)) for column in several)
    lengths = [cell.column for cell in row.cells if cell.is_length]
    positions = [column for column in singles if column.may_start_length]
    yield from (_Candidate(pair, has_length=True) for pair in product(positions, lengths))
    if not pairs:
        unnamed = [column for column in singles if column.content is Content.UNKNOWN]
        order = permutations if len(unnamed) == 2 else combinations
        yield from map(_Candidate, order(unnamed, 2))


def _list_units(candidate: _Candidate) -> list[str]:
    """List the units that all of a candidate's names allow."""
    names = [column.words for column in candidate.columns]
    if any(name.has(UNSUPPORTED_UNITS) for name in names):
        return []
    units = [*dict.fromkeys([*(name.unit for name in names), "frames", *UNITS])]
    return [u for u in units if u in UNITS and all(u in (name.units or UNITS) for name in names)]


def _list_offers(
    row: RowNumbers, candidates: Sequence[_Candidate], video: VideoLength
) -> list[str]:
    """Describe the options that give a range inside the video, one for each distinct range."""
    offers: dict[str, str] = {}
    for candidate in candidates:
        cells = [row.row[column.position] for column in candidate.columns]
        fitting: list[str] = []
        for unit in _list_units(candidate):
            columns = candidate.read_in(unit)
            # If a range fits in seconds, it also fits in milliseconds, but is far too short.
            is_smaller_unit = unit != "frames" and any(other != "frames" for other in fitting)
            if is_smaller_unit or _splits_clock_time(candidate, cells, unit):
                continue
            if _can_be_typed(columns) and (result := _describe_ranges(columns.parse(cells), video)):
                fitting.append(unit)
                offers.setdefault(result, join_command(["--time-columns", columns.option]))
    return [f"`{flag}` gives {result}" for result, flag in offers.items()][:_MAX_OFFERS]


def _can_be_typed(columns: TimeColumns) -> bool:
    return not any("," in name or "+" in name for name in columns.names)


def _splits_clock_time(candidate: _Candidate, cells: Sequence[object], unit: str) -> bool:
    """Return True if an option would read `01:20` as 1 to 20, unless the name says frames."""
    text = format_path(cells[0])
    if len(cells) > 1 or unit == candidate.columns[0].words.unit == "frames":
        return False
    return is_split_at_colons(text, unit) and _MINUTES_AND_SECONDS.search(text) is not None


def _describe_ranges(ranges: Sequence[TimeRange], video: VideoLength) -> str:
    """Describe the first range, or return "" unless all are inside the video."""
    if not ranges or UNREADABLE in ranges:
        return ""
    seconds = [_convert_to_seconds(found, video) for found in ranges]
    if not all(seconds):
        return ""
    others = f" and {len(ranges) - 1} more" if len(ranges) > 1 else ""
    return f"{seconds[0]}{others}"


def _convert_to_seconds(found: TimeRange, video: VideoLength) -> str:
    """Return a range such as `8 to 12 s`, or "" unless it covers two frames inside the video."""
    scale = float(video.rate) if found.in_frames else 1
    start, end = found.start / scale, found.end / scale
    is_open = end == float("inf")
    if found.in_frames and (found.start % 1 or (not is_open and found.end % 1)):
        return ""
    if not is_open and end > video.seconds + RANGE_TOLERANCE:
        return ""
    end = min(end, video.seconds)
    if round((end - start) * video.rate) < 2:
        return ""
    return f"{round(start, 2):g} to {round(end, 2):g} s"
