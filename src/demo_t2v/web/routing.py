"""Adapt requests to the built-in models offered by the model selector.

Model choice and prompt substitution follow the same rules as the CLI
(`inference.synthetic.default_model`). The adapted request contains the model and prompts that are
actually used, so the CLI command built from that request reproduces the video.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.inference.synthetic.default_model import (
    FALLBACK_MODEL,
    OTHER_MODELS_HINT,
    ModelChoice,
    choose_common_model,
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
        raise RequestError(f"Auto uses the {model.name} model for this prompt. {error}") from None
    config = request.to_config(InferenceConfig(), 1.0)
    if tab == "grid":
        prompt, motion_prompt, changes = _substitute_grid(request, model.name, config)
        differs = any(changes)
    else:
        new = substitute_prompt(model.name, request.prompt, request.motion_prompt or None, config)
        prompt, motion_prompt = new.prompt, new.motion or ""
        changes = [new.describe("Generated", _CHARACTER_LIST)]  # notes appear with the result
        differs = new.differs
    if differs:
        changes = [*changes, OTHER_MODELS_HINT]
    return replace(
        request,
        prompt=prompt,
        motion_prompt=motion_prompt,
        model=model.name,
        notes=tuple(dict.fromkeys(filter(None, [*request.notes, model.reason, *changes]))),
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
    request: GenerationRequest, model: str, config: InferenceConfig
) -> tuple[str, str, Sequence[str]]:
    """Return a grid's substituted content and motion prompts, plus notes on the changes."""
    prompts, motions = request.prompt.splitlines(), request.motion_prompt.splitlines()
    columns = [substitute_prompt(model, prompt, motions[0], config).prompt for prompt in prompts]
    rows, notes = [], []
    for motion in motions:
        substitutes = [
            substitute_prompt(model, column, motion, config).motion for column in columns
        ]
        # A row uses one motion for all columns, so keep the motion if any subject can perform it.
        row = motion if motion in substitutes else substitutes[0] or motion
        # A substitute names the first column's character, but the row labels every column.
        subject = parse_prompt(columns[0]).subject
        is_shared = row != motion and len(columns) > 1
        rows.append(
            re.sub(rf"\ban? {subject.concept}\b", "it", row) if is_shared and subject else row
        )
        notes += [
            f"{model} was not trained on {quote_value(column)} with the motion "
            f"{quote_value(rows[-1])}."
            for column, nearest in zip(columns, substitutes, strict=True)
            if parse_actions(nearest or "") != parse_actions(row)
        ]
    replacements = [
        f"{model} does not know {quote_value(truncate_text(typed, MAX_QUOTED_CHARS))}, "
        f"so the grid uses {quote_value(used)}."
        for typed, used in zip([*prompts, *motions], [*columns, *rows], strict=True)
        if typed != used
    ]
    for prompt, motion in product(prompts, motions):
        notes += substitute_prompt(model, prompt, motion, config).reasons
    return "\n".join(columns), "\n".join(rows), [*replacements, *notes]


def parse_actions(motion: str) -> list[tuple[str, str]]:
    """Return the actions and directions of a motion prompt, whichever character it names."""
    return [(each.action, each.direction) for each in parse_prompt(motion).motions]
