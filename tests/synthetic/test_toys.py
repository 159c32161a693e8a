"""The world `toys`: figures whose legs keep time with their path, and captions for them."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from demo_t2v.synthetic.toys.captions import Writer, words
from demo_t2v.synthetic.toys.clips import ToyClips
from demo_t2v.synthetic.toys.renderer import (
    FIGURES,
    FIGURES_FILE,
    GRID,
    SCENES,
    Act,
    background,
    first_cells,
    home,
    perform,
    picture,
    render,
)
from demo_t2v.synthetic.toys.sampling import draw_clip, held_out
from demo_t2v.training.config import ToysDataset
from demo_t2v.training.data.features import motions_feature
from demo_t2v.training.tasks.pretrained import seen_words


def test_each_figure_can_do_its_actions_where_anybody_looks() -> None:
    for name, figure in FIGURES.items():
        for action in figure.actions:
            track = perform(name, [Act(action)])
            seen = (track.x > 0) & (track.x < 1) & (track.y > -0.1) & (track.y < 1)
            assert seen.sum() >= 11, (name, action)


def test_who_goes_to_the_left_looks_there_and_moves_the_legs() -> None:
    for direction, sign in (("left", -1), ("right", 1)):
        track = perform("dog", [Act("walk", direction)])
        assert np.diff(track.x) == pytest.approx(sign * GRID)  # four of 128 pixels in each frame
        assert (track.width == -sign).all()  # the picture looks to the left
        assert len(set(track.cell)) == 8  # every second picture of the step, twice
    still = perform("dog", [Act("stand")])
    assert len(set(still.cell)) == len(set(still.x)) == 1


def test_a_faster_figure_moves_its_legs_faster() -> None:
    ways, phases, seen = [], [], set()
    for speed in ("slowly", "", "quickly"):
        track = perform("man", [Act("walk", "left", speed)])
        ways.append(track.x[0] - track.x[-1])
        phases.append((track.cell[2] - track.cell[0]) % 16)
        # The picture follows from the way: feet are always at the same places.
        way = np.rint((track.x[0] - track.x) / GRID) % 8
        seen |= {*zip(way, track.cell, strict=True)}
    assert ways == pytest.approx([7 * GRID, 15 * GRID, 30 * GRID])
    assert phases == [2, 4, 8]
    assert len(seen) == 8


def test_a_second_act_begins_where_the_first_one_ended() -> None:
    acts = [Act("walk", "right"), Act("jump", start=8)]
    track = perform("cat", acts)
    assert np.diff(track.x)[:8] == pytest.approx(GRID)
    assert np.diff(track.x)[8:] == pytest.approx(0)
    assert np.ptp(track.y[:8]) == pytest.approx(0)
    assert track.y[8:].min() < track.y[0] - 5 * GRID
    with pytest.raises(KeyError, match="dance"):
        perform("car", [Act("dance")])


def test_all_words_are_for_something_that_is_there() -> None:
    known = words()
    assert known.figures.keys() == FIGURES.keys()
    assert known.scenes.keys() == set(SCENES)
    done = {action for figure in FIGURES.values() for action in figure.actions}
    assert known.actions.keys() == done | {"move"}
    assert all(len(verb.split()) % 3 == 0 for verbs in known.actions.values() for verb in verbs)


def test_the_plainest_caption() -> None:
    acts = [Act("walk", "left", "slowly"), Act("jump", start=8)]
    caption = Writer().caption("elephant", acts, "snow", night=True)
    assert caption == "an elephant walks to the left slowly, then jumps in the snow at night"
    assert Writer().motion("ufo", Act("rise")) == "a ufo rises"


def test_a_model_of_the_world_knows_all_words_of_its_captions() -> None:
    config = SimpleNamespace(base=None, datasets=(ToysDataset(type="toys"),))
    vocabulary = seen_words(config)
    assert "a dog walks in the park" in vocabulary.prompts
    drawn = [draw_clip(np.random.default_rng([1, number]), 8) for number in range(60)]
    captions = [text for clip in drawn for text in (clip.caption, *(m for _, m in clip.motions))]
    unknown = [each for caption in captions for each in vocabulary.unknown(caption)]
    assert len(unknown) < 12, unknown  # words that are mistyped, and plurals


def test_clips_are_a_function_of_their_number() -> None:
    source = ToyClips(10, seed=5, resolution=32, frames=8)
    first, again, other = source.clip(3, 0), source.clip(3, 1), source.clip(4, 0)
    assert (first.frames == again.frames).all()
    assert first.caption == again.caption != other.caption
    assert first.frames.shape == (8, 32, 32, 3)
    assert first.motions[0][0] == 0


def test_a_text_has_one_clip() -> None:
    clips = [draw_clip(np.random.default_rng([8, number]), 8) for number in range(400)]
    tracks: dict[object, list[float]] = {}
    for clip in clips:
        assert tracks.setdefault((clip.figure, clip.acts), list(clip.truth.x)) == list(clip.truth.x)
    assert len(tracks) < 350


def test_a_figure_is_at_home_where_no_text_names_a_scene() -> None:
    assert home("dog", [Act("jump")]) == "park"
    assert home("man", [Act("walk"), Act("swim", start=8)]) == "sea"
    named = words().scenes
    clips = [draw_clip(np.random.default_rng([9, number]), 8) for number in range(300)]
    silent = [
        clip
        for clip in clips
        if not any(wording in clip.caption for wording in named[clip.scene])
        and clip.scene != home(clip.figure, clip.acts)
    ]
    assert len(silent) < 9, silent  # words that are mistyped


def test_animals_sit_with_their_heads_up() -> None:
    for direction, sign in (("left", 1), ("right", -1)):
        track = perform("cat", [Act("sit", direction)])
        assert (track.angle * sign > 10).all()
        assert np.ptp(track.x) == 0


def test_small_pictures_of_a_clip_are_its_frames() -> None:
    whole = ToyClips(1, seed=4, resolution=64, frames=8).clip(0, 0)
    small = ToyClips(1, seed=4, resolution=64, frames=8, small_pictures=8).clip(0, 0)
    assert (small.caption, small.motions, whole.latents) == (whole.caption, whole.motions, None)
    assert small.latents is not None
    assert small.latents.shape == (7, 8, 8, 8)
    colours, opacity, scene = np.split(small.latents, [3, 4])
    pictures = colours / 4.5 + scene / 1.5 * (1 - opacity / 3)
    cells = whole.frames.reshape(8, 8, 8, 8, 8, 3).mean(axis=(2, 4)) / 127.5 - 1
    assert np.abs(pictures - cells.transpose(3, 0, 1, 2)).mean() < 0.02


def test_a_picture_is_drawn_where_the_track_says() -> None:
    track = perform("car", [Act("stand")])[:1]
    frame = render(track, "snow", False, 64)[0].astype(float)
    changed = np.abs(frame - background("snow", False, 64)).max(axis=-1) > 30
    rows, columns = np.nonzero(changed)
    assert columns.mean() / 64 == pytest.approx(track.x[0], abs=0.03)
    assert rows.max() / 64 == pytest.approx(track.y[0] + 0.42 * 0.5, abs=0.04)  # the wheels


def test_held_out_pairs_are_not_drawn() -> None:
    pairs = [(name, action) for name, figure in FIGURES.items() for action in figure.actions]
    held = [pair for pair in pairs if held_out(*pair)]
    assert 0.08 < len(held) / len(pairs) < 0.25
    drawn = [draw_clip(np.random.default_rng([0, number]), 8) for number in range(120)]
    seen = {(clip.figure, act.action) for clip in drawn for act in clip.acts}
    assert not seen & set(held)
    assert len(seen) > 60
    followed = {act.action for clip in drawn for act in clip.acts[:-1]}
    assert len(followed) > 8
    assert not followed & {"rise", "nearer", "away"}  # else all actions come in many sizes


def test_people_are_drawn_often_and_most_in_what_only_one_loop_shows() -> None:
    clips = [draw_clip(np.random.default_rng([1, n]), 8, 4) for n in range(1500)]
    people = [clip.acts[0].action for clip in clips if clip.figure in ("man", "woman", "person")]
    assert 0.37 < len(people) / len(clips) < 0.46  # 15 of 36
    for often in ("run", "ride", "play"):
        assert people.count(often) > 1.8 * people.count("sit")  # three times, on average


def test_the_sheet_has_a_picture_for_each_phase() -> None:
    last = max(first_cells().values())
    assert FIGURES_FILE.stat().st_size < 3_000_000
    for cell in (0, last):
        assert np.asarray(picture(cell)[0])[..., 3].max() > 250


def test_each_frame_has_the_text_of_its_act(monkeypatch: pytest.MonkeyPatch) -> None:
    from demo_t2v.training.data import features

    text = features.Feature("tokens", "", lambda: lambda clip: torch.tensor([len(clip.caption)]))
    monkeypatch.setattr(features, "tokens_feature", lambda _: text)
    source = ToyClips(40, resolution=8)
    clip = next(each for each in map(source.clip, range(40), range(40)) if len(each.motions) == 2)
    (_, first), (start, second) = clip.motions
    rows = motions_feature(None).load()(clip)  # type: ignore[arg-type]
    assert rows.flatten().tolist() == [len(first)] * start + [len(second)] * (16 - start)
