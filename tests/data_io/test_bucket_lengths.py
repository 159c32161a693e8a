"""Tests for frame count buckets."""

from fractions import Fraction

from demo_t2v.data.clips.buckets import ShapeBuckets
from demo_t2v.data.video import ClipSamplingConfig


def test_longest_bucket_that_plays_at_full_speed_is_chosen() -> None:
    """At 8 fps, a quarter of a second yields two frames even if the file has 16 or more."""
    buckets = ShapeBuckets(ClipSamplingConfig(16, 8.0, 32), lengths=(2, 8))
    for rate in (8, 64):
        expected = {2.0: 16, 1.0: 8, 0.25: 2}
        found = {s: buckets.select_num_frames(round(s * rate), Fraction(rate)) for s in expected}
        assert found == expected
