"""Adapt requests to the built-in models offered by the model selector.

Model choice and prompt substitution follow the same rules as the CLI (`inference.default_model`).
The adapted request contains the model and prompts that are actually used, so the CLI command built
from that request reproduces the video.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Final

from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.inference.default_model import (
    OTHER_MODELS_HINT,
    ModelChoice,
    choose_common_model,
    route_prompt,
    substitute_prompt,
)
from demo_t2v.web.examples import MODEL_NOTES
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.request import MAX_QUOTED_CHARS, GenerationRequest
from demo_t2v.weights.model_folder import DEFAULT_MODEL

AUTO: Final = "auto"
"""The entry in the model selector that chooses a model automatically for each prompt."""
SELECTABLE_MODELS: Final = tuple(MODEL_NOTES)
_CHARACTER_LIST: Final = "in “Vocabulary of this model”, below the examples"


def route_request(
    request: GenerationRequest, selection: str, limits: Mapping[str, FormSpec]
) -> GenerationRequest:
    """Resolve the selected model and replace unknown subjects and actions with known ones.

    Args:
        request: The request as submitted.
        selection: `AUTO` or one of `SELECTABLE_MODELS`.
        limits: The form limits of each selectable model.

    Returns:
        The adapted request, whose `notes` explain each change to the user.

    Raises:
        RequestError: If a setting is invalid for the automatically chosen model.
    """
    submitted = replace(request, model=selection)
    config = request.to_config(InferenceConfig(), 1.0)
    selected = None if selection == AUTO else ModelChoice(selection)
    if request.tab == "grid":
        model = selected or _choose_grid_model(request, config)
        prompt, motion, changes = _substitute_grid(request, model.name, config)
    else:
        model, new = route_prompt(request.prompt, request.motion_prompt or None, config, selected)
        prompt, motion = new.prompt, new.motion or ""
        changes = [new.describe("Generated", _CHARACTER_LIST)]  # notes appear with the result
    if any(changes):
        changes = [*changes, OTHER_MODELS_HINT]
    if selected is None and model.name != DEFAULT_MODEL:
        try:
            request = _transfer_settings(request, limits[DEFAULT_MODEL], limits[model.name])
        except RequestError as error:
            raise RequestError(
                f"This prompt requires the {model.name} model, which does not support the current "
                f"settings. {error}"
            ) from None
    return replace(
        request,
        prompt=prompt,
        motion_prompt=motion,
        model=model.name,
        notes=tuple(dict.fromkeys(filter(None, [*submitted.notes, model.reason, *changes]))),
        submitted=submitted,
    )


def _choose_grid_model(request: GenerationRequest, config: InferenceConfig) -> ModelChoice:
    """Choose one model for a whole grid, so that one command with `--model` reproduces it."""
    motions = request.motion_prompt.splitlines()
    prompts = request.prompt.splitlines()
    return choose_common_model(product(prompts, motions), config)


def _transfer_settings(
    request: GenerationRequest, source: FormSpec, target: FormSpec
) -> GenerationRequest:
    """Switch every setting that the user left unchanged to the target model's default."""
    prompt, motion_prompt, *submitted = source.to_form_values(request)
    rows = zip(submitted, source.get_initial_values(), target.get_initial_values(), strict=True)
    values = [new if value == old else value for value, old, new in rows]
    return target.read_form(request.tab, prompt, motion_prompt, *values, notify=lambda _: None)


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
        rows.append(row)
        notes += [
            f"{model} was not trained on {quote_value(column)} with the motion {quote_value(row)}."
            for column, nearest in zip(columns, substitutes, strict=True)
            if nearest != row
        ]
    replacements = [
        f"{model} does not know {quote_value(truncate_text(typed, MAX_QUOTED_CHARS))}, "
        f"so the grid uses {quote_value(used)}."
        for typed, used in zip([*prompts, *motions], [*columns, *rows], strict=True)
        if typed != used
    ]
    return "\n".join(columns), "\n".join(rows), [*replacements, *notes]
