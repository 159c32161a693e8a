"""The number of frames that clips of a video get."""

from fractions import Fraction

from demo_t2v.data.clips.buckets import Buckets
from demo_t2v.data.video import Sampling


def test_the_most_frames_that_a_video_has_at_full_speed() -> None:
    """A quarter of a second has two at 8 a second, although the file has 16 or more."""
    buckets = Buckets(Sampling(16, 8.0, 32), lengths=(2, 8))
    for rate in (8, 64):
        expected = {2.0: 16, 1.0: 8, 0.25: 2}
        found = {s: buckets.frames(round(s * rate), Fraction(rate)) for s in expected}
        assert found == expected
