"""Tell from a file's name which expert of Wan 2.2 A14B it belongs to.

`high_noise` always names an expert. A bare `high` or `low` may instead describe the content, as in
`high_contrast`, `LOW_ANGLE_shot` or `sky_high`, so the words around it decide.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

_NOISE: Final = re.compile(r"(?:(?<![A-Za-z])|(?=High|Low))(?i:(high|low)[ ._-]?noise)")
_BOTH: Final = re.compile(r"high[\W_]*(and[\W_]*)?low|low[\W_]*(and[\W_]*)?high", re.IGNORECASE)
_LEVEL: Final = re.compile(
    r"(?<![A-Za-z])(?:high|low)(?![a-z])|(?<![A-Z])(?:HIGH|LOW)(?![A-Za-z])|(?:High|Low)(?![a-z])"
)
"""Matches the word, also in `i2vHighV30`, but not a part of `slow`, `FLOW` or `Highway`."""
_TECHNICAL: Final = (
    r"wan[\d.]*|a?14b|[ti]2v|lora|model|expert|lightx2v|lightning|mps|hps\d*"
    r"|(v|e|ep|epoch|r|rank|step|q|fp|bf|f)?[ _-]?\d+|\d+[ _-]?steps?|(480|720)p"
)
"""Words that describe a file rather than its content, such as a version, rank or precision."""
_BEFORE: Final = re.compile(rf"(^|(?<![a-z])({_TECHNICAL}))[\W_]*$", re.IGNORECASE)
_AFTER: Final = re.compile(rf"[\W_]*($|({_TECHNICAL})(?![a-z\d]))", re.IGNORECASE)
_CAPITALIZED: Final = re.compile(r"[\W_]*[A-Z\d]{2,}(?![a-z])")


def find_named_expert(file: Path, others: Sequence[Path] = ()) -> str | None:
    """Return `high` or `low` if the file, or else its folder, is named for exactly one expert.

    `others` are the files that are used together with `file`. Two names that differ only in `high`
    and `low`, and in numbers such as the epoch, are a pair of experts.
    """
    found = _find_experts(file.stem, (other.stem for other in others))
    found = found or _find_experts(file.parent.name, (other.parent.name for other in others))
    return found.pop() if len(found) == 1 else None


def _find_experts(name: str, others: Iterable[str]) -> set[str]:
    if levels := _NOISE.findall(name):
        return {level.lower() for level in levels}
    if _BOTH.search(name):
        return {"high", "low"}
    other_words = [word for other in others for word in _LEVEL.finditer(other)]
    return {
        word[0].lower()
        for word in _LEVEL.finditer(name)
        if _stands_alone(word) or any(_are_paired(word, other) for other in other_words)
    }


def _stands_alone(word: re.Match[str]) -> bool:
    """Return True if `high` or `low` does not form a phrase with the word before or after it."""
    before, after = word.string[: word.start()], word.string[word.end() :]
    if word[0].isupper():  # a tag such as `A14B-LOW-HoloCine`, unless it is part of `LOW_ANGLE`
        return bool(_AFTER.match(after) or (before and not _CAPITALIZED.match(after)))
    return bool(_AFTER.match(after) and _BEFORE.search(before))


def _are_paired(first: re.Match[str], second: re.Match[str]) -> bool:
    def get_remainder(word: re.Match[str]) -> str:
        return re.sub(r"\d+", "", f"{word.string[: word.start()]}/{word.string[word.end() :]}")

    is_opposite = first[0].lower() != second[0].lower()
    return is_opposite and get_remainder(first).lower() == get_remainder(second).lower()
