"""Recognize results whose frames may have been read differently.

| Release | Sampled clips | Pauses in whole videos |
|---|---|---|
| 0.7 | Follow pauses and mirroring | Ignored |
| 0.8 | Include an animation's final pause | Restored in all files |
| 0.9 | Correct for Xvid, cut files and NTSC rates | Restored in animations |
| 0.10 | Follow timestamps of which a few overlap | Restored in animations |
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import combinations
from pathlib import PurePosixPath

from demo_t2v.evaluation.pauses import ANIMATION_EXTENSIONS
from demo_t2v.evaluation.report.flow_versions import get_flow_version
from demo_t2v.evaluation.results import OVERLAPS_KEY, READER_KEY, EvaluationResults


def were_read_differently(one: EvaluationResults, other: EvaluationResults) -> bool:
    """Return True if a difference in a shared metric could come from reading the frames."""
    if not one.estimates.keys() & other.estimates.keys():
        return False
    if one.settings.get("consecutive_frames") != other.settings.get("consecutive_frames"):
        return True
    older, newer = sorted(map(_get_reader_release, (one, other)))
    if not older or older == newer:
        return False
    if (older, newer) == ((0, 9), (0, 10)):
        return any(OVERLAPS_KEY in item.versions for item in (one, other))
    if any(item.settings.get("resolution") for item in (one, other)):
        return True  # results do not record the codecs and rates of sampled videos
    if "role" in one.settings:
        return newer >= (0, 8)  # synthetic scores record neither formats nor lengths
    if _list_lengths(one) == _list_lengths(other):
        return False  # a restored pause would have added frames
    rows = (*one.videos, *other.videos)
    extensions = {PurePosixPath(str(row.get("name"))).suffix.lower() for row in rows} - {""}
    return any(_restores_pauses(older, e) != _restores_pauses(newer, e) for e in extensions)


def describe_reading_differences(results: Sequence[EvaluationResults]) -> list[str]:
    """Return a note for each pair of results that cannot be tested against each other."""
    return [
        f"{one.subject} and {other.subject} are not tested against each other, because their "
        "frames may have been read differently. To compare their values, evaluate both with the "
        "same release and benchmark settings."
        for one, other in combinations(results, 2)
        if were_read_differently(one, other)
    ]


def _get_reader_release(results: EvaluationResults) -> tuple[int, ...]:
    """Return the (major, minor) release whose reader was used, or () if none is recorded."""
    release = results.versions.get(READER_KEY) or results.versions.get("demo-t2v", "")
    numbers = tuple(map(int, re.findall(r"\d+", release)[:2]))
    if not numbers or READER_KEY in results.versions:
        return numbers
    # An editable install keeps its version number when the source is updated or rolled back.
    flow_version = get_flow_version(results)
    if flow_version > 1:
        return 0, 8
    latest = (0, 7) if flow_version == 1 else (0, 8)
    return max((0, 6), min(numbers, latest))


def _restores_pauses(release: tuple[int, ...], extension: str) -> bool:
    return release >= (0, 8) if extension in ANIMATION_EXTENSIONS else release == (0, 8)


def _list_lengths(results: EvaluationResults) -> list[int]:
    return [row.get("frames", 0) for row in results.videos]
