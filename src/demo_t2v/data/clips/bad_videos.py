"""Track unusable videos in a dataset and abort when there are too many."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.core.launch import get_world_size

MIN_TRIED: Final = 100
"""Minimum number of reads before the limit is estimated for a dataset of unknown size.

The same value limits the number of retries for a single clip.
"""
MAX_COUNTED_VIDEOS: Final = 10_000
"""Maximum number of files to check before training.

Checking millions of files on a network drive would take an hour.
"""
_MAX_NAMED_VIDEOS: Final = 10
_MAX_REASONS: Final = 3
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

    Each video is counted once, even if it is sampled repeatedly. The `max_share` limit is exact if
    the number of videos is known, and is otherwise estimated from the videos that were tried.

    Attributes:
        where: Name that identifies the dataset in messages.
        max_share: Maximum allowed fraction of unusable videos.
        count_videos: Counts the videos that exist, or returns None if there are too many. It is
            called once, and only if a video is unusable.
        tried: Number of distinct videos attempted.
        reasons: Failure reason for each unusable video, by key.
    """

    where: str
    max_share: float
    count_videos: Callable[[], int | None] | None = None
    tried: int = 0
    reasons: dict[str, str] = field(default_factory=dict)
    on_bad: Callable[[str], None] | None = None
    """Callback that receives the message for each bad video, before the limit is checked."""
    noun: str = "video"
    """What the keys stand for, in messages."""
    advise: Callable[[], str] = str
    """Returns a better remedy than raising the limit, or "" if there is none."""
    _draws: int = 0
    _known: set[str] = field(default_factory=set)
    _is_deferred: bool = False
    has_missing: bool = False
    """True once a shard has had a sample without a video, which does not count as unusable."""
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
        if key != self._last_key:
            self._visits += 1
        self._last_key = key
        if key not in self._known:
            self.tried += 1
            if len(self._known) < _MAX_TRACKED_KEYS:
                self._known.add(key)

    def has_tried(self, key: str) -> bool:
        """Return True if a video is among the first ones that this process has tried to read."""
        return key in self._known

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
        if not self._is_deferred:
            self.check_limit()
        return line

    @contextmanager
    def defer_limit(self) -> Iterator[None]:
        """Record failures without raising, so that a later `check_limit` can name all of them."""
        was_deferred, self._is_deferred = self._is_deferred, True
        try:
            yield
        finally:
            self._is_deferred = was_deferred

    @property
    def needs_more_samples(self) -> bool:
        """True if the videos tried so far neither exceed the limit nor stay well below it."""
        is_near = 2 * self.num_failed > self.max_share * self.tried
        return is_near and self.max_share < 1 and not self.exceeds_limit()

    def check_limit(self) -> None:
        """Raise ClipError if too many videos are unusable."""
        if not self.exceeds_limit():
            return
        total = max(self._total or 0, self.tried)
        count = f"{self.num_failed:,} of {total:,} {self.noun}s"
        if self.tried < total:
            count = f"At least {count}"
        remedy = (
            "To continue without them, append train_dataset.max_bad_share=1 to `demo-t2v train` "
            "(with several datasets, set the key in the config), or run "
            "`demo-t2v data shards --max-bad-share 1`."
        )
        raise ClipError(
            f"{self.where}: {count} could not be used, but `max_bad_share` allows a fraction of "
            f"{self.max_share:g}. Fix them or remove them from the dataset: "
            f"{self.format_examples()}.",
            remedy=self.advise() or (remedy if self.num_failed < total else ""),
        )

    def check_final_limit(self, total: int) -> None:
        """Apply the limit exactly, once all `total` videos that exist have been tried."""
        self.tried = self._total = max(total, self.num_failed)
        self.check_limit()

    @cached_property
    def _total(self) -> int | None:
        return self.count_videos() if self.count_videos else None

    def exceeds_limit(self) -> bool:
        """Return True if too many videos are certainly or almost certainly unusable."""
        if not self.reasons:
            return False
        if self._total is not None:  # a cache may also hold videos that were deleted since
            return self.num_failed / max(self._total, self.tried) > self.max_share
        return self._draws >= MIN_TRIED and self._is_estimate_above_limit()

    def _is_estimate_above_limit(self) -> bool:
        """Test whether the failure rate exceeds the limit by more than sampling noise.

        By the Chernoff bound, if a fraction q of the dataset is unusable, the probability that a
        random sample of n videos contains an unusable fraction p > q is at most exp(-n KL(p, q)).
        See Hoeffding (1963), Theorem 1 and, for sampling without replacement, Section 6.
        """
        observed, allowed = self.num_failed / max(1, self.tried), self.max_share
        if observed <= allowed:
            return False
        if not allowed or self._has_tried_all_videos():
            return True
        evidence = observed * math.log(observed / allowed)
        if observed < 1:
            evidence += (1 - observed) * math.log((1 - observed) / (1 - allowed))
        return self.tried * evidence > _EVIDENCE_THRESHOLD

    def _has_tried_all_videos(self) -> bool:
        if self.num_failed == 1 and get_world_size() > 1:  # a rank may see only a few videos
            return False
        return self._visits > _FULL_COVERAGE_ATTEMPTS * self.tried

    def format_examples(self) -> str:
        """List the first unusable videos for an error message, with the reasons of a few."""
        keys = [*islice(self.reasons, _MAX_NAMED_VIDEOS)]
        names = [f"{key} ({self.reasons[key].rstrip('.')})" for key in keys[:_MAX_REASONS]]
        rest = self.num_failed - len(keys)
        return ", ".join(names + keys[_MAX_REASONS:]) + (f" and {rest:,} more" if rest else "")


def describe_failure(error: OSError | ValueError) -> str:
    """Return the reason a video is unusable, omitting the file name."""
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)
