"""When the bad videos of a data set end a training."""

import numpy as np
import pytest

from demo_t2v.data.clips import ClipError
from demo_t2v.data.clips.bad_videos import BadVideos


def ending(rng: np.random.Generator, share: float) -> int | None:
    """The draw that ends a run of which 10 % may be bad; None: it takes all 3,000 draws."""
    bad = BadVideos("clips", 0.1)
    for number, is_bad in enumerate(rng.random(3000) < share):
        bad.count(str(number))
        if is_bad:
            try:
                bad.add(str(number), ValueError("is damaged"))
            except ClipError:
                return number + 1
    return None


def test_fewer_bad_videos_than_allowed_end_no_run() -> None:
    """Of ten runs with 64 workers each, which draw their own videos."""
    for share in (0.05, 0.08, 0.1):
        rng = np.random.default_rng(0)
        assert not any(ending(rng, share) for _ in range(640)), share


def test_more_bad_videos_than_allowed_end_each_run_soon() -> None:
    rng = np.random.default_rng(0)
    for share, draws in ((0.2, 1500), (0.5, 150), (1.0, 100)):
        ends = [ending(rng, share) for _ in range(100)]
        assert all(end is not None and end <= draws for end in ends), share


def test_a_small_data_set_is_judged_by_its_size() -> None:
    """Of 400 videos 40 may be bad, wherever they are."""
    bad = BadVideos("clips", 0.1, total=400)
    for number in range(341):
        bad.count(str(number))
        if 300 <= number < 340:
            bad.add(str(number), ValueError("is damaged"))
    with pytest.raises(ClipError, match=r"^clips: 41 of 341 videos could not be used, more than"):
        bad.add("340", ValueError("is damaged"))
