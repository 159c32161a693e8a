"""Tests for the example prompts and the one-click motions of the Motion control tab."""

import pytest

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.inference.synthetic.default_model import ModelChoice, route_prompt
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.web.examples import get_example_grid, get_example_prompts
from demo_t2v.web.motion_suggestions import remove_competing_actions, suggest_motions
from demo_t2v.web.request import GenerationRequest

TIGER = "a tiger runs to the left in the forest"
TIGER_MOTIONS = ["a tiger jumps", "a tiger runs to the right", "a tiger comes nearer"]


@pytest.mark.parametrize("model", ["tiny", "toys", "sprites"])
@pytest.mark.parametrize("is_auto", [False, True])
def test_every_character_gets_three_new_motions_that_the_model_knows(model, is_auto):
    grammar = get_grammar(model)
    selected = None if is_auto else ModelChoice(model)
    for character, actions in grammar.characters.items():
        for action in actions:
            prompt = f"{grammar.write_caption(character, ())} {grammar.verbs[action]}"
            motions = suggest_motions(None if is_auto else model, prompt)
            assert len(set(motions) - {prompt}) == 3, prompt
            expected, _ = route_prompt(prompt, model=selected)
            for motion in motions:
                choice, used = route_prompt(prompt, motion, model=selected)
                assert (choice.name, used.motion) == (expected.name, motion)


@pytest.mark.parametrize("prompt", ["", "???", "ein Hund", "a deer runs", "<b>0: x; 8:"])
def test_unknown_prompts_get_motions(prompt):
    assert len(suggest_motions(None, prompt)) == 3


def test_custom_models_get_motions_from_their_vocabulary():
    assert suggest_motions("tuned", TIGER, Vocabulary.read(BUILT_IN["tiny"])) == TIGER_MOTIONS
    vocabulary = Vocabulary.from_captions(["waves break", "smoke drifts"])
    assert suggest_motions("scratch", "waves break", vocabulary) == ["smoke drifts"]
    assert "it rises" in suggest_motions("models/demo", TIGER)


def remove_actions(prompt, motion, tab="decompose", model="toys", lora=None, **options):
    request = GenerationRequest(tab, prompt, motion, {"fps": 8, "num_frames": 16, **options})
    return remove_competing_actions(request, InferenceConfig(model=model, lora=lora))


@pytest.mark.parametrize("motion", ["it jumps", f"0: {TIGER}; 8: it jumps"])
def test_toys_gets_a_prompt_without_a_competing_action(motion):
    request = remove_actions(TIGER, motion)
    assert (request.prompt, request.motion_prompt) == ("a tiger in the forest", motion)
    (note,) = request.notes
    assert f"'a tiger in the forest' instead of '{TIGER}'" in note


def test_a_grid_of_toys_loses_only_competing_actions():
    request = remove_actions(f"{TIGER}\na cute cat", "it jumps\nit waves", "grid")
    assert (request.prompt, len(request.notes)) == ("a tiger in the forest\na cute cat", 1)


@pytest.mark.parametrize(
    ("motion", "options"),
    [
        ("", {}),
        ("it runs to the left", {}),
        ("it jumps", {"model": "tiny"}),
        ("it jumps", {"lora": "mine"}),
        ("it jumps", {"motion_strength": 0}),
    ],
)
def test_an_action_that_does_not_compete_stays(motion, options):
    request = remove_actions(TIGER, motion, **options)
    assert (request.prompt, request.notes) == (TIGER, ())


@pytest.mark.parametrize("model", ["tiny", "tiny-0.6", "toys", "sprites"])
def test_example_prompts_use_only_words_that_the_model_knows(model):
    config, vocabulary = InferenceConfig(model=model), Vocabulary.read(BUILT_IN[model])
    for text in (*get_example_prompts(config), *get_example_grid(config)):
        assert set(vocabulary.find_unknown_words(text)) <= {"it"}, text
