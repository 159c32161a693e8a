"""Checks that the pixels of `sprites` clips match their ground truth and captions.

Opacity is measured from finished frames by rendering each clip on a dark and a bright background. A
covered pixel is the same in both, and an uncovered pixel differs as much as the backgrounds do.
"""

import itertools
from collections import Counter

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

from demo_t2v.synthetic.sprites.captions import parse_motion_phrase, write_caption
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    CELL,
    COLUMNS,
    MOTIONS,
    OBJECTS,
    SHEET,
    SPEEDS,
    render_background,
    render_clip,
    sample_trajectory,
)
from demo_t2v.synthetic.sprites.sampling import (
    is_held_out_pair,
    sample_sprite_clip,
    sample_static_clip,
)

SIDE = 64
things, motions, speeds = (st.sampled_from(sorted(x)) for x in (OBJECTS, MOTIONS, SPEEDS))
backgrounds, seeds = st.sampled_from(sorted(BACKGROUNDS)), st.integers(0, 2**32 - 1)
few_examples = settings(max_examples=12)


def opacity(thing, path, side=SIDE):
    """Measure the object's coverage of each pixel: (F, side, side)."""
    dark, bright = (
        render_clip(thing, b, path, side).astype(float) for b in ("at night", "in the snow")
    )
    gap = render_background("in the snow", side) - render_background("at night", side)
    return np.clip(1 - (bright - dark).sum(-1) / gap.sum(-1), 0, 1)


def centroids(alpha):
    """Return the centroids (F, 2) as (x, y), in fractions of the frame size."""
    grid = (np.arange(alpha.shape[-1]) + 0.5) / alpha.shape[-1]
    mass = alpha.sum((1, 2))
    return np.stack([(alpha.sum(1) @ grid) / mass, (alpha.sum(2) @ grid) / mass], axis=1)


def cell(thing):
    """Return the object's sprite from the sheet: (CELL, CELL, 4) in [0, 1]."""
    row, column = divmod(OBJECTS.index(thing), COLUMNS)
    sheet = np.asarray(Image.open(SHEET).convert("RGBA"))
    tile = sheet[row * CELL : (row + 1) * CELL, column * CELL : (column + 1) * CELL]
    return tile / 255.0


def count_reversals(values):
    """Count how often a curve changes direction."""
    return np.count_nonzero(np.diff(np.sign(np.diff(values))))


def test_objects_and_wordings_are_distinct():
    cells = np.stack([cell(thing) for thing in OBJECTS])
    assert (cells[..., 3].mean((1, 2)) > 0.15).all()
    colors = cells[..., :3] * cells[..., 3:]
    for one, other in itertools.combinations(range(len(OBJECTS)), 2):
        difference = np.abs(colors[one] - colors[other]).mean()
        assert difference > 0.05, (OBJECTS[one], OBJECTS[other])
    wordings = list(itertools.chain.from_iterable(MOTIONS.values()))
    assert len(set(wordings)) == len(wordings)


def test_a_fifth_of_the_pairs_is_held_out_across_all_objects_and_motions():
    table = np.array([[is_held_out_pair(thing, motion) for motion in MOTIONS] for thing in OBJECTS])
    assert abs(table.mean() - 0.2) < 0.005
    for axis in (0, 1):
        assert table.any(axis).all()
        assert not table.all(axis).any()


def test_emphasis_oversamples_an_object_or_a_motion():
    """Held-out pairs are still never sampled."""
    rng = np.random.default_rng(0)
    drawn = [sample_sprite_clip(rng, 8, 1, emphasis={"shakes": 4, "pig": 9}) for _ in range(1000)]
    assert not any(is_held_out_pair(clip.thing, clip.motion) for clip in drawn)
    # 4 in 21 and 9 in 40: 190 and 225 of 1000, within five standard deviations.
    for names, name, expected, others in (
        ([clip.motion for clip in drawn], "shakes", 190, MOTIONS),
        ([clip.thing for clip in drawn], "pig", 225, OBJECTS),
    ):
        count = Counter(names)
        assert count.keys() == set(others)
        assert abs(count.pop(name) - expected) < 66
        assert max(count.values()) < 90


def test_clips_are_deterministic_and_a_still_is_one_of_their_frames():
    one, same, other = (sample_sprite_clip(np.random.default_rng(seed)) for seed in (3, 3, 4))
    assert one.frames.dtype == np.uint8
    assert one.frames.shape == (16, 64, 64, 3)
    assert np.array_equal(one.frames, same.frames)
    assert one.caption == same.caption
    assert not np.array_equal(one.frames, other.frames)
    still = sample_sprite_clip(np.random.default_rng(3), still=True)
    assert still.frames.shape == (1, 64, 64, 3)
    shown = [i for i, frame in enumerate(one.frames) if np.array_equal(frame, still.frames[0])]
    assert still.truth.x[0] in one.truth.x[shown]
    assert (still.thing, still.motion) == (one.thing, one.motion)


@few_examples
@given(things, motions, speeds, seeds)
def test_pixels_match_the_ground_truth_trajectory(thing, motion, speed, seed):
    path = sample_trajectory(motion, speed, np.random.default_rng(seed))
    alpha = opacity(thing, path)
    sprite_alpha = cell(thing)[..., 3]
    offset = (
        centroids(sprite_alpha[None])[0] - 0.5
    )  # from the cell's center, as a fraction of the cell
    turn = np.radians(path.angle)
    x = path.x + path.size * (offset[0] * np.cos(turn) - offset[1] * np.sin(turn))
    y = path.y + path.size * (offset[0] * np.sin(turn) + offset[1] * np.cos(turn))
    reach = path.size * np.sqrt(0.5)
    inside = (np.minimum(path.x, path.y) > reach) & (np.maximum(path.x, path.y) < 1 - reach)
    distance = np.hypot(*(centroids(alpha) - np.stack([x, y], 1)).T) * SIDE  # pixels
    size = np.sqrt(alpha.mean((1, 2)) / sprite_alpha.mean())
    assert (distance[inside] < 0.5).all()
    assert (np.abs(size - path.size)[inside] * SIDE < 0.75).all()
    assert (size > 0.6 * path.size).all()  # the object never leaves the frame


@few_examples
@given(things, motions, speeds, backgrounds, seeds)
def test_clips_are_independent_of_the_resolution(thing, motion, speed, background, seed):
    path = sample_trajectory(motion, speed, np.random.default_rng(seed)).select_frame(7)
    small, large = (
        render_clip(thing, background, path, side)[0].astype(float) for side in (64, 128)
    )
    shrunk = large.reshape(64, 2, 64, 2, 3).mean((1, 3))
    assert np.abs(small - shrunk).mean() < 3  # out of 255


@pytest.mark.parametrize("speed", SPEEDS)
def test_trajectories_match_their_motion_names(speed):
    """Checking trajectories is enough, because another test shows that the pixels follow them."""
    paths = {name: sample_trajectory(name, speed, np.random.default_rng(0)) for name in MOTIONS}
    for motion, path in paths.items():
        names = motion.split("-")
        if names[0] in ("left", "right", "up", "down"):
            x, y = np.diff(path.x), np.diff(path.y)
            assert (np.sign(x) == ("right" in names) - ("left" in names)).all()
            assert (np.sign(y) == ("down" in names) - ("up" in names)).all()
            assert len(names) == 1 or np.abs(x) == pytest.approx(np.abs(y))

    fall = paths["falls"].y
    landed = np.argmax(fall == fall[-1])
    assert fall[0] < 0.4
    assert fall[-1] > 0.7
    assert (np.diff(fall[:landed], n=2) > 0).all()  # it accelerates

    bounce = paths["bounces"]
    assert count_reversals(bounce.y) >= 2
    assert np.ptp(bounce.y) > 0.3
    assert np.ptp(bounce.x) == 0

    for motion, sign in (("spins clockwise", 1), ("spins counter-clockwise", -1)):
        assert (sign * np.diff(paths[motion].angle) > 2).all()
    for motion, sign in (("grows", 1), ("shrinks", -1)):
        size = paths[motion].size
        assert (sign * np.diff(size) > 0).all()
        assert size.max() > 1.2 * size.min()

    circle = paths["circles"]
    x, y = circle.x - circle.x[0], circle.y - circle.y[0] - 0.2  # it starts at the top
    assert np.hypot(x, y) == pytest.approx(0.2)
    assert (x[:-1] * y[1:] - y[:-1] * x[1:] > 0).all()  # y down: clockwise is positive

    swing = paths["swings"]
    aside = swing.x - swing.x[0]
    assert aside.min() < -0.15
    assert aside.max() > 0.15
    assert swing.y[0] == swing.y.max()  # it is lowest in the middle

    shake = paths["shakes"]
    assert 0.05 < np.ptp(shake.x) < 0.2
    assert np.ptp(shake.y) == 0
    assert count_reversals(shake.x) >= 4
    assert all(np.ptp(values) == 0 for values in vars(paths["still"]).values())


def test_speed_adverbs_order_the_speeds():
    for motion in MOTIONS.keys() - {"still"}:
        fastest = []
        for speed in ("slowly", "", "quickly"):
            path = sample_trajectory(motion, speed, np.random.default_rng(5))
            pose = np.stack([path.x, path.y, path.size, path.angle / 90], 1)
            fastest.append(np.abs(np.diff(pose, axis=0)).sum(1).max())
        assert fastest == sorted(set(fastest))


def test_positive_angles_rotate_clockwise():
    path = sample_trajectory("spins clockwise", "", np.random.default_rng(1))
    alpha = opacity("guitar", path)
    grid = (np.arange(SIDE) + 0.5) / SIDE
    axes = []
    for frame, (cx, cy) in zip(alpha, centroids(alpha), strict=True):
        dx, dy = grid[None, :] - cx, grid[:, None] - cy
        xx, yy, xy = ((frame * d).sum() for d in (dx * dx, dy * dy, dx * dy))
        axes.append(np.degrees(np.arctan2(2 * xy, xx - yy)) / 2)  # y down: clockwise is positive
    turned = (np.diff(axes) + 90) % 180 - 90
    assert turned == pytest.approx(np.diff(path.angle), abs=4)


@few_examples
@given(things, motions, speeds, backgrounds, seeds)
def test_caption_names_the_object_motion_speed_and_background(
    thing, motion, speed, background, seed
):
    text = write_caption(thing, motion, speed, background, np.random.default_rng(seed))
    assert background in text
    assert thing in text
    assert any(wording in text for wording in MOTIONS[motion])
    assert (speed in text) if motion != "still" else ("slowly" not in text)
    assert "  " not in text
    words = text.split()
    article = words[words.index(thing.split()[0]) - 1]
    assert article in ("the", "an" if thing[0] in "aeiou" else "a")


def test_captions_vary_with_the_generator():
    """Without a generator, the caption uses the canonical wording."""
    written = write_caption("octopus", "up", "quickly", "at night")
    assert written == "an octopus moves up quickly at night"
    assert (
        write_caption("car", "still", "slowly", "on the sand") == "a car stands still on the sand"
    )
    rng = np.random.default_rng(0)
    written = {write_caption("duck", "up", "slowly", "in the sky", rng) for _ in range(200)}
    assert len(written) >= 12


def test_unknown_motion_or_speed_raises():
    rng = np.random.default_rng(0)
    with pytest.raises(KeyError):
        sample_trajectory("explodes", "", rng)
    with pytest.raises(ValueError):  # noqa: PT011 - raised by tuple.index
        sample_trajectory("falls", "briskly", rng)


def test_poses_cover_all_angles_and_name_no_motion():
    drawn = [sample_static_clip(np.random.default_rng(n), 16, 3) for n in range(400)]
    angles = np.array([clip.truth.angle[0] for clip in drawn])
    assert 0.25 < (angles == 0).mean() < 0.42
    assert np.histogram(angles[angles != 0], 6, (-180, 180))[0].min() > 20
    for clip in drawn:
        assert (clip.frames == clip.frames[:1]).all()
        article = "an" if clip.thing[0] in "aeiou" else "a"
        assert clip.caption == f"{article} {clip.thing} {clip.background}"


def test_motion_phrase_strips_the_object_and_background():
    for words, phrase in {
        "a car moves to the left slowly in the sky": "moves to the left slowly",
        "in the snow, the ice cream is swinging quickly": "is swinging quickly",
        "an octopus slowly turns clockwise on the sand": "slowly turns clockwise",
        "a duck at night": "",
    }.items():
        assert parse_motion_phrase(words) == phrase
    with pytest.raises(ValueError, match="is not a caption from the sprites dataset"):
        parse_motion_phrase("a horse runs")


@given(seeds)
def test_motion_phrase_of_any_caption_names_its_motion(seed):
    clip = sample_sprite_clip(np.random.default_rng(seed), 8, 1)
    phrase = parse_motion_phrase(clip.caption)
    assert any(wording in phrase for wording in MOTIONS[clip.motion])
    assert clip.thing not in phrase
