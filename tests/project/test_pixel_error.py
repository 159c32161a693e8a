"""The pixel comparison accepts the rendered clip at any contrast and rejects broken characters."""

import numpy as np
import pytest
from support.pixel_error import MAX_PIXEL_ERROR, measure_pixel_error

from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track, render_clip, render_scene

ACTS = (ActionSegment("walk"),)


@pytest.mark.parametrize(("character", "scene"), [("cat", "snow"), ("elephant", "city")])
def test_error_is_the_missing_fraction_of_the_character(character: str, scene: str) -> None:
    clip = render_clip(compute_track(character, ACTS), scene, False, 128)
    faded = (clip / 2 + render_scene(scene, False, 128) / 2).round().astype(np.uint8)
    assert measure_pixel_error(clip, character, ACTS, scene, False) == 0
    assert measure_pixel_error(np.roll(clip, 4, axis=2), character, ACTS, scene, False) == 0
    error = measure_pixel_error(faded, character, ACTS, scene, False)
    assert error == pytest.approx(0.5, abs=0.02)


def test_four_mirrored_frames_fail_a_video() -> None:
    clip = render_clip(compute_track("cat", ACTS), "snow", False, 128)
    clip[6:10] = clip[6:10, :, ::-1]
    assert measure_pixel_error(clip, "cat", ACTS, "snow", False) > MAX_PIXEL_ERROR
