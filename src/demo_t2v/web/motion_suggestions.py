"""Choose the one-click motion prompts of the Motion control tab."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.inference.synthetic.default_model import choose_model
from demo_t2v.synthetic.prompts.grammar import Grammar, get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import Motion, ParsedPrompt, parse_prompt
from demo_t2v.web.examples import get_built_in_name
from demo_t2v.weights.model_folder import DEFAULT_MODEL

MAX_SUGGESTIONS: Final = 3
_MOTIONS: Final = (
    Motion("jump"),
    *(Motion(action, "right") for action in ("run", "fly", "drive", "move")),
    *(Motion(action) for action in ("rise", "nearer", "away", "land", "fall")),
    *(Motion(action, "left") for action in ("fly", "drive", "swim")),
    Motion("circle"),
    Motion("shake"),
)
"""Motions that are easy to tell apart, in order of preference."""
_GENERAL_MOTIONS: Final = ("it moves to the left", "it rises", "it comes closer")


def suggest_motions(
    model: str | None, prompt: str, vocabulary: Vocabulary | None = None
) -> Sequence[str]:
    """Return motion prompts that suit the model and differ from the motion in `prompt`.

    `model` is None if a built-in model is chosen for each prompt. `vocabulary` is needed only for
    models that are not built in.
    """
    if model is None:
        name = choose_model(prompt).name
        texts = _list_other_motions(get_grammar(name), prompt)
        texts = [text for text in texts if choose_model(prompt, text).name == name]
    elif built_in := get_built_in_name(model):
        texts = _list_other_motions(get_grammar(built_in), prompt)
    elif vocabulary is not None:  # fine-tuned from a built-in model, or trained from scratch
        texts = _list_other_motions(get_grammar(DEFAULT_MODEL), prompt)
        texts = [text for text in texts if not vocabulary.find_unknown_words(text)]
        texts += [text for text in vocabulary.prompts if text not in (prompt, *texts)]
    else:
        return _GENERAL_MOTIONS
    return texts[:MAX_SUGGESTIONS]


def remove_competing_action(model: str, prompt: str) -> str:
    """Remove the action from a prompt for `toys`, which would otherwise ignore the motion."""
    content = parse_prompt(prompt)
    if get_built_in_name(model) != "toys" or not content.motions:
        return prompt
    grammar = get_grammar("toys")
    character = _find_character(grammar, content)
    return grammar.write_caption(character, (), content.scene, content.night)


def _find_character(grammar: Grammar, content: ParsedPrompt) -> str:
    named = grammar.find_nearest_character(content.subject.concept) if content.subject else None
    return named or grammar.choose_default_character(content.motions, content.scene)


def _list_other_motions(grammar: Grammar, prompt: str) -> list[str]:
    """Write a caption for each other motion that the prompt's character was trained on."""
    content = parse_prompt(prompt)
    character = _find_character(grammar, content)

    def describe(motion: Motion) -> str:
        # Treat a motion without a direction as the same motion to the right.
        nearest = grammar.find_nearest_motion(character, Motion(motion.action, motion.direction))
        return grammar.write_caption(character, [nearest]).removesuffix(" to the right")

    shown = {describe(motion) for motion in content.motions}
    return [
        grammar.write_caption(character, [motion])
        for motion in _MOTIONS
        if motion.action in grammar.characters[character] and describe(motion) not in shown
    ]
