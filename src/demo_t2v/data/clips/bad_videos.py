"""Track unusable videos in a dataset and abort when there are too many."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import format_examples

MIN_TRIED: Final = 100
"""Minimum number of reads before the bad-video limit is enforced.

The same value limits the number of retries for a single clip.
"""
_MAX_TRACKED_KEYS: Final = 10_000
"""Maximum number of video keys that are stored to avoid counting a video twice.

Storing millions of keys would use too much memory. In a dataset that large, the fraction of
unusable videos is usually known well before any video is sampled a second time.
"""
_FULL_COVERAGE_ATTEMPTS: Final = 10
"""Every video is assumed to have been seen once the videos average this many reads each."""
_EVIDENCE_THRESHOLD: Final = 20.0
"""Log-likelihood ratio, in nats, required to abort (a false alarm rate of 1 in 500 million)."""


@dataclass
class BadVideoTracker:
    """Tracks how many videos this process has tried to read and records why any of them failed.

    Each video is counted once, even if it is sampled repeatedly. The `max_share` limit is enforced
    from the 100th sample onward.

    Attributes:
        where: Name that identifies the dataset in messages.
        max_share: Maximum allowed fraction of unusable videos.
        tried: Number of distinct videos attempted.
        reasons: Failure reason for each unusable video, by key.
        total: Number of videos in the dataset, if known.
    """

    where: str
    max_share: float
    tried: int = 0
    reasons: dict[str, str] = field(default_factory=dict)
    on_bad: Callable[[str], None] | None = None
    """Callback that receives the message for each bad video, before the limit is checked."""
    _draws: int = 0
    _known: set[str] = field(default_factory=set)
    total: int | None = None
    has_missing: bool = False
    """True once a shard has had a sample without a video, which does not count as unusable."""
    _missing: set[str] = field(default_factory=set)
    _last_key: str | None = None
    _visits: int = 0
    """Number of reads, counting consecutive clips of one video once."""

    def __post_init__(self) -> None:
        if not 0 <= self.max_share <= 1:
            raise ClipError(f"`max_bad_share` must be between 0 and 1, but got {self.max_share:g}.")

    @property
    def num_failed(self) -> int:
        """The number of unusable videos."""
        return len(self.reasons)

    def record_attempt(self, key: str) -> None:
        """Record an attempt to read a video, whether or not it succeeds."""
        self._draws += 1
        self._visits += key != self._last_key
        self._last_key = key
        if key not in self._known:
            self.tried += 1
            if len(self._known) < _MAX_TRACKED_KEYS:
                self._known.add(key)

    def record_missing(self, key: str) -> None:
        """Record that one of the `total` videos does not exist."""
        if self.total is not None:
            self._missing.add(key)

    def record_failure(self, key: str, error: OSError | ValueError) -> str:
        """Record a failed attempt to read a video, and return the message of `add`."""
        self.record_attempt(key)
        return self.add(key, error)

    def add(self, key: str, error: OSError | ValueError) -> str:
        """Record an unusable video and return a message that describes the failure.

        Raises ClipError if too many videos are unusable.
        """
        self.reasons[key] = describe_failure(error)
        line = f"{key}: {self.reasons[key]}"
        if self.on_bad:
            self.on_bad(line)
        if self._draws >= MIN_TRIED:
            self.check_limit()
        return line

    def check_limit(self) -> None:
        """Raise ClipError if there is clear evidence that too many videos are unusable."""
        if self._exceeds_limit():
            raise ClipError(
                f"{self.where}: {self.num_failed} of {self.tried} videos could not be used, which "
                f"exceeds the allowed fraction of {self.max_share:g}. Fix these files or move them "
                f"out of the dataset: {self.format_examples()}"
            )

    def _exceeds_limit(self) -> bool:
        """Test whether the failure rate exceeds the limit by more than sampling noise.

        By the Chernoff bound, if a fraction q of the dataset is unusable, the probability that a
        random sample of n videos contains an unusable fraction p > q is at most exp(-n KL(p, q)).
        See Hoeffding (1963), Theorem 1 and, for sampling without replacement, Section 6.
        """
        total = self._count_videos()
        if total is not None and self.num_failed > self.max_share * total:
            return True
        observed, allowed = self.num_failed / max(1, self.tried), self.max_share
        if observed <= allowed:
            return False
        if not allowed:
            return True
        evidence = observed * math.log(observed / allowed)
        if observed < 1:
            evidence += (1 - observed) * math.log((1 - observed) / (1 - allowed))
        return self.tried * evidence > _EVIDENCE_THRESHOLD

    def _count_videos(self) -> int | None:
        """Return the number of videos that the limit refers to, or None if it is unknown."""
        enough = _FULL_COVERAGE_ATTEMPTS * self.tried
        if self.total is not None:  # a few long videos can account for most reads
            return self.total - len(self._missing) if self._draws > enough else self.total
        if self.num_failed == 1 and get_world_size() > 1:  # a rank may see only a few videos
            return None
        return self.tried if self._visits > enough else None

    def format_examples(self) -> str:
        """List the first few unusable videos and why each failed, for use in an error message."""
        return format_examples([f"{key} ({why.rstrip('.')})" for key, why in self.reasons.items()])


def describe_failure(error: OSError | ValueError) -> str:
    """Return the reason a video is unusable, omitting the file name."""
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)
