"""The videos of a data set that cannot be used, and whether they are too many."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from demo_t2v.data.errors import ClipError
from demo_t2v.data.folder import first_few

MIN_TRIED: Final = 100
"""Draws before the fraction of bad videos is judged; also the most bad ones for one clip."""
_REMEMBERED: Final = 10_000
"""Videos of which each is counted once. In a larger data set, a video is rarely drawn again before
the fraction of bad ones is clear, and the names of millions would fill the memory."""
_REPEATED: Final = 10
"""Mean draws of a video after which all videos that can be drawn are known."""
_SURE: Final = 20.0
"""Evidence in nats for too many bad videos: chance gives as much in one of 500 million draws."""


@dataclass
class BadVideos:
    """The number of videos that this process tried, and the reasons of bad ones by their keys.

    A video that is drawn again counts once. `where` names the data in messages. At most the
    fraction `max_share` of the videos may be bad; it is judged from the hundredth draw on. `total`
    is the number of videos in the data set, where it is known.
    """

    where: str
    max_share: float
    tried: int = 0
    reasons: dict[str, str] = field(default_factory=dict)
    on_bad: Callable[[str], None] | None = None
    """Called with the line of a bad video, before too many are an error."""
    _draws: int = 0
    _known: set[str] = field(default_factory=set)
    total: int | None = None

    def __post_init__(self) -> None:
        if not 0 <= self.max_share <= 1:
            raise ClipError(f"max_bad_share is a share from 0 to 1, not {self.max_share:g}")

    @property
    def failed(self) -> int:
        """The number of bad videos."""
        return len(self.reasons)

    def count(self, key: str) -> None:
        """Count a video that is tried, good or bad."""
        self._draws += 1
        if key not in self._known:
            self.tried += 1
            if len(self._known) < _REMEMBERED:
                self._known.add(key)

    def add(self, key: str, error: OSError | ValueError) -> str:
        """Record a bad video; returns its line. Raises ClipError when there are too many."""
        self.reasons[key] = reason(error)
        line = f"{key}: {self.reasons[key]}"
        if self.on_bad:
            self.on_bad(line)
        if self._draws >= MIN_TRIED:
            self.judge()
        return line

    def judge(self) -> None:
        """Raise ClipError when more than `max_share` of all videos are bad, as far as is known."""
        if self._are_too_many():
            raise ClipError(
                f"{self.where}: {self.failed} of {self.tried} videos could not be used, more than "
                f"the share of {self.max_share:g} that may be bad: {self.examples()}"
            )

    def _are_too_many(self) -> bool:
        """Whether the whole data set has too many, and not by chance those that were tried.

        By Chernoff's bound, n videos of a data set with the share q of bad ones have the share
        p > q with at most the probability exp(-n KL(p, q)) (Hoeffding 1963, theorem 1 and section
        6, for draws without repetition).
        """
        total = self.tried if self._draws > _REPEATED * self.tried else self.total
        if total is not None and self.failed > self.max_share * total:
            return True
        share, allowed = self.failed / max(1, self.tried), self.max_share
        if share <= allowed:
            return False
        if not allowed:
            return True
        evidence = share * math.log(share / allowed)
        if share < 1:
            evidence += (1 - share) * math.log((1 - share) / (1 - allowed))
        return self.tried * evidence > _SURE

    def examples(self) -> str:
        """The first few bad videos with their reasons, for a message."""
        return first_few([f"{key} ({reason})" for key, reason in self.reasons.items()])


def reason(error: OSError | ValueError) -> str:
    """Why a video cannot be used, without its name."""
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)
