"""The prompts and the scoring of `benchmarks/motion_control.py`."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.motion_control import (
    ROWS,
    BenchmarkCase,
    classify_case,
    count_distinct_variations,
    make_cases,
    summarize_cases,
)

from demo_t2v.synthetic.dataset import get_dataset
from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track, render_clip
from demo_t2v.synthetic.toys.sampling import is_held_out_pair


def judge_rendered(case: BenchmarkCase, acts=(), character="", scene=""):
    """Judge a rendered clip of the case, optionally with other actions, character or scene."""
    track = compute_track(character or case.character, acts or case.acts)
    return classify_case(case, render_clip(track, scene or case.scene or "park", case.night, 64))


@pytest.mark.parametrize("row", ["plain", "contradiction", "timeline"])
def test_prompts_cover_the_dataset(row):
    toys, cases = get_dataset("toys"), make_cases(row, 100, seed=0)
    acts = [(case.character, act) for case in cases for act in case.acts]
    assert {case.character for case in cases} == set(toys.characters)
    assert {act.action for _, act in acts} == set(toys.actions)
    assert {act.direction for _, act in acts} == {"", "left", "right"}
    assert any(is_held_out_pair(character, act.action) for character, act in acts)
    assert {bool(case.scene) for case in cases} == {False, True}
    vocabulary = toys.build_vocabulary()
    assert not any(vocabulary.find_unknown_words(case.prompt) for case in cases)


def test_prompts_depend_only_on_the_row_and_the_seed():
    for row in set(ROWS) - {"seeds"}:
        assert make_cases(row, 30, 1)[:10] == make_cases(row, 10, 1) != make_cases(row, 10, 2)
    assert make_cases("branch-off", 10, 1) == make_cases("plain", 10, 1)
    assert [case.prompt for case in make_cases("seeds", 100, 1)] == ["a dog runs"] * 8


@pytest.mark.slow
def test_following_the_content_verb_fails_a_contradiction():
    for case in make_cases("contradiction", 4, seed=0):
        assert judge_rendered(case).is_correct, case
        assert not judge_rendered(case, [ActionSegment(case.distractor)]).shows_actions, case


def test_traveling_does_not_count_as_standing():
    case = BenchmarkCase("a car stands", "", "car", (ActionSegment("stand"),))
    assert not judge_rendered(case, [ActionSegment("drive", speed="slowly")]).is_correct


def test_timeline_needs_both_actions_in_order_and_the_named_direction():
    case = BenchmarkCase(
        "a dog", "", "dog", (ActionSegment("run", "left"), ActionSegment("jump", start=8))
    )
    assert judge_rendered(case).is_correct
    for acts in (
        [ActionSegment("run", "left")],
        [ActionSegment("jump"), ActionSegment("run", "left", start=8)],
        [ActionSegment("run", "right"), ActionSegment("jump", start=8)],
    ):
        assert not judge_rendered(case, acts).is_correct


def test_branch_off_metrics_are_relative_to_the_recognized_videos():
    case = BenchmarkCase("a dog jumps in the park", "", "dog", (ActionSegment("jump"),), "park")
    correct, walking = judge_rendered(case), judge_rendered(case, [ActionSegment("walk")])
    standing, other = (
        judge_rendered(case, [ActionSegment("stand")]),
        judge_rendered(case, character="cat"),
    )
    metrics = summarize_cases(
        {"plain": [correct], "branch-off": [correct, walking, standing, other]}
    )
    expected = {
        "plain prompt: character and action correct": (1, 1),
        "branch off: character recognized": (3, 4),
        "branch off, of those: moving": (2, 3),
        "branch off, of those: doing the requested action": (1, 3),
        "branch on: doubled or missing character": (0, 1),
        "branch off: doubled or missing character": (0, 4),
    }
    assert {key: (metrics[key].right, metrics[key].count) for key in expected} == expected


def test_only_recognized_videos_with_another_scene_or_direction_are_distinct():
    case = make_cases("seeds", 8, 0)[0]
    park = judge_rendered(case)
    left, beach = (
        judge_rendered(case, [ActionSegment("run", "left")]),
        judge_rendered(case, scene="beach"),
    )
    wrong = replace(judge_rendered(case, scene="snow"), case=replace(case, character="cat"))
    assert count_distinct_variations([park, park]) == 1
    assert count_distinct_variations([park, park, left, beach, wrong]) == 3
