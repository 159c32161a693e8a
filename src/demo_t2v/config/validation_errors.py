"""Conversion of pydantic validation errors to one-line messages."""

from __future__ import annotations

from typing import Any, get_args

from pydantic_core import ErrorDetails

from demo_t2v.config.field_types import UnquotedScalar
from demo_t2v.config.schema import build_key_map, get_pydantic_models, iter_fields
from demo_t2v.core.messages import quote_value, suggest_name


def find_error_key(problem: ErrorDetails, tree: Any) -> str:
    """Return the dotted key in `tree` that a validation error refers to.

    Pydantic's error location also contains union tags, which must be skipped. A tag can have the
    same name as a key, as in `{type: folder, folder: clips}`.
    """
    keys = []
    for number, step in enumerate(problem["loc"], start=1):
        inner = dict(enumerate(tree)) if isinstance(tree, list) else tree
        if not isinstance(inner, dict):
            continue
        is_tag = number < len(problem["loc"]) and step == inner.get("type")
        if step in inner and not is_tag:
            keys.append(str(step))
            tree = inner[step]
    # A translated official config has dotted keys, so an unknown section is not found above.
    is_unnamed = problem["type"] == "extra_forbidden" and keys[-1:] != [str(problem["loc"][-1])]
    if problem["type"] == "missing" or is_unnamed:
        keys.append(str(problem["loc"][-1]))
    if problem["type"] == "union_tag_not_found":
        keys.append(problem["ctx"]["discriminator"].strip("'"))
    return ".".join(keys)


def format_validation_error(problem: ErrorDetails, key: str, kind: Any) -> str:
    """Format a validation error as `key: message (got value)`."""
    message, value = problem["msg"].removeprefix("Value error, "), problem["input"]
    message = message.replace("a valid tuple", "a list such as [a, b]")
    if problem["type"] == "extra_forbidden":
        hint = _suggest_key_of_type(key, problem["loc"], kind)
        return f"unknown key {key}; {hint or _suggest_key(key, problem['loc'][0], kind)}"
    if problem["type"] == "union_tag_not_found":
        message = "Field required"
    elif problem["type"] != "value_error" and not isinstance(value, dict):
        shown = (
            quote_value(value)[1:-1] if isinstance(value, UnquotedScalar) else quote_value(value)
        )
        message += f" (got {shown if len(shown) <= 80 else f'{shown[:77]}...'})"
    return f"{key}: {message}" if key else message


def _suggest_key_of_type(key: str, location: tuple[str | int, ...], kind: Any) -> str | None:
    """Return a hint for an unknown `key` if the `type` of its section selects the valid keys."""
    section, _, name = key.rpartition(".")
    keys_by_type = {
        tag: build_key_map(model)
        for path, field in iter_fields(kind)
        if path == section.partition(".")[0]
        for model in get_pydantic_models(field.annotation)
        if "type" in model.model_fields
        for tag in get_args(model.model_fields["type"].annotation)
    }
    if len(location) < 2 or (chosen := location[-2]) not in keys_by_type:
        return None
    if any(name in keys for keys in keys_by_type.values()):
        return (
            f"it does not apply to `type: {chosen}`. Remove it, or replace the whole section with "
            f'the override "{section.partition(".")[0]}={{type: {chosen}, KEY: VALUE}}".'
        )
    return suggest_name(key, [f"{section}.{known}" for known in keys_by_type[chosen]])


def _suggest_key(key: str, tag: str | int, kind: Any) -> str:
    """Suggest a key similar to an unknown `key`, or list the valid keys if none is similar.

    If `kind` is a union, `tag` selects the member whose keys are considered.
    """
    models = get_pydantic_models(kind)
    tagged = [
        model
        for model in models
        if any(tag in get_args(field.annotation) for field in model.model_fields.values())
    ]
    fields = dict(pair for model in tagged or models for pair in iter_fields(model))
    keys = [name for name, field in fields.items() if not get_pydantic_models(field.annotation)]
    return suggest_name(
        key, keys, [name for model in tagged or models for name in build_key_map(model)]
    )
