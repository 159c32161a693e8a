"""Tests for aborting a training run when too many videos are bad."""

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips.bad_videos import BadVideoTracker


def abort_draw(rng: np.random.Generator, share: float) -> int | None:
    """Return the draw at which a run with a 10% limit aborts, or None if it lasts 3,000 draws."""
    bad = BadVideoTracker("clips", 0.1)
    for number, is_bad in enumerate(rng.random(3000) < share):
        bad.record_attempt(str(number))
        if is_bad:
            try:
                bad.add(str(number), ValueError("is damaged"))
            except ClipError:
                return number + 1
    return None


def test_run_continues_when_bad_fraction_is_within_limit() -> None:
    """Simulates three runs with 64 independently sampling workers each."""
    for share in (0.05, 0.08, 0.1):
        rng = np.random.default_rng(0)
        assert not any(abort_draw(rng, share) for _ in range(3 * 64)), share


def test_run_aborts_early_when_bad_fraction_exceeds_limit() -> None:
    rng = np.random.default_rng(0)
    for share, draws in ((0.2, 1500), (0.5, 150), (1.0, 100)):
        ends = [abort_draw(rng, share) for _ in range(100)]
        assert all(end is not None and end <= draws for end in ends), share


def test_small_dataset_uses_an_exact_limit() -> None:
    """Up to 40 of 400 videos may be bad, regardless of their position."""
    bad = BadVideoTracker("clips", 0.1, lambda: 400)
    for number in range(341):
        bad.record_attempt(str(number))
        if 300 <= number < 340:
            bad.add(str(number), ValueError("is damaged"))
    with pytest.raises(ClipError, match=r"^clips: At least 41 of 400 videos.* 309 and 31 more\."):
        bad.add("340", ValueError("is damaged"))


@pytest.mark.parametrize(
    ("reads", "total", "ranks"),
    [("a" * 99 + "b" * 99, None, 1), ("abc" * 99, 20, 1), ("abcd" * 99, None, 4)],
    ids=["long videos in turn", "long videos at random", "one rank's share"],
)
def test_rereading_a_few_videos_does_not_make_one_failure_fatal(
    monkeypatch: pytest.MonkeyPatch, reads: str, total: int | None, ranks: int
) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", str(ranks))
    bad = BadVideoTracker("clips", 0.1, lambda: total)
    for key in f"{reads}x":
        bad.record_attempt(key)
    assert bad.add("x", ValueError("is corrupt")) == "x: is corrupt"


def test_order_of_bad_videos_does_not_matter_if_their_number_is_known() -> None:
    bad = BadVideoTracker("clips", 0.29, lambda: 400)
    for number in range(116):
        bad.record_failure(str(number), ValueError("is corrupt"))


def test_higher_limit_is_not_suggested_if_no_video_is_usable() -> None:
    with pytest.raises(ClipError, match="1 of 1 videos") as caught:
        BadVideoTracker("clips", 0.1, lambda: 1).record_failure("a", ValueError("is corrupt"))
    assert not caught.value.remedy
