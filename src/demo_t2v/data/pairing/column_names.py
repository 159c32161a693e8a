"""Split a column's name into words, and tell from `column_words.py` what the column may hold."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Final

from demo_t2v.data.pairing import column_words as tables

_CAMEL_CASE: Final = re.compile(r"([a-z])([A-Z])")
_FINAL_DIGITS: Final = re.compile(r"([a-z]{2})(\d)")
"""Matches in `time1`, but not in `t5` or `s3`."""
_WORD: Final = re.compile(r"[^\W_]+|%")
_MIN_PART_LETTERS: Final = 2
_MAX_COMPOUND_LETTERS: Final = 30
_MIN_SUFFIX_LETTERS: Final = 3

_UNIT_OF_WORD: Final = {
    word: unit for unit, words in (tables.UNITS | tables.OTHER_UNITS).items() for word in words
}
_READ_WORDS: Final = tables.FILLERS.union(
    tables.STARTS, tables.ENDS, tables.LENGTHS, tables.RANGES, *tables.UNITS.values()
)
_STARTS: Final = tables.STARTS | tables.OTHER_STARTS
_ENDS: Final = tables.ENDS | tables.OTHER_ENDS
_LENGTHS: Final = tables.LENGTHS | tables.OTHER_LENGTHS
_TIME_WORDS: Final = tables.TIMES.union(_STARTS, _ENDS, _UNIT_OF_WORD)
_EXEMPT_WORDS: Final = tables.SIZES | tables.SCORES | tables.IDS | tables.DATES
_KNOWN_WORDS: Final = (
    _READ_WORDS | _TIME_WORDS | _LENGTHS | _EXEMPT_WORDS | tables.COUNTS | tables.POSITIONS
)


class Content(Enum):
    """What the numbers of a column that is not read as a range may be."""

    EXEMPT = auto()
    """Sizes, ratios, rates and dates, which are never times."""
    TEXT = auto()
    """Prose, which has times only inside an object."""
    LABEL = auto()
    """IDs, scores and labels, which may be times only inside a list or an object."""
    LENGTH = auto()
    TIME = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, eq=False)
class ColumnName:
    """The words of a column's name. Create it with `split_name`."""

    words: tuple[str, ...]

    def has(self, table: Collection[str]) -> bool:
        """Return True if one of the words is in a table."""
        return any(word in table for word in self.words)

    def without(self, table: Collection[str]) -> tuple[str, ...]:
        """Return the words that are not in a table."""
        return tuple(word for word in self.words if word not in table)

    @cached_property
    def units(self) -> tuple[str, ...]:
        """The units that the name mentions, in order."""
        if self.words == ("cut",):  # as in Open-Sora-Plan
            return ("frames",)
        return (*dict.fromkeys(_UNIT_OF_WORD[w] for w in self.words if w in _UNIT_OF_WORD),)

    @cached_property
    def unit(self) -> str:
        """The most likely unit: the first in the name, frames for an index, or else seconds."""
        if self.units:
            return self.units[0]
        return "frames" if self.has(tables.IDS) else "s"

    @property
    def is_readable(self) -> bool:
        """True if the name has no unknown word and at most one unit."""
        return not self.without(_READ_WORDS) and len(self.units) <= 1

    @property
    def subject(self) -> tuple[str, ...]:
        """The words that a start shares with its end, such as `clip` and `time`."""
        return self.without(_STARTS | _ENDS)

    @property
    def may_be_start(self) -> bool:
        """True unless the name has a word for an end and none for a start."""
        return not self.has(tables.ENDS) and (self.has(_STARTS) or not self.has(_ENDS))

    @property
    def may_be_end(self) -> bool:
        """True unless the name has a word for a start and none for an end."""
        return not self.has(tables.STARTS) and (self.has(_ENDS) or not self.has(_STARTS))

    @cached_property
    def has_time_word(self) -> bool:
        """True if the name has a bound, a unit, or a word such as `time`."""
        return self.has(_TIME_WORDS)

    @property
    def is_plural_unit(self) -> bool:
        """True for a name that may stand for either a length or a time."""
        return self.words in (("frames",), ("seconds",), ("secs",))

    @cached_property
    def content(self) -> Content:
        """What the column's numbers may be. The first rule that fits decides."""
        last = self.words[-1:]
        if not tables.DATES.isdisjoint(last):
            return Content.EXEMPT
        if _ends_with(last, tables.DATES):  # `uploaddate`, but also `candidate`
            return Content.LABEL
        if self.has(tables.STARTS | tables.ENDS) or self._is_bound_as_ratio:
            return Content.TIME
        if _ends_with(self.words, tables.SIZES):
            return Content.EXEMPT
        if not tables.TEXTS.isdisjoint(last) and not self.has(tables.TIMES):
            return Content.TEXT
        if _ends_with(self.words, tables.SCORES) or _ends_with(last, tables.LABELS):
            return Content.LABEL
        if self.has(_LENGTHS) or self.is_plural_unit or self._counts_units:
            return Content.LENGTH
        if self.has_time_word:
            return Content.TIME
        if _ends_with(last, tables.IDS | tables.SIDES) or "".join(last).endswith("id"):  # `uid`
            return Content.LABEL
        return Content.UNKNOWN

    @property
    def _is_bound_as_ratio(self) -> bool:
        """True for `from_ratio`, but not for `in_aspect_ratio` or `signal_to_noise_ratio`."""
        return self.has(_STARTS | _ENDS) and self.without(_READ_WORDS | _TIME_WORDS) == ("ratio",)

    @property
    def _counts_units(self) -> bool:
        """True for `num_frames` or `video_seconds`, but not for the position `video_frame`."""
        if not self.units or not self.has(tables.COUNTS) or self.has(_STARTS | _ENDS):
            return False
        is_plural = self.has({"frames", "seconds", "secs"})
        return is_plural or self.has(tables.COUNTS - tables.FILLERS)


@lru_cache(maxsize=4096)
def split_name(name: str) -> ColumnName:
    """Split a name as the table writes it, such as `clipStartMs` or `Start Time (s)`."""
    text = _CAMEL_CASE.sub(r"\1 \2", name).casefold()
    text = _FINAL_DIGITS.sub(r"\1 \2", text)
    words = [part for word in _WORD.findall(text) for part in _split_compound(word) or [word]]
    return ColumnName(_drop_in_before_unit(_replace_phrases(words)))


def _split_compound(word: str) -> list[str]:
    """Split `starttime` into known words, or return [] if a part is unknown, as in `weekend`."""
    if word in _KNOWN_WORDS:
        return [word]
    if len(word) > _MAX_COMPOUND_LETTERS:
        return []
    for length in range(len(word) - _MIN_PART_LETTERS, _MIN_PART_LETTERS - 1, -1):
        if word[:length] in _KNOWN_WORDS and (rest := _split_compound(word[length:])):
            return [word[:length], *rest]
    return []


def _replace_phrases(words: Sequence[str]) -> list[str]:
    text = f" {' '.join(words)} "
    for phrase, word in tables.PHRASES.items():
        text = text.replace(f" {phrase} ", f" {word} ")
    return text.split()


def _drop_in_before_unit(words: Sequence[str]) -> tuple[str, ...]:
    """Drop the `in` of `start_in_seconds`, which is not a bound as in `in_frame`."""
    later = pairwise([*words[1:], ""])
    kept = [word for word, following in later if word != "in" or following not in _UNIT_OF_WORD]
    return (*words[:1], *kept)


def _ends_with(words: Sequence[str], table: Collection[str]) -> bool:
    """Return True if a word is in a table, or ends with one of its words, as `filesize` does."""
    suffixes = tuple(entry for entry in table if len(entry) >= _MIN_SUFFIX_LETTERS)
    return any(word in table or word.endswith(suffixes) for word in words)
