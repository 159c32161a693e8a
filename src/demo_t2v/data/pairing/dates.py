"""Recognize the cells that say when a video was recorded, and not where in it something happens."""

from __future__ import annotations

import re
from typing import Final

_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june", "july", "august"),
    *("september", "sept", "october", "november", "december"),
)
_MONTH_WORDS: Final = {*_MONTHS, *(month[:3] for month in _MONTHS)}
_DAY: Final = r"(0[1-9]|[1-9]\d)"
"""Two digits of a date. Hours and minutes, as in `00.00.08`, may also be `00`."""
_FORMS: Final = {
    "2024-05-01": r"\d{4}-\d\d?-\d",
    "2024:05:01": r"\d{4}:\d\d:",
    "2024.5.1": r"\d{4}\.\d\d?\.",
    "2024-05": r"(19|20)\d\d-(0[1-9]|1[0-2])$",
    "20240501-1000": r"(19|20)\d\d(0[1-9]|1[0-2])\d\d[-_ t]?\d{4}",
    "2024 in Chinese, Japanese or Korean": r"\d{4}\s?[\u5e74\ub144]",
    "5/1/24": r"\d+/\d+/\d",
    "1.5.2024": r"\d\d?\.\d\d?\.\d{4}",
    "1-5-2024": r"\d\d?-\d\d?-\d{4}",
    "01.05.24": rf"{_DAY}\.{_DAY}\.\d\d\b",
    "01-05-24": rf"{_DAY}-{_DAY}-\d\d\b",
    "9:30 am": r".*\d\s*[ap]m\b",
    "14:32 utc": r"[\d:.]+\s*(z|utc|gmt)\b",
    "14:32+02:00": r"[\d:.]+\+\d\d:\d\d$",
}
"""The pattern for the start of each form, by example. A time of day counts as a date."""
_ANY_FORM: Final = re.compile("|".join(_FORMS.values()))
_UNIX_TIME: Final = re.compile(r"1\d{9}(\d{3})*\b")
_LETTERS: Final = re.compile(r"[a-z]+")
_YEAR: Final = re.compile(r"\d{4,}")


def is_date(text: str, unit: str = "s") -> bool:
    """Return True if a cell starts with a date. `unit` is the unit in the column's name."""
    text = text.lstrip("[('\" ").lower()
    if _ANY_FORM.match(text) or not _MONTH_WORDS.isdisjoint(_LETTERS.findall(text)):
        return True
    # In the smallest units, ten digits are an ordinary time within a video.
    return unit not in ("us", "ns", "ticks") and _UNIX_TIME.match(text) is not None


def is_time_on_day_zero(text: str) -> bool:
    """Return True for a time that Excel or pandas has put on a date in 1899 or 1900."""
    year = _YEAR.search(text)
    return year is not None and year[0] in ("1899", "1900") and is_date(text)
