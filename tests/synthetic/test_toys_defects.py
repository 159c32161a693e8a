"""The per-frame check for a doubled or missing character, validated on rendered clips."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image, ImageFilter

from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.defects import Defects
from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track, render_clip, render_scene
from helpers.variations import slow_except

SIZE = 64
CLIPS = [
    ("dog", ActionSegment("walk"), "park", False),
    ("woman", ActionSegment("dance"), "room", False),
    ("car", ActionSegment("stand"), "city", True),
    ("ghost", ActionSegment("float"), "snow", False),  # low contrast
    ("airplane", ActionSegment("turn"), "sky", False),
    ("shark", ActionSegment("swim", "left"), "sea", False),
]
QUICK = ("dog", "car", "ghost")
each_clip = pytest.mark.parametrize(
    "clip",
    [
        pytest.param(clip, id=clip[0], marks=() if clip[0] in QUICK else pytest.mark.slow)
        for clip in CLIPS
    ],
)


def render_layers(clip, offset=0.0):
    """Return the empty scene and the character's difference from it, shifted sideways."""
    character, act, scene, night = clip
    track = compute_track(character, [act])
    frames = render_clip(replace(track, x=track.x + offset), scene, night, SIZE)
    empty = render_scene(scene, night, SIZE)
    return empty, frames - empty


def check(frames) -> Defects:
    """Blur the frames and add noise, as in a generated video, and return their defects."""
    pixels = np.clip(frames, 0, 255).astype(np.uint8)
    blurred = [Image.fromarray(frame).filter(ImageFilter.GaussianBlur(0.5)) for frame in pixels]
    noisy = np.stack(blurred) + np.random.default_rng(0).normal(0, 4, pixels.shape)
    defects = classify_toys(np.clip(noisy, 0, 255).astype(np.uint8), strict=True).defects
    assert defects is not None
    return defects


@each_clip
def test_clean_clip_has_no_defects(clip):
    empty, character = render_layers(clip)
    assert not check(empty + character)


@pytest.mark.parametrize(
    ("character", "acts"),
    [
        ("dog", [ActionSegment("run", "left")]),
        pytest.param("woman", [ActionSegment("ride", "right")], marks=pytest.mark.slow),
        pytest.param("woman", [ActionSegment("fall")], marks=pytest.mark.slow),
        ("airplane", [ActionSegment("land")]),
        ("airplane", [ActionSegment("rise", speed="quickly")]),
        ("airplane", [ActionSegment("land"), ActionSegment("rise", start=8)]),
        (
            "dog",
            [ActionSegment("stand"), ActionSegment("run", start=4)],
        ),  # leaves the frame entirely
        ("car", [ActionSegment("drive"), ActionSegment("drive", "left", start=4)]),
    ],
)
def test_entering_or_leaving_the_frame_is_not_a_defect(character, acts):
    assert check(render_clip(compute_track(character, acts), "meadow", False, SIZE)) == Defects()


@each_clip
@pytest.mark.parametrize("opacity", slow_except([1.0, 0.5], 0.5))
def test_second_character_is_found_in_exactly_its_frames(clip, opacity):
    (empty, character), (_, copy) = render_layers(clip), render_layers(clip, offset=0.3)
    frames = empty + character
    frames[[7, 9]] += opacity * copy[[7, 9]]
    assert check(frames).doubled == (7, 9)


@pytest.mark.slow
@each_clip
def test_half_transparent_copy_in_every_frame_is_found(clip):
    (empty, character), (_, copy) = render_layers(clip, -0.15), render_layers(clip, 0.15)
    assert check(empty + character + 0.5 * copy).doubled
    assert check(empty + 0.5 * character + 0.5 * copy)


@each_clip
@pytest.mark.parametrize("opacity", slow_except([0.0, 0.4], 0.4))
def test_missing_character_is_found_in_exactly_its_frames(clip, opacity):
    empty, character = render_layers(clip)
    character[[0, 7, 8, 15]] *= opacity
    assert check(empty + character).missing == (0, 7, 8, 15)


def test_vanishing_before_reaching_the_edge_is_a_defect():
    empty, character = render_layers(("dog", ActionSegment("run"), "park", False))
    character[12:] = 0
    assert check(empty + character).missing == (12, 13, 14, 15)


def test_every_frame_of_an_empty_video_is_missing():
    empty, character = render_layers(CLIPS[0])
    assert check(empty + 0 * character) == Defects(missing=tuple(range(16)))
