from collections.abc import Callable

import pytest


@pytest.fixture
def set_scanned(monkeypatch: pytest.MonkeyPatch) -> Callable[[bool], None]:
    """A function that lets all videos count as small enough for a full scan, or as too large.

    `test_clip_across_a_joint_keeps_its_speed` fails if this has no effect.
    """
    limit = "demo_t2v.data.video.decoding._MAX_SCANNED_BYTES"
    return lambda is_scanned: monkeypatch.setattr(limit, is_scanned << 30)
