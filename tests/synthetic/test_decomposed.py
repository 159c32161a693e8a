"""Tests the `toys` clips whose content and motion prompts carry separate information."""

from __future__ import annotations

import re
from collections import Counter, defaultdict

import numpy as np
import pytest

from demo_t2v.synthetic.toys.captions import load_word_lists
from demo_t2v.synthetic.toys.decomposed import OPEN_SCENES, sample_decomposed_clip
from demo_t2v.synthetic.toys.sampling import is_held_out_pair

ACTIONS = ("jump", "dance", "sit", "swim", "fall")
"""Actions of a dog that share no verb with another action."""


@pytest.fixture(scope="module")
def clips():
    rngs = (np.random.default_rng([0, index]) for index in range(1200))
    return [sample_decomposed_clip(rng, 4, figures=["dog"]) for rng in rngs]


def mentions(text: str, phrases) -> bool:
    return re.search(rf"\b({'|'.join(phrases)})\b", text) is not None


def names_action(text: str, action: str) -> bool:
    verbs = [entry.split() for entry in load_word_lists().actions[action]]
    forms = [" ".join(form) for verb in verbs for form in np.split(np.array(verb), 3)]
    return mentions(text, forms)


@pytest.mark.slow
def test_action_in_the_caption_is_independent_of_the_clip(clips):
    named = {True: [], False: []}
    for clip in clips:
        for action in ACTIONS:
            is_shown = any(act.action == action for act in clip.acts)
            named[is_shown].append(names_action(clip.caption, action))
    assert np.mean(named[False]) > 0.04
    assert np.mean(named[True]) == pytest.approx(np.mean(named[False]), abs=0.04)


def test_motion_prompts_describe_the_clip(clips):
    named = {True: [], False: []}
    for clip in clips:
        for act in clip.acts:
            prompt = [text for start, text in clip.motions if start <= act.start][-1]
            for action in ACTIONS:
                if action == act.action or all(action != other.action for other in clip.acts):
                    named[action == act.action].append(names_action(prompt, action))
        starts = [act.start for act in clip.acts]
        if [start for start, _ in clip.motions] != starts:
            assert starts == [0, 8]  # a single "..., then ..." prompt
    assert np.mean(named[True]) > 0.97  # the rest have typos
    assert np.mean(named[False]) < 0.01


def test_open_scene_varies_and_named_scene_is_shown(clips):
    open_scenes, wrong = Counter(), 0
    for clip in clips:
        named = [
            name
            for name, phrases in load_word_lists().scenes.items()
            if mentions(clip.caption, phrases)
        ]
        wrong += bool(named) and clip.scene not in named
        open_scenes[clip.scene] += not named
    assert wrong == 0
    assert all(open_scenes[scene] > 25 for scene in OPEN_SCENES["park"])


def test_direction_is_right_unless_the_motion_prompt_names_one(clips):
    shown = defaultdict(list)
    for clip in clips:
        if len(clip.acts) == 1 and clip.acts[0].action in ("walk", "run"):
            # The last direction word is the destination, as in "from left to right".
            named = ["", *re.findall("left|right", clip.motions[0][1])][-1]
            shown[named].append(clip.truth.x[-1] > clip.truth.x[0])
    assert np.mean(shown[""]) > 0.95
    assert np.mean(shown["left"]) < 0.05
    assert np.mean(shown["right"]) > 0.95


def test_held_out_pairs_are_never_shown():
    clips = [sample_decomposed_clip(np.random.default_rng(seed), 4) for seed in range(200)]
    assert not any(is_held_out_pair(clip.figure, act.action) for clip in clips for act in clip.acts)


def test_some_clips_reverse_direction(clips):
    turns = Counter(
        (np.sign(x[7] - x[0]), np.sign(x[15] - x[8])) for x in (clip.truth.x for clip in clips)
    )
    assert turns[-1, 1] > 25
    assert turns[1, -1] > 25


def test_balanced_clips_face_left_about_as_often_as_right() -> None:
    def sample(balanced: bool) -> list:
        rngs = (np.random.default_rng(seed) for seed in range(150))
        return [sample_decomposed_clip(rng, 8, 16, ["cat"], balanced) for rng in rngs]

    plain, balanced = sample(False), sample(True)
    before, after = (
        np.mean([clip.acts[0].direction == "left" for clip in clips]) for clips in (plain, balanced)
    )
    assert before < 0.25 < 0.33 < after < 0.6
    assert not any(clip.needs_motion_prompt for clip in plain)
    for clip in balanced:
        assert not any(is_held_out_pair("cat", act.action) for act in clip.acts)
        assert clip.needs_motion_prompt or clip.acts[0].direction != "left"


def test_p_open_scene_sets_how_many_captions_name_no_scene() -> None:
    def count_open_scenes(probability: float | None) -> int:
        rngs = (np.random.default_rng(seed) for seed in range(100))
        clips = (sample_decomposed_clip(rng, 8, 16, ["cat"], False, probability) for rng in rngs)
        return sum(
            not re.search(r"\b(in|on|at|by|through|across|over) (the|a) ", clip.caption)
            for clip in clips
        )

    assert count_open_scenes(0.05) < 15 < count_open_scenes(None) < 45 < 80 < count_open_scenes(1)
