"""Choose the one-click motion prompts, and keep the prompt from competing with a motion."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from demo_t2v.conditioning.motion_segments import get_segment_texts, rewrite_segments
from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.inference.synthetic.default_model import choose_model
from demo_t2v.loaders.built_in import DEFAULT_MODEL
from demo_t2v.synthetic.prompts.grammar import Grammar, get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import Motion, ParsedPrompt, parse_prompt
from demo_t2v.web.examples import get_built_in_name
from demo_t2v.web.request import MAX_QUOTED_CHARS, GenerationRequest
from demo_t2v.web.routing import parse_actions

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


def remove_competing_actions(
    request: GenerationRequest, config: InferenceConfig
) -> GenerationRequest:
    """Remove the actions from the prompts for `toys`, which would mix them with the motion.

    With a LoRA, the prompts stay, because the LoRA may have learned new words.
    """
    is_toys = get_built_in_name(config.model) == "toys" and config.lora is None
    if not is_toys or request.motion_strengths == [0]:
        return request
    texts = request.motion_prompt.splitlines() if request.grid else [request.motion_prompt]
    fps, frames = request.options["fps"], request.options["num_frames"]
    prompts, notes, motion_prompt = [], [], request.motion_prompt
    for prompt in request.prompt.splitlines():
        motions = [parse_motion_prompt(text, fps, frames, prompt, lambda _: None) for text in texts]
        wanted = {
            action
            for motion in motions
            for segment in get_segment_texts(motion)
            for action in parse_actions(segment)
        }
        if not parse_actions(prompt) or not wanted or wanted == {*parse_actions(prompt)}:
            prompts.append(prompt)
            continue
        prompts.append(remove_actions(get_grammar("toys"), prompt))
        notes.append(
            "Removed the action from the prompt, because this model would follow it. Generated "
            f"{quote_value(prompts[-1])} instead of "
            f"{quote_value(truncate_text(prompt, MAX_QUOTED_CHARS))}."
        )
        if not request.grid and prompt in get_segment_texts(motions[0]):
            motion_prompt = rewrite_segments(motions[0], str)  # the prompt may have filled a gap
    return replace(
        request,
        prompt="\n".join(prompts),
        motion_prompt=motion_prompt,
        notes=(*request.notes, *notes),
    )


def remove_actions(grammar: Grammar, prompt: str) -> str:
    """Return a caption with only the character and the scene of a prompt."""
    content = parse_prompt(prompt)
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
