"""Adapt requests to the built-in models offered by the model selector.

Model choice and prompt substitution follow the same rules as the CLI
(`inference.synthetic.default_model`). The adapted request contains the model and prompts that are
actually used, so the CLI command built from that request reproduces the video.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

from demo_t2v.conditioning.motion_segments import get_segment_texts, rewrite_segments
from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.inference.synthetic.default_model import (
    FALLBACK_MODEL,
    OTHER_MODELS_HINT,
    ModelChoice,
    choose_common_model,
    choose_model,
    substitute_prompt,
)
from demo_t2v.loaders.built_in import DEFAULT_MODEL
from demo_t2v.synthetic.prompts.prompt_parser import parse_prompt
from demo_t2v.web.examples import MODEL_NOTES
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.request import MAX_QUOTED_CHARS, GenerationRequest, Tab

AUTO: Final = "auto"
"""The entry in the model selector that chooses a model automatically for each prompt."""
SELECTABLE_MODELS: Final = tuple(MODEL_NOTES)
_CHARACTER_LIST: Final = "in “Vocabulary of this model”, below the examples"


def route_form(
    limits: Mapping[str, FormSpec],
    selection: str,
    tab: Tab,
    prompt: str,
    motion_prompt: str,
    *values: Any,
) -> GenerationRequest:
    """Choose the model, read the form for it, and replace unknown subjects and actions.

    Args:
        limits: The form of each selectable model.
        selection: `AUTO` or one of `SELECTABLE_MODELS`.
        tab: The tab from which the form was submitted.
        prompt: The prompt, or the content prompts of a grid.
        motion_prompt: The motion prompt, or the motion prompts of a grid.
        *values: The values of the fields.

    Returns:
        The request, whose `notes` explain each change to the user.

    Raises:
        RequestError: If a value is invalid for the chosen model.
    """
    shown = limits.get(selection, limits[DEFAULT_MODEL])
    form = (tab, prompt, motion_prompt, *shown.unset_hidden(values))
    model = ModelChoice(selection)
    if selection == AUTO:
        model = _choose_model(get_auto_form(limits).read_form(*form))
    try:
        request = limits[model.name].read_form(*form)
    except RequestError as error:
        if selection != AUTO:
            raise
        raise type(error)(f"Auto uses the {model.name} model for this prompt. {error}") from None
    config = request.to_config(InferenceConfig(), 1.0)
    if tab == "grid":
        prompt, motion_prompt, notes = _substitute_grid(request, model, config)
    else:
        new = substitute_prompt(model.name, request.prompt, request.motion_prompt or None, config)
        prompt, motion_prompt = new.prompt, new.motion or ""
        change = new.describe("Generated", _CHARACTER_LIST)  # notes appear with the result
        notes = [model.reason, change, OTHER_MODELS_HINT if new.differs else ""]
    return replace(
        request,
        prompt=prompt,
        motion_prompt=motion_prompt,
        model=model.name,
        notes=tuple(dict.fromkeys(filter(None, [*request.notes, *notes]))),
        form=request.form and replace(request.form, selection=selection),
    )


def get_auto_form(limits: Mapping[str, FormSpec]) -> FormSpec:
    """Return the default model's form with the speeds of the model that `AUTO` can switch to."""
    default = limits[DEFAULT_MODEL]
    return replace(
        default, fields={**default.fields, "speed": limits[FALLBACK_MODEL].fields["speed"]}
    )


def _choose_model(request: GenerationRequest) -> ModelChoice:
    """Choose one model for all videos, so that one command with `--model` reproduces a grid."""
    motions = request.motion_prompt.splitlines() if request.grid else [request.motion_prompt]
    pairs = product(request.prompt.splitlines(), [motion or None for motion in motions])
    return choose_common_model(pairs, request.to_config(InferenceConfig(), 1.0))


def _substitute_grid(
    request: GenerationRequest, model: ModelChoice, config: InferenceConfig
) -> tuple[str, str, Sequence[str]]:
    """Return a grid's substituted content and motion prompts, and a note for each changed cell."""
    prompts, motions = request.prompt.splitlines(), request.motion_prompt.splitlines()
    columns = [_substitute_column(model.name, prompt, motions, config) for prompt in prompts]
    rows = [_substitute_row(model.name, columns, motion, config) for motion in motions]
    notes = [] if model.is_compromise else [model.reason]  # the cells explain a compromise
    explained = set[str]()
    for row, column in product(range(len(rows)), range(len(columns))):
        typed, used = (prompts[column], motions[row]), (columns[column], rows[row])
        reasons = substitute_prompt(model.name, *typed, config).reasons
        sentences = [*_describe_cell(model.name, typed, used, config)]
        sentences += [reason for reason in reasons if reason not in explained]
        explained.update(reasons)
        if model.is_compromise and choose_model(*typed, config).name == FALLBACK_MODEL:
            sentences.append(f"Generate this cell separately to use {FALLBACK_MODEL}.")
        if sentences:
            notes.append(f"Row {row + 1}, column {column + 1}: {' '.join(sentences)}")
    return "\n".join(columns), "\n".join(rows), notes


def _describe_cell(
    model: str, typed: tuple[str, str], used: tuple[str, str], config: InferenceConfig
) -> Iterator[str]:
    """Describe how a cell's (prompt, motion) pair was replaced, and whether the model knows it."""
    changes = [
        f"{quote_value(new)} instead of {quote_value(truncate_text(old, MAX_QUOTED_CHARS))}"
        for old, new in zip(typed, used, strict=True)
        if old != new
    ]
    if changes:
        yield f"Generated {', and '.join(changes)}."
    if not _can_perform(model, *used, config):
        prompt, motion = map(quote_value, used)
        yield f"{model} was not trained on {prompt} with the motion {motion}."


def _substitute_column(
    model: str, prompt: str, motions: Sequence[str], config: InferenceConfig
) -> str:
    """Return the substitute for a content prompt that can perform the most rows."""
    substitutes = {substitute_prompt(model, prompt, motion, config).prompt for motion in motions}
    return max(
        sorted(substitutes),
        key=lambda column: sum(_can_perform(model, column, motion, config) for motion in motions),
    )


def _substitute_row(
    model: str, columns: Sequence[str], motion: str, config: InferenceConfig
) -> str:
    """Return the motion prompt that all columns of a row share, whatever their order."""
    parsed = parse_motion_prompt(motion, config.fps, config.num_frames, notify=lambda _: None)
    substitutes = {
        text: _substitute_segment(model, columns, text, config)
        for text in get_segment_texts(parsed)
    }
    if all(typed == used for typed, used in substitutes.items()):
        return motion
    return rewrite_segments(parsed, substitutes.__getitem__)


def _substitute_segment(
    model: str, columns: Sequence[str], text: str, config: InferenceConfig
) -> str:
    """Return the columns' substitute that is closest to `text`, or a wording that fits them all."""
    substitutes = []
    for column in columns:
        substitute = substitute_prompt(model, column, text, config).motion or text
        if substitute == text:
            return text
        if len(columns) > 1 and (subject := parse_prompt(column).subject):  # the row labels all
            substitute = re.sub(rf"\ban? {subject.concept}\b", "it", substitute)
        substitutes.append(substitute)
    wanted = parse_actions(text)

    def rank(substitute: str) -> tuple[int, int, int, int]:
        shown = parse_actions(substitute)
        actions = dict(shown).keys() & dict(wanted).keys()
        directions = {each for _, each in shown if each} & {each for _, each in wanted}
        votes = substitutes.count(substitute)
        return len(actions), len({*shown} & {*wanted}), len(directions), votes

    shared = set.intersection(*({*dict(parse_actions(each))} for each in substitutes))
    return _generalize_verbs(max(sorted(substitutes), key=rank), shared | dict(wanted).keys())


def _generalize_verbs(motion: str, kept_actions: Collection[str]) -> str:
    """Replace the verbs of all other actions with "moves", because a dog walks but a car drives."""
    clauses = motion.split(", then ")
    for index, clause in enumerate(clauses):
        for each in parse_prompt(clause).motions:
            if each.action not in kept_actions:
                verb = "moves" if index else "it moves"
                direction = each.direction and f"to the {each.direction}"
                clauses[index] = " ".join(filter(None, [verb, direction, each.speed]))
    return ", then ".join(clauses)


def _can_perform(model: str, prompt: str, motion: str, config: InferenceConfig) -> bool:
    """Return True if the model would keep the actions of `motion` for a prompt's character."""
    nearest = substitute_prompt(model, prompt, motion, config).motion
    return parse_actions(nearest or "") == parse_actions(motion)


def parse_actions(motion: str) -> list[tuple[str, str]]:
    """Return the actions and directions of a motion prompt, whichever character it names."""
    return [(each.action, each.direction) for each in parse_prompt(motion).motions]
