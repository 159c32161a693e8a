"""Extracting the subject, motions and scene from English prompts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.synthetic.prompts.prompt_parser import parse_prompt


@pytest.mark.parametrize(
    ("prompt", "subject"),
    [
        ("two puppies", "dog"),
        ("the cat's tail", "cat"),
        ("a T-Rex", "dinosaur"),
        ("a tiger shark", "shark"),
        ("an ice cream truck", "truck"),
        ("under a big tree, a girl reads", "woman"),
        ("a man with an umbrella", "man"),
        ("a frog jumps over a dog", "frog"),
        ("a fly on the window", "butterfly"),
        ("a man fishing", "man"),
        ("drone view of a train", "train"),
        ("a pengiun", "penguin"),
        ("\N{DOG FACE}", "dog"),
        ("a house on a planet", None),
    ],
)
def test_subject(prompt: str, subject: str | None) -> None:
    parsed = parse_prompt(prompt).subject
    assert (parsed and parsed.concept) == subject


@pytest.mark.parametrize(
    ("prompt", "motions"),
    [
        ("a fox ran from right to left", [("run", "left", "")]),
        ("a dog hopped slowly", [("jump", "", "slowly")]),
        ("a car moves up and to the left", [("rise", "left", "")]),
        ("a car drives down the road", [("drive", "", "")]),
        ("a hat spins counter-clockwise", [("turn", "counter-clockwise", "")]),
        ("a woman smiling and waving", [("wave", "", "")]),
        ("a cat walks left, then sits", [("walk", "left", ""), ("sit", "", "")]),
        ("a frog does not move", [("stand", "", "")]),
        ("a girl on a swing", []),
    ],
)
def test_motions(prompt: str, motions: list[tuple[str, str, str]]) -> None:
    assert [(m.action, m.direction, m.speed) for m in parse_prompt(prompt).motions] == motions


@pytest.mark.parametrize(
    ("prompt", "scene", "night"),
    [
        ("a snow leopard in the jungle", "forest", False),
        ("a train in the snowy mountains", "mountains", False),
        ("a monkey jumps in the trees", "forest", False),
        ("a cat on a rooftop at midnight", "city", True),
    ],
)
def test_scene(prompt: str, scene: str, night: bool) -> None:
    parsed = parse_prompt(prompt)
    assert (parsed.scene, parsed.night) == (scene, night)


@given(st.text())
def test_any_text_can_be_parsed(text: str) -> None:
    parse_prompt(text)
