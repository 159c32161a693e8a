"""Warnings about nouns that are spelled like an action, such as "leaves" and "rocks"."""

import pytest

from demo_t2v.inference.synthetic.default_model import (
    describe_limits,
    route_prompt,
    substitute_prompt,
)


@pytest.mark.parametrize(
    "prompt",
    [
        "a dog runs through falling leaves",
        "a dog runs through the leaves",
        "a dog chasing leaves",
        "a dog runs, leaves falling",
    ],
)
def test_noun_that_the_model_reads_as_an_action_gets_a_warning(prompt):
    _, result = route_prompt(prompt)
    assert result.prompt == prompt
    as_motion = route_prompt("a dog", prompt)[1].message
    for message in (result.message, as_motion, describe_limits("tiny", prompt)):
        assert "cannot show 'leaves'" in message
        assert "may read 'leaves' as the action 'go away'" in message


@pytest.mark.parametrize(
    ("prompt", "substitute", "noun"),
    [
        ("a man walks past rocks", "a man walks", "rocks"),
        ("a man walks past trees and rocks", "a man walks in the forest", "rocks"),
        ("a dog runs on a big rock", "a dog runs", "rock"),
        ("a cat in autumn leaves", "a cat", "leaves"),
        ("a man walks down steps", "a man falls", "steps"),
        ("a man walking up steps", "a man jumps", "steps"),
        ("a cat on rocks", "a cat dances", "rocks"),
        ("a dog swims through big waves", "a dog swims", "waves"),
        ("a car drives through falling leaves", "a car drives", "leaves"),
    ],
)
def test_noun_is_reported_as_a_missing_object(prompt, substitute, noun):
    expected = f"Generating '{substitute}' instead of '{prompt}'. tiny cannot show '{noun}'."
    assert route_prompt(prompt)[1].message == expected


@pytest.mark.parametrize(
    "prompt",
    [
        "a dog leaves the park",
        "a dog runs and leaves",
        "a dog in the park slowly leaves",
        "a man in red waves",
        "a man standing in the park waves",
        "a bird in flight",
        "a boat rocks",
    ],
)
def test_intended_action_gets_no_warning(prompt):
    assert not route_prompt(prompt)[1].differs


def test_intended_action_that_is_impossible_is_still_named():
    assert "cannot swing" in route_prompt("a man swings over rocks")[1].message


def test_prompt_without_a_character_gets_two_sentences():
    prompt = "ocean waves crashing on rocks"
    assert route_prompt(prompt)[1].message == (
        f"Generating 'a dog falls on the beach' instead of '{prompt}'. "
        "Name one of the characters that `demo-t2v info` lists."
    )
    assert "`demo-t2v info --model sprites`" in substitute_prompt("sprites", prompt).message
