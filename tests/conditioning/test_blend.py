"""Tests for parsing, validating and weighting motion prompt blends."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.conditioning.blend import Blend, parse_blend
from demo_t2v.conditioning.motion_text import as_motion_prompts
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.core.errors import MotionPromptError


@pytest.mark.parametrize(
    ("text", "prompts", "weights"),
    [
        ("falls:0.7 + spins clockwise:0.3", ("falls", "spins clockwise"), (0.7, 0.3)),
        ("falls:1->0 + rises:0->1", ("falls", "rises"), ((1, 0), (0, 1))),
        (" falls: 1 -> 0+rises:-.5 ", ("falls", "rises"), ((1, 0), -0.5)),
        ("it is 10:30:0.5 + b:2e-1 + c:3", ("it is 10:30", "b", "c"), (0.5, 0.2, 3)),
        ("falls:0.5", ("falls",), (0.5,)),
        ("falls:0->1", ("falls",), ((0, 1),)),
    ],
)
def test_blend_text_is_parsed_into_prompts_and_weights(
    text: str, prompts: tuple[str, ...], weights: tuple[Any, ...]
) -> None:
    blend = parse_blend(text)
    assert blend == Blend(prompts, weights)
    assert parse_blend(str(blend)).endpoint_weights == blend.endpoint_weights


@pytest.mark.parametrize(
    "text",
    [
        "a car falls",
        "",
        "a cat + a dog",
        "2+3 fish",
        "a C++ book falls",
        "a sign says: it falls",
        "a clock shows 10:30",
        "countdown: 3",
        "a game: a cat + a dog",
        "a dog says: hello + a cat says: goodbye",
    ],
)
def test_ordinary_sentences_are_not_blends(text: str) -> None:
    assert parse_blend(text) == Blend((text,), (1.0,))
    assert as_motion_prompts(text) == [text]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("falls:x + rises:y", "'x' in 'falls:x' is not a number"),
        ("falls:0.5 + rises:half", "'half' in 'rises:half' is not a number"),
        ("falls:0.5-> + rises:1", "'' in 'falls:0.5->' is not a number"),
        ("falls:nan + rises:1", "the weight nan of 'falls' is not a finite number"),
        ("falls:1 + rises:0->inf", "the weight (0.0, inf) of 'rises' is not a finite number"),
        ("falls:0 + rises:0->0", "all weights are 0"),
        ("falls:0.5 + ", "a part is empty"),
        ("+ falls:0.5", "a part is empty"),
        (":0.5 + rises:0.5", "a prompt is empty"),
        ("falls:0.5 + rises", "'rises' has no weight"),
    ],
)
def test_malformed_blend_text_is_rejected(text: str, message: str) -> None:
    with pytest.raises(MotionPromptError, match="blend: ") as error:
        parse_blend(text)
    assert message in str(error.value)
    assert "\n" not in str(error.value)


PIECES = ("falls", "1", ".5", "nan", ":", ":0.5", ":1->0", "->", "+", " + ", "-", " ", "\n", ">")


@given(st.lists(st.sampled_from(PIECES), max_size=12).map("".join) | st.text())
def test_any_text_round_trips_or_raises_a_one_line_error(text: str) -> None:
    try:
        blend = parse_blend(text)
    except MotionPromptError as error:
        (_,) = str(error).splitlines()
        return
    again = blend if blend.is_plain else parse_blend(str(blend))
    assert (again.prompts, again.endpoint_weights) == (blend.prompts, blend.endpoint_weights)


@pytest.mark.parametrize(
    ("prompts", "weights", "message"),
    [
        ((), (), "0 weights for 0 prompts"),
        (("a", "b"), (1,), "1 weights for 2 prompts"),
        (("a",), ("1",), "the weight '1' of 'a' is not a finite number"),
        (("a",), ((1, 2, 3),), "the weight (1, 2, 3) of 'a' is not a finite number"),
    ],
)
def test_invalid_blend_arguments_are_rejected(prompts: Any, weights: Any, message: str) -> None:
    with pytest.raises(MotionPromptError) as error:
        Blend(prompts, weights)
    assert message in str(error.value)


def test_timeline_segment_can_be_a_blend() -> None:
    timeline = Timeline((0, 3), ("a", "b:1->0 + c:0->1"))
    texts, weights = timeline.compute_text_weights(6)
    assert texts == ["a", "b", "c"]
    assert weights.tolist() == [[1, 0, 0]] * 3 + [[0, 1, 0], [0, 0.5, 0.5], [0, 0, 1]]
    _, faded = timeline.compute_text_weights(6, crossfade=2)
    assert faded[2].tolist() == [0.75, 0.25, 0]
    assert faded[3].tolist() == [0.25, 0.75, 0]
    with pytest.raises(MotionPromptError, match="'b' has no weight"):
        Timeline((0,), ("a:1 + b",))
