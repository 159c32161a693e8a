"""Tests the `toys` classifier and benchmark prompts on rendered clips."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageFilter

from demo_t2v.core.errors import EvaluationError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.synthetic.score import VideoScore, compute_accuracies, read_report
from demo_t2v.evaluation.synthetic.toy_prompts import ToyPrompt, list_toy_prompts
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track, render_clip, render_scene
from helpers.in_process import run

WALK = ToyPrompt("1", "a dog walks left", "dog", "walk", "", "park", False, 3, "left")


@pytest.mark.slow
def test_rendered_clips_match_only_their_own_prompt() -> None:
    """The clips are blurred and noisy, like generated videos."""
    prompts = list_toy_prompts(14, 4)
    assert [prompt.held_out for prompt in prompts] == [False] * 14 + [True] * 4
    rng = np.random.default_rng(0)
    for prompt in prompts:
        soft = [
            Image.fromarray(frame).filter(ImageFilter.GaussianBlur(1.5))
            for frame in prompt.render_video(16, 128)
        ]
        noisy = np.stack(soft) + rng.normal(size=(16, 128, 128, 3)) * 8
        seen = prompt.classify_video(np.clip(noisy, 0, 255).astype(np.uint8))
        assert all(VideoScore.from_metrics(prompt, seen).criteria_met.values()), (prompt, seen)
        other = ToyPrompt(**vars(prompt) | {"thing": "?", "motion": "?", "background": "?"})
        assert not any(VideoScore.from_metrics(other, seen).criteria_met.values())


def test_direction_and_scene_count_only_if_requested() -> None:
    frames = WALK.render_video(16, 64)
    assert WALK.classify_video(frames)["seen_motion"] == "walk"
    other = replace(WALK, direction="right").render_video(16, 64)
    assert WALK.classify_video(other)["seen_motion"] == "walk to the right"
    anything = ToyPrompt("1", "a dog", "dog", "", "", "", False, 3)
    assert all(
        VideoScore.from_metrics(anything, anything.classify_video(frames)).criteria_met.values()
    )


def test_each_segment_is_classified_separately() -> None:
    acts = [ActionSegment("run", "right"), ActionSegment("jump", start=7)]
    track = compute_track("cat", acts)
    found = classify_toys(render_clip(track, "beach", night=True, resolution=64), [0, 7])
    assert (found.figure, found.scene, found.night) == ("cat", "beach", True)
    assert [(part.act.action, part.act.direction) for part in found.acts] == [
        ("run", "right"),
        ("jump", ""),
    ]


def test_empty_scene_has_no_character() -> None:
    empty = render_scene("city", False, 64).astype(np.uint8)
    found = classify_toys(np.broadcast_to(empty, (8, *empty.shape)))
    assert (found.figure, found.acts, found.scene) == (None, [], "city")
    seen = WALK.classify_video(np.broadcast_to(empty, (8, *empty.shape)))
    assert (seen["seen_thing"], seen["seen_motion"], seen["deviation"]) == (None, None, None)
    with pytest.raises(EvaluationError, match="Cannot classify a video"):
        classify_toys(np.zeros((8, 16, 16, 3), np.uint8))


@pytest.mark.parametrize("command", [("sprites", "--world", "toys"), ("synthetic",)])
def test_cli_scores_a_folder_of_videos(tmp_path: Path, command: tuple[str, ...]) -> None:
    for prompt in list_toy_prompts(2, 0):
        write_video(prompt.render_video(16, 64), tmp_path / f"{prompt.id}.mp4", 8, "mp4")
    pairs = ("--trained", 2, "--held-out", 0)
    done = run(tmp_path, "evaluate", *command, "--videos", ".", *pairs, "--out", "r.json")
    assert (done.returncode, done.stderr) == (0, "")
    assert (
        compute_accuracies(read_report(tmp_path / "r.json").subjects[0].videos)["both"].right == 2
    )


@pytest.mark.slow
def test_too_many_prompts_raise_an_error_that_names_the_limit() -> None:
    with pytest.raises(EvaluationError, match=r"Pass --held-out \d+ or fewer") as error:
        list_toy_prompts(0, 5000)
    limit = int(str(error.value).split()[-3])
    assert len({prompt.prompt for prompt in list_toy_prompts(0, limit)}) == limit > 500
