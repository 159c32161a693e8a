"""Tests the tracks, captions, sampling and latents of the `toys` dataset."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from demo_t2v.synthetic.toys.captions import CaptionWriter, load_word_lists
from demo_t2v.synthetic.toys.clips import ToyClips
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    CHARACTERS_FILE,
    GRID,
    SCENES,
    ActionSegment,
    compute_track,
    get_default_scene,
    get_loop_offsets,
    load_sprite,
    render_clip,
    render_scene,
)
from demo_t2v.synthetic.toys.sampling import is_held_out_pair, sample_toy_clip
from demo_t2v.training.config import ToysDatasetConfig
from demo_t2v.training.data.features import make_motion_ids_feature
from demo_t2v.training.tasks.pretrained import build_vocabulary


def test_every_action_stays_mostly_inside_the_frame() -> None:
    for name, figure in CHARACTERS.items():
        for action in figure.actions:
            track = compute_track(name, [ActionSegment(action)])
            seen = (track.x > 0) & (track.x < 1) & (track.y > -0.1) & (track.y < 1)
            assert seen.sum() >= 11, (name, action)


def test_character_faces_its_direction_and_moves_its_legs() -> None:
    for direction, sign in (("left", -1), ("right", 1)):
        track = compute_track("dog", [ActionSegment("walk", direction)])
        assert np.diff(track.x) == pytest.approx(sign * GRID)  # 4 pixels per frame at 128x128
        assert (track.width == -sign).all()  # the stored sprite faces left
        assert len(set(track.cell)) == 8  # every second sprite of the loop, twice
    still = compute_track("dog", [ActionSegment("stand")])
    assert len(set(still.cell)) == len(set(still.x)) == 1


def test_faster_character_moves_its_legs_faster() -> None:
    distances, phases, seen = [], [], set()
    for speed in ("slowly", "", "quickly"):
        track = compute_track("man", [ActionSegment("walk", "left", speed)])
        distances.append(track.x[0] - track.x[-1])
        phases.append((track.cell[2] - track.cell[0]) % 16)
        # The sprite depends only on the distance traveled, at every speed.
        distance = np.rint((track.x[0] - track.x) / GRID) % 8
        seen |= {*zip(distance, track.cell, strict=True)}
    assert distances == pytest.approx([7 * GRID, 15 * GRID, 30 * GRID])
    assert phases == [2, 4, 8]
    assert len(seen) == 8


def test_second_act_starts_where_the_first_ended() -> None:
    acts = [ActionSegment("walk", "right"), ActionSegment("jump", start=8)]
    track = compute_track("cat", acts)
    assert np.diff(track.x)[:8] == pytest.approx(GRID)
    assert np.diff(track.x)[8:] == pytest.approx(0)
    assert np.ptp(track.y[:8]) == pytest.approx(0)
    assert track.y[8:].min() < track.y[0] - 5 * GRID
    with pytest.raises(KeyError, match="dance"):
        compute_track("car", [ActionSegment("dance")])


def test_word_lists_match_the_characters_scenes_and_actions() -> None:
    known = load_word_lists()
    assert known.figures.keys() == CHARACTERS.keys()
    assert known.scenes.keys() == set(SCENES)
    actions = {action for figure in CHARACTERS.values() for action in figure.actions}
    assert known.actions.keys() == actions | {"move"}
    assert all(len(verb.split()) % 3 == 0 for verbs in known.actions.values() for verb in verbs)


def test_canonical_caption() -> None:
    acts = [ActionSegment("walk", "left", "slowly"), ActionSegment("jump", start=8)]
    caption = CaptionWriter().write_caption("elephant", acts, "snow", night=True)
    assert caption == "an elephant walks to the left slowly, then jumps in the snow at night"
    assert CaptionWriter().write_motion_prompt("ufo", ActionSegment("rise")) == "a ufo rises"


def test_trained_vocabulary_covers_the_captions() -> None:
    config = SimpleNamespace(base=None, datasets=(ToysDatasetConfig(type="toys"),))
    vocabulary = build_vocabulary(config)
    assert "a dog walks in the park" in vocabulary.prompts
    sampled = [sample_toy_clip(np.random.default_rng([1, number]), 8) for number in range(60)]
    captions = [text for clip in sampled for text in (clip.caption, *(m for _, m in clip.motions))]
    unknown = [each for caption in captions for each in vocabulary.find_unknown_words(caption)]
    assert len(unknown) < 12, unknown  # typos and plurals


def test_clips_depend_only_on_their_index() -> None:
    source = ToyClips(10, seed=5, resolution=32, frames=8)
    first, again, other = source.clip(3, 0), source.clip(3, 1), source.clip(4, 0)
    assert (first.frames == again.frames).all()
    assert first.caption == again.caption != other.caption
    assert first.frames.shape == (8, 32, 32, 3)
    assert first.motions[0][0] == 0


def test_same_acts_give_the_same_track() -> None:
    clips = [sample_toy_clip(np.random.default_rng([8, number]), 8) for number in range(400)]
    tracks: dict[object, list[float]] = {}
    for clip in clips:
        assert tracks.setdefault((clip.figure, clip.acts), list(clip.truth.x)) == list(clip.truth.x)
    assert len(tracks) < 350


def test_default_scene_is_used_if_the_caption_names_none() -> None:
    assert get_default_scene("dog", [ActionSegment("jump")]) == "park"
    assert (
        get_default_scene("man", [ActionSegment("walk"), ActionSegment("swim", start=8)]) == "sea"
    )
    named = load_word_lists().scenes
    clips = [sample_toy_clip(np.random.default_rng([9, number]), 8) for number in range(300)]
    unexplained = [
        clip
        for clip in clips
        if not any(wording in clip.caption for wording in named[clip.scene])
        and clip.scene != get_default_scene(clip.figure, clip.acts)
    ]
    assert len(unexplained) < 9, unexplained  # typos in the scene name


def test_animals_sit_with_their_heads_up() -> None:
    for direction, sign in (("left", 1), ("right", -1)):
        track = compute_track("cat", [ActionSegment("sit", direction)])
        assert (track.angle * sign > 10).all()
        assert np.ptp(track.x) == 0


def test_precomputed_latents_are_thumbnails_of_the_frames() -> None:
    full = ToyClips(1, seed=4, resolution=64, frames=8).clip(0, 0)
    small = ToyClips(1, seed=4, resolution=64, frames=8, small_pictures=8).clip(0, 0)
    assert (small.caption, small.motions, full.latents) == (full.caption, full.motions, None)
    assert small.latents is not None
    assert small.latents.shape == (7, 8, 8, 8)
    colors, opacity, scene = np.split(small.latents, [3, 4])
    composite = colors / 4.5 + scene / 1.5 * (1 - opacity / 3)
    cells = full.frames.reshape(8, 8, 8, 8, 8, 3).mean(axis=(2, 4)) / 127.5 - 1
    assert np.abs(composite - cells.transpose(3, 0, 1, 2)).mean() < 0.02


def test_sprite_is_rendered_at_the_track_position() -> None:
    track = compute_track("car", [ActionSegment("stand")])[:1]
    frame = render_clip(track, "snow", False, 64)[0].astype(float)
    changed = np.abs(frame - render_scene("snow", False, 64)).max(axis=-1) > 30
    rows, columns = np.nonzero(changed)
    assert columns.mean() / 64 == pytest.approx(track.x[0], abs=0.03)
    assert rows.max() / 64 == pytest.approx(track.y[0] + 0.42 * 0.5, abs=0.04)  # the wheels


def test_held_out_pairs_are_never_sampled() -> None:
    pairs = [(name, action) for name, figure in CHARACTERS.items() for action in figure.actions]
    held = [pair for pair in pairs if is_held_out_pair(*pair)]
    assert 0.08 < len(held) / len(pairs) < 0.25
    sampled = [sample_toy_clip(np.random.default_rng([0, number]), 8) for number in range(120)]
    seen = {(clip.figure, act.action) for clip in sampled for act in clip.acts}
    assert not seen & set(held)
    assert len(seen) > 60
    followed = {act.action for clip in sampled for act in clip.acts[:-1]}
    assert len(followed) > 8
    assert not followed & {"rise", "nearer", "away"}  # these would change the size or height


def test_people_and_their_unique_loops_are_oversampled() -> None:
    clips = [sample_toy_clip(np.random.default_rng([1, n]), 8, 4) for n in range(1500)]
    people = [clip.acts[0].action for clip in clips if clip.figure in ("man", "woman", "person")]
    assert 0.37 < len(people) / len(clips) < 0.46  # 15 of 36
    for often in ("run", "ride", "play"):
        assert people.count(often) > 1.8 * people.count("sit")  # three times, on average


def test_sheet_has_a_sprite_for_each_phase() -> None:
    last = max(get_loop_offsets().values())
    assert CHARACTERS_FILE.stat().st_size < 3_000_000
    for cell in (0, last):
        assert np.asarray(load_sprite(cell)[0])[..., 3].max() > 250


def test_each_frame_gets_the_motion_prompt_of_its_act(monkeypatch: pytest.MonkeyPatch) -> None:
    from demo_t2v.training.data import features

    text = features.FeatureSpec(
        "tokens", "", lambda: lambda clip: torch.tensor([len(clip.caption)])
    )
    monkeypatch.setattr(features, "make_token_ids_feature", lambda _: text)
    source = ToyClips(40, resolution=8)
    clip = next(each for each in map(source.clip, range(40), range(40)) if len(each.motions) == 2)
    (_, first), (start, second) = clip.motions
    rows = make_motion_ids_feature(None).load()(clip)  # type: ignore[arg-type]
    assert rows.flatten().tolist() == [len(first)] * start + [len(second)] * (16 - start)
