"""Tests the `sprites` classifier on rendered clips and on corrupted ones."""

import numpy as np
import pytest
from PIL import Image, ImageFilter

from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.synthetic.scene import compute_area_weights
from demo_t2v.synthetic.sprites.classifier import classify_video, estimate_scene
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    OBJECTS,
    SPEEDS,
    Trajectory,
    render_background,
    render_clip,
    render_sprite,
    sample_trajectory,
)

FRAMES = 8  # the minimum that distinguishes all motions


def path(x=0.5, y=0.5, size=0.43, angle=0.0):
    return Trajectory(*(np.broadcast_to(np.asarray(v, float), FRAMES) for v in (x, y, size, angle)))


def clip(thing, motion, speed="", background="in the sky", side=64, seed=1):
    track = sample_trajectory(motion, speed, np.random.default_rng(seed), FRAMES)
    return render_clip(thing, background, track, side)


def classify(frames):
    """Return the object and the motion in a video, or in a single image held still."""
    frames = np.clip(np.asarray(frames) + 0.5, 0, 255).astype(np.uint8)
    found = classify_video(np.broadcast_to(frames, (FRAMES, *frames.shape[-3:])))
    return found.thing, found.motion


def test_every_motion_is_recognized():
    """Uses blurred, noisy and tinted clips of several objects at two resolutions."""
    for number, motion in enumerate(MOTIONS):
        thing, speed = OBJECTS[number], SPEEDS[number % len(SPEEDS)]
        background = list(BACKGROUNDS)[number % len(BACKGROUNDS)]
        side = 64 * (1 + number % 2)
        blur = ImageFilter.GaussianBlur(side / 80)
        frames = clip(thing, motion, speed, background, side, seed=number)
        soft = np.stack([Image.fromarray(frame).filter(blur) for frame in frames])
        rng = np.random.default_rng(number)
        tint, noise = rng.uniform(-8, 8, 3), rng.normal(size=frames.shape) * 10
        assert classify(soft + tint + noise) == (thing, motion)


def test_renderer_and_classifier_match_the_recorded_values():
    """If these values change, increment BENCHMARK_VERSION."""
    for number, color, share, in_fog, deviation in (
        (6, (165.1, 193.46, 223.8), 0.9939, 0.5854, 0.301),
        (9, (41.94, 43.31, 83.19), 0.9998, 0.423, 0.042),
    ):
        prompt = list_prompts(number + 1, 0)[number]
        track = sample_trajectory(prompt.motion, prompt.speed, np.random.default_rng(prompt.seed))
        frames = render_clip(prompt.thing, prompt.background, track, 64)
        assert frames.mean(axis=(0, 1, 2)) == pytest.approx(color, abs=0.05)
        found = classify_video(frames)
        assert (found.thing, found.motion) == (prompt.thing, prompt.motion)
        assert found.share.mean() == pytest.approx(share, abs=1e-3)
        assert found.deviation == pytest.approx(deviation, abs=5e-3)
        foggy = classify_video((frames * 0.5 + 64).astype(np.uint8))
        assert foggy.thing is None
        assert foggy.share.mean() == pytest.approx(in_fog, abs=1e-3)


def test_track_follows_the_object():
    u = np.linspace(0, 1, FRAMES)
    truth = path(0.4 + 0.2 * u, 0.55 - 0.1 * u, 0.36 + 0.15 * u, 100 * u)
    found = classify_video(render_clip("car", "at night", truth, 64))
    assert found.background == "at night"
    for axis, tolerance in (("x", 0.01), ("y", 0.01), ("size", 0.01), ("angle", 3)):
        assert getattr(found.track, axis) == pytest.approx(getattr(truth, axis), abs=tolerance)


def test_unknown_trajectories_match_no_motion():
    rng = np.random.default_rng(0)
    u = np.linspace(0, 1, FRAMES)
    for odd in (
        path(x=np.where(u < 0.5, 0.3, 0.7)),
        path(x=rng.uniform(0.3, 0.7, FRAMES), y=rng.uniform(0.3, 0.7, FRAMES)),
        path(angle=rng.uniform(0, 360, FRAMES)),
        path(angle=180.0),
        path(x=0.3 + 0.4 * u, angle=230 * u),
        path(size=0.4 + 0.12 * np.sin(18 * u)),
    ):
        assert classify(render_clip("car", "in the snow", odd, 64)) == ("car", None)


def test_frame_order_matters():
    frames = clip("rocket", "up")
    assert classify(frames[::-1]) == ("rocket", "down")
    assert classify(frames[np.random.default_rng(2).permutation(FRAMES)]) == ("rocket", None)


def test_backgrounds_and_noise_contain_no_object():
    rng = np.random.default_rng(0)
    snow = render_background("in the snow", 64)
    assert classify(snow) == (None, None)
    for background, noise in ((128, 74), (snow, 20)):
        assert classify(background + noise * rng.normal(size=(FRAMES, 64, 64, 3))) == (None, None)


def test_solid_ellipse_of_the_same_color_is_rejected():
    at = (np.arange(64) + 0.5) / 64 - 0.5
    inside = ((at[:, None] / 0.22) ** 2 + (at / 0.16) ** 2 < 1)[..., None]
    for thing in ("pear", "frog", "bus"):
        sprite = render_sprite(thing, 0.5, 0.5, 0.43, 0, 64).astype(float)
        color = sprite[..., :3].sum((0, 1)) / (sprite[..., 3].sum() / 255)
        image = np.where(inside, color, render_background("in the sky", 64))
        assert classify(image) == (None, None)


def test_two_objects_are_rejected():
    for pair in (("car", "fish"), ("pear", "pear")):
        image = render_background("on the grass", 64)
        for thing, x in zip(pair, (0.25, 0.75), strict=True):
            sprite = render_sprite(thing, x, 0.5, 0.4, 0, 64).astype(float)
            image = image * (1 - sprite[..., 3:] / 255) + sprite[..., :3]
        assert classify(image) == (None, None)


def test_object_that_turns_into_another_is_rejected():
    """Covers a cut, a cross-fade, and a constant blend."""
    first, second = (clip(thing, "right").astype(float) for thing in ("strawberry", "balloon"))
    share = np.linspace(0, 1, FRAMES)[:, None, None, None]
    for second_share in (share > 0.5, share, 0.5):
        assert classify(first * (1 - second_share) + second * second_share) == (None, None)


def test_flicker_is_rejected_but_one_missing_frame_is_tolerated():
    frames = clip("key", "left")
    flicker = frames.copy()
    flicker[::3] = frames[5] = render_background("in the sky", 64)
    assert classify(flicker) == (None, None)
    assert classify(frames) == ("key", "left")


def test_invalid_shapes_and_dtypes_are_rejected():
    for shape in ((16, 64, 64), (16, 64, 31, 3), (16, 64, 64, 4), (0, 64, 64, 3)):
        with pytest.raises(EvaluationError, match="at least 32"):
            estimate_scene(np.zeros(shape, np.uint8))
    with pytest.raises(EvaluationError, match="float64"):
        estimate_scene(np.zeros((16, 64, 64, 3)))


def test_frames_are_downscaled_by_area_averaging():
    assert compute_area_weights(3, 2) * 3 == pytest.approx(np.array([[2, 1, 0], [0, 1, 2]]))
    assert compute_area_weights(2, 4) == pytest.approx(np.repeat(np.eye(2), 2, axis=0))
    frame = np.zeros((48, 80, 3), np.uint8)
    frame[:, 16:17] = 255  # first column of the center crop; each bin is 1.5 pixels wide
    pixels = estimate_scene(frame[None]).pixels
    assert pixels[0, :, 0] == pytest.approx(np.full((32, 3), 2 / 3))
    assert not pixels[0, :, 1:].any()
