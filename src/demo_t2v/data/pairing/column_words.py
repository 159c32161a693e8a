"""The words by which a column's name is understood. `column_names.py` looks them up.

To teach the reader a new name, add each of its words to one table, in lowercase. A word may be in
several tables. "Time ranges" in docs/reference/dataset_details.md quotes these tables.
"""

from __future__ import annotations

from typing import Final


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# A column is read without `time_columns` only if all of its words are in the next six tables.

STARTS: Final = _words("start starts begin")
ENDS: Final = _words("end ends stop")
LENGTHS: Final = _words("duration")
RANGES: Final = _words("timestamp timestamps ts cut span segment range")
"""Names of a column whose cells hold both a start and an end."""
UNITS: Final = {
    "s": _words("s ss sec secs second seconds"),
    "ms": _words("ms msec msecs milli millis millisec millisecond milliseconds"),
    "frames": _words("frame frames"),
}
FILLERS: Final = _words("""
    time times timecode t at offset
    action caption clip event narration scene shot source video
    orig original str float
""")
"""Words that do not change a name's meaning, as in `clip_start_time`."""

# These words also suggest a time, but too vaguely to be read. The command asks instead.

OTHER_STARTS: Final = _words("from in first onset offset since beginning starting")
OTHER_ENDS: Final = _words("to out last offset until till finish ending")
POSITIONS: Final = _words("position pos point seek cue")
"""Words that count as a start only next to a length."""
OTHER_LENGTHS: Final = _words("dur length len runtime nframes")
OTHER_UNITS: Final = {
    "us": _words("us \u03bcs usec micro micros microsec microsecond microseconds"),
    "ns": _words("ns nano nanos nanosecond nanoseconds"),
    "min": _words("min mins minute minutes"),
    "h": _words("hour hours"),
    "ticks": _words("tick ticks pts"),
}
TIMES: Final = _words("""
    time times timecode timestamp timestamps ts t t0 t1 t2
    window windows interval intervals moment moments segments
""")
COUNTS: Final = _words("n nb num count total video")
"""Words that turn a unit into a length, as in `num_frames`."""
UNSUPPORTED_UNITS: Final = _words("% pct percent fraction ratio h")
"""Words that rule out every unit that the question could offer, as in `start_pct`."""

# The exemptions: numbers under these names are not times.

SIZES: Final = _words("""
    size resolution shape width height hw wh dim dims bytes
    aspect ratio rate fps timezone
""")
"""Sizes, ratios and rates. The word may be anywhere in the name."""
SCORES: Final = _words("score scores rating ratings aesthetic aesthetics")
"""The word may be anywhere in the name. The remaining tables apply only to a name's last word."""
LABELS: Final = _words("label labels class category seed quality aes flow motion hash url")
IDS: Final = _words("id ids idx index key")
SIDES: Final = _words("h w")
"""Like an ID, a height or width under this name is exempt only without a time word."""
DATES: Final = _words("date year month day")
TEXTS: Final = _words("""
    cap caps caption captions prompt prompts description descriptions
    sentence sentences text texts title titles name names
""")

PHRASES: Final = {
    "hh mm ss": "ss",
    "h mm ss": "ss",
    "mm ss": "ss",
    "h m s": "ss",
    "time stamp": "timestamp",
    "time code": "timecode",
    "frame id": "frame",
    "frame idx": "frame",
    "frame index": "frame",
    "frame num": "frame",
    "frame number": "frame",
    "frames per second": "fps",
    "time base": "rate",
    "total time": "length",
    "run time": "length",
}
"""Words that are replaced with one word before the lookup, in this order."""
