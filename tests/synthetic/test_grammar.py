"""The grammars and the word table must agree with the datasets that the models were trained on."""

import pytest

from demo_t2v.conditioning.lexicon import ASSETS, look_up_phrase, read_yaml
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import Motion, parse_prompt
from demo_t2v.synthetic.sprites.renderer import OBJECTS
from demo_t2v.synthetic.toys.renderer import CHARACTERS, GRID, SCENES

WORDS = read_yaml(ASSETS / "prompt_words.yaml")


def test_tiny_grammar_matches_its_dataset() -> None:
    grammar = get_grammar("tiny")
    assert grammar.characters.keys() == CHARACTERS.keys()
    assert tuple(grammar.scenes) == SCENES
    for name, character in CHARACTERS.items():
        steps = {action: move.step for action, move in character.moves.items()}
        pixels = {action: steps.get(action, 0) * GRID * 128 for action in character.actions}
        assert grammar.characters[name] == pixels
        assert next(iter(grammar.characters[name])) == character.actions[0]


def test_every_character_belongs_to_a_model() -> None:
    assert get_grammar("sprites").characters.keys() == set(OBJECTS)
    assert WORDS["characters"].keys() == {*OBJECTS, *CHARACTERS}


@pytest.mark.parametrize("model", ["tiny", "toys", "sprites"])
def test_every_written_prompt_is_in_the_vocabulary(model: str) -> None:
    grammar, vocabulary = get_grammar(model), Vocabulary.read(BUILT_IN[model])
    assert vocabulary is not None
    for character in grammar.characters:
        for action in WORDS["actions"]:
            for direction in ("", "left", "counter-clockwise"):
                motion = grammar.find_nearest_motion(character, Motion(action, direction, "slowly"))
                prompt = grammar.write_caption(character, [motion], "beach", night=True)
                assert not vocabulary.find_unknown_words(prompt), prompt
                subject = parse_prompt(prompt).subject
                assert subject is not None
                assert subject.concept == character
    for scene in WORDS["scenes"]:
        assert not vocabulary.find_unknown_words(
            grammar.scenes[grammar.scene_fallbacks.get(scene, scene)]
        )


def test_no_character_word_is_listed_twice() -> None:
    for name, entry in WORDS["characters"].items():
        for phrase in ",".join(entry.values()).split(","):
            assert look_up_phrase(tuple(phrase.split()))["character"].concept == name, phrase
