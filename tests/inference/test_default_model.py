"""Choosing a built-in model and a substitute prompt, from the text alone."""

import csv
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.inference.synthetic.default_model import (
    choose_model,
    select_default_model,
    substitute_prompt,
)
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.renderer import MOTIONS, OBJECTS
from demo_t2v.synthetic.toys.captions import list_canonical_captions
from demo_t2v.synthetic.toys.renderer import CHARACTERS

VOCABULARIES: dict[str, Any] = {
    name: Vocabulary.read(BUILT_IN[name]) for name in ("tiny", "sprites")
}
# The actions of `tiny` that show each motion of `sprites`. The other motions have no equivalent.
EQUIVALENTS = {
    "left": {"drive", "fly", "swim"},
    "right": {"drive", "fly", "swim"},
    "up": {"rise"},
    "falls": {"fall"},
    "bounces": {"jump"},
    "grows": {"nearer"},
    "shrinks": {"away"},
    "still": {"stand"},
}


def route(prompt: str, motion: str | None = None) -> tuple[str, str, str | None]:
    """Return the model, content prompt and motion prompt that would be generated."""
    model = choose_model(prompt, motion).name
    substitute = substitute_prompt(model, prompt, motion)
    return model, substitute.prompt, substitute.motion


@pytest.mark.parametrize(
    ("prompt", "model", "generated"),
    [
        ("a dog runs in the park", "tiny", None),
        ("a cute puppy, cinematic, 4k", "tiny", None),
        ("a car moves to the left at night", "tiny", None),
        ("a strawberry falls", "sprites", None),
        ("a car moves up", "sprites", None),
        ("a rocket falls quickly at night", "sprites", None),
        ("a frog jumps", "sprites", "a frog bounces on the grass"),
        ("a deer", "tiny", "a horse"),
        ("a deer trots left in a wood at midnight", "tiny", "a horse walks to the left at night"),
        ("a dog runs in the park, 35mm bokeh", "tiny", "a dog runs in the park"),
        ("a bird moves up", "tiny", "a bird rises"),
    ],
)
def test_the_subject_decides_first(prompt: str, model: str, generated: str | None) -> None:
    assert route(prompt) == (model, generated or prompt, None)
    assert bool(choose_model(prompt).reason) == (model == "sprites")


@pytest.mark.parametrize("thing", OBJECTS)
def test_every_sprites_pair_goes_to_a_model_that_can_show_it(thing: str) -> None:
    assert len(OBJECTS) * len(MOTIONS) == 576
    for motion, wordings in MOTIONS.items():
        actions = set(CHARACTERS[thing].actions) if thing in CHARACTERS else set()
        expected = "tiny" if actions & EQUIVALENTS.get(motion, set()) else "sprites"
        plain = write_caption(thing, motion, "", "on the grass")
        for prompt in (plain, *(f"the {thing} {wording}" for wording in wordings)):
            model, generated, _ = route(prompt)
            assert model == expected, prompt
            assert not VOCABULARIES[model].find_unknown_words(generated), prompt
            assert generated == prompt if model == "sprites" else thing in generated
            if motion in ("left", "right"):
                assert motion in generated


def test_training_captions_of_the_default_model_are_unchanged() -> None:
    for prompt in list_canonical_captions():
        assert route(prompt) == ("tiny", prompt, None)


def test_everyday_prompts() -> None:
    """The expected results were recorded from this code and reviewed by a model."""
    with Path(__file__).with_name("everyday_prompts.csv").open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) >= 100
    for row in rows:
        assert route(row["prompt"]) == (row["model"], row["generated"], None)
        assert VOCABULARIES[row["model"]].format_warning(row["generated"]) == ""


@pytest.mark.parametrize(
    ("prompt", "motion", "expected"),
    [
        ("a dog runs in the park", "a dog sits", ("tiny", None, None)),
        ("a cat in the snow", "0: it walks to the left; 8: it jumps", ("tiny", None, None)),
        ("a car", "0: a car moves up; 8: a car moves down", ("sprites", None, None)),
        ("a rocket", "0: rises; 8: moves down", ("sprites", None, None)),
        ("a car moves up", "it drives", ("tiny", "a car drives", None)),
        ("in the park", "a cat runs", ("tiny", "a cat in the park", None)),
        ("a deer", "0: runs; 1s: it flies", ("tiny", "a horse", "0: runs; 8: a horse jumps")),
        ("a dog", "runs:0.7 + naps:0.3", ("tiny", None, "runs:0.7 + a dog sits:0.3")),
        ("a deer", "<hop>", ("tiny", "a horse", None)),
        ("a deer", "0: runs; 0: invalid", ("tiny", None, None)),
    ],
)
def test_motion_prompts_are_routed_and_substituted(
    prompt: str, motion: str, expected: tuple[str, str | None, str | None]
) -> None:
    model, new_prompt, new_motion = expected
    assert route(prompt, motion) == (model, new_prompt or prompt, new_motion or motion)


def test_a_timeline_in_an_order_that_only_sprites_learned() -> None:
    assert choose_model("a rocket", "0: it lands; 8: it rises").name == "tiny"
    assert choose_model("a rocket", "0: it rises; 8: it lands").name == "sprites"


@pytest.mark.parametrize(
    ("prompt", "generated", "explanation"),
    [
        ("ein Wesen tanzt", "a dog", "`demo-t2v info`"),
        ("一只狗在跑", "a dog", "not in English"),
        ("un chien court dans le parc", "a dog", "not in English"),
        ("...", "a dog", "Name one of the characters"),
        ("a zorblax flies at night", "a bird flies at night", "Name one of the characters"),
        ("a dog and a cat run", "a dog runs", "one character"),
        ("a dog flies in the park", "a dog jumps in the park", "the dog cannot fly (it can walk,"),
    ],
)
def test_bad_input_is_explained(prompt: str, generated: str, explanation: str) -> None:
    substitute = substitute_prompt(choose_model(prompt).name, prompt)
    assert substitute.prompt == generated
    assert substitute.message.startswith(f"Generating '{generated}' instead of '{prompt}'.")
    assert explanation in substitute.message


@pytest.mark.parametrize(
    ("prompt", "warning"),
    [
        ("a dog runs so fast", ""),
        ("my lovely doggy ran left lol", ""),
        ("man runing in forrest", ""),
        ("a red car in a green field", ""),
        ("a frog jumps", ""),
        ("A white horse at sunset", "the horse is always brown. tiny cannot show 'sunset'."),
        ("a woman in a white dress", "the woman is always purple."),
        ("a cat playing with a ball", "tiny cannot show 'ball'."),
        ("a man playing with a ball", ""),  # people are drawn with one
        ("a dog runs in the park with a long stick", "tiny cannot show 'long stick'."),
        ("a dog jumps over a fence in the park", "tiny cannot show 'fence'."),
        ("a man riding a skateboard", "tiny cannot show 'skateboard'."),
        ("a dog wearing sunglasses", "tiny cannot show 'sunglasses'."),
        ("cat jumping on the bed", "tiny cannot show 'bed'."),
        ("a woman waves her hand with joy", ""),
        ("a dog runs across the screen", ""),
        ("a dog walks in a gloomy forest", ""),
        ("a deer runs", "tiny cannot show 'deer'."),
        ("a dog sleeps", "tiny cannot show 'sleeps'."),
        ("a dog zorbles", "tiny cannot show 'zorbles'."),
        ("a cat in a cemetery", "tiny cannot show 'in a cemetery'."),
        ("a whale swims in the ocean", "sprites cannot show this in the sea."),
        ("a dog runs, then jumps, then sits, wow", "sequence of actions."),
    ],
)
def test_only_a_visible_difference_gets_a_warning(prompt: str, warning: str) -> None:
    substitute = substitute_prompt(choose_model(prompt).name, prompt)
    assert substitute.differs == bool(warning)
    assert substitute.message.endswith(warning)
    assert (f"instead of '{prompt}'" in substitute.message) == (substitute.prompt != prompt)


@pytest.mark.parametrize(
    ("prompt", "generated"),
    [
        ("a snail crawls", "a snail moves to the right on the grass"),
        ("a boat sails", "a sailboat moves to the right on the sand"),
        ("a blimp ascends", "a balloon moves up in the sky"),
        ("Jockeys racing.", "a horse runs"),
    ],
)
def test_substitutes_suit_their_subject(prompt: str, generated: str) -> None:
    assert route(prompt)[1] == generated


@pytest.mark.parametrize(
    "prompt", ["Ocean waves crashing on the beach", "a candle burning", "rain"]
)
def test_english_prompts_without_a_character_are_not_called_foreign(prompt):
    message = substitute_prompt("tiny", prompt).message
    assert "Name one of the characters" in message
    assert "English" not in message


def test_an_object_in_a_motion_prompt_gets_a_warning():
    assert "cannot show 'ball'" in substitute_prompt("tiny", "a cat", "plays with a ball").message


def test_substitution_for_a_given_model() -> None:
    assert substitute_prompt("tiny", "a frog jumps").prompt == "a rabbit jumps"
    on_sprites = substitute_prompt("sprites-fast", "a dog runs in the park")
    assert on_sprites.prompt == "a pig moves to the right on the grass"
    assert not substitute_prompt("org/model", "a deer").message
    assert not substitute_prompt("tiny", "a deer", None, InferenceConfig(lora="deer")).message


def test_speed_selects_sprites_only_for_its_own_subjects() -> None:
    calibrated = InferenceConfig(speed="3px")
    assert choose_model("a dog runs in the park", None, calibrated).name == "tiny"
    assert choose_model("a car moves to the left", None, calibrated).name == "sprites"
    assert choose_model("a car drives", None, InferenceConfig(speed="slow")).name == "tiny"


def test_a_named_model_is_kept() -> None:
    assert InferenceConfig().model == "sprites"
    assert select_default_model(InferenceConfig()).model == "tiny"
    assert select_default_model(InferenceConfig(model="sprites")).model == "sprites"


WORDS = st.sampled_from(
    [
        *OBJECTS,
        *get_grammar("tiny").verbs.values(),
        "a",
        "dog",
        "deer",
        "then",
        "in",
        "sea",
        "up",
        ",",
    ]
)


@given(st.lists(WORDS, min_size=1).map(" ".join) | st.text(min_size=1), st.none() | WORDS)
def test_any_prompt_ends_up_in_the_vocabulary(prompt: str, motion: str | None) -> None:
    model, generated, new_motion = route(prompt, motion)
    assert not set(VOCABULARIES[model].find_unknown_words(f"{generated} {new_motion or ''}")) - {
        "it"
    }
    assert new_motion is None or isinstance(parse_motion_prompt(new_motion), str)


def test_routing_does_not_import_torch() -> None:
    code = (
        "import sys; from demo_t2v.inference.synthetic.default_model import *\n"
        "substitute_prompt(choose_model('a deer').name, 'a deer', '0: runs; 8: naps')\n"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_warning_shows_a_timeline_as_text_and_only_if_it_changed():
    result = substitute_prompt("tiny", "a dog", '["0: it walks", "8: it flies"]')
    assert "'0: it walks; 8: a dog jumps' instead of '0: it walks; 8: it flies'" in result.message
    result = substitute_prompt("tiny", "a deer", '["0: it walks", "8: it jumps"]')
    assert result.message == "Generating 'a horse' instead of 'a deer'. tiny cannot show 'deer'."


@pytest.mark.parametrize(
    ("prompt", "has_several"),
    [
        ("two dogs run", True),
        ("3 Big Brown Dogs running", True),
        ("two famous kittens play", True),
        ("a group of people dancing", True),
        ("a few fish swim", True),
        ("three women walk", True),
        ("12 black and white dogs run", True),
        ("one dog runs", False),
        ("a 10 pound fish swims", False),
        ("an eight point deer runs", False),
        ("a dog runs for two seconds", False),
        ("a dog jumps three times", False),
        ("a two year old deer runs", False),
        ("a 2-year-old deer runs", False),
        ("after two seconds a fish swims", False),
        ("the number 7 bus drives", False),
        ("a dog runs past two houses", False),
    ],
)
def test_counted_characters_get_a_warning(prompt: str, has_several: bool) -> None:
    assert ("only one character" in substitute_prompt("tiny", prompt).message) == has_several


def test_each_front_end_words_the_warning_without_changing_the_prompt() -> None:
    substitute = substitute_prompt("tiny", "Generating a waterfall")
    assert substitute.describe("Using", "in the list below") == (
        f"Using '{substitute.prompt}' instead of 'Generating a waterfall'. "
        "Name one of the characters in the list below."
    )
