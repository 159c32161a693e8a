"""A substitute prompt never loses a direction or path without a warning."""

import pytest

from demo_t2v.inference.synthetic.default_model import route_prompt


@pytest.mark.parametrize(
    ("prompt", "substitute", "direction"),
    [
        ("a dog walks backward in the snow", "a dog walks in the snow", "backward"),
        ("A cat is walking Sideways", "a cat walks", "sideways"),
        ("a dog runs in circles", "a dog runs", "in circles"),
        ("a dog runs back-and-forth", "a dog runs", "back and forth"),
        ("a dog runs back", "a dog runs", "back"),
        ("a bird flies diagonally", "a bird flies", "diagonally"),
        ("a dog runs toward the camera", "a dog runs", "toward the camera"),
        ("a dog runs towards you", "a dog runs", "towards you"),
        ("a dog runs far away", "a dog runs", "away"),
        ("a dog runs happily around", "a dog runs", "around"),
        ("a dog runs around", "a dog runs around", "around"),
        ("a dog walks up and down", "a dog walks up and down", "up and down"),
        ("a dog walks to the camera", "a dog walks to the camera", "to the camera"),
        ("a bus drives in reverse", "a bus moves to the right on the grass", "in reverse"),
    ],
)
def test_dropped_direction_is_named(prompt, substitute, direction):
    _, result = route_prompt(prompt)
    assert result.prompt == substitute
    assert f"The direction '{direction}' is dropped." in result.message


@pytest.mark.parametrize(
    "motion",
    ["it walks backward", "0: it jumps; 8: it walks backward", "it walks backward:1 + it runs:1"],
)
def test_direction_in_a_motion_prompt_is_named(motion):
    assert "'backward' is dropped" in route_prompt("a dog in the snow", motion)[1].message


def test_ignored_path_in_an_unchanged_motion_prompt_is_named():
    _, result = route_prompt("a dog in the snow", "it runs around")
    assert result.motion == "it runs around"
    assert result.message == "The direction 'around' is dropped."


@pytest.mark.parametrize(
    "prompt",
    [
        "a dog walks away",  # used as typed
        "a dog walks forward",
        "a dog runs towards the camera",
        "a dog jumps in place",
        "a dog jumps up and down",
        "a dog looks around",
        "a dog looks at the camera",
        "a man waves at the camera",
        "a man sits back and relaxes",
        "a dog turns back",
        "a dog walks left, then back to the right",
        "a deer jumps up and down",
        "a deer turns around",
        "a deer runs down the street",
        "a deer runs in the back yard",
        "a penguin waddles at the south pole",
        "a bird flies upward",
        "a shiny bell swings back and forth",
        "a shiny frog moves diagonally up and to the left",
    ],
)
def test_direction_that_is_kept_gets_no_warning(prompt):
    assert "dropped" not in route_prompt(prompt)[1].message
