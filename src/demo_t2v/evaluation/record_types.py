"""Drop values of unexpected types from manifest records, which another tool may have written."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import CHOSEN_BY_PLANNER

_TEXT_FIELDS: Final = ("prompt", "motion", "negative_prompt", "image", "image_hash", "model_hash")


def drop_unexpected_values(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record without the fields whose type differs from what `generate` writes."""
    kept = {key: value for key, value in record.items() if _is_expected_field(key, value)}
    if len(kept) < len(record):  # an incomplete record must not pass for one of `generate`
        kept.pop("settings_hash", None)
    return kept


def is_expected_setting(key: str, value: Any) -> bool:
    """Return True if a recorded setting has a type that the option of this name accepts."""
    types = {"string", "null"} if key.endswith("_hash") else _list_option_types()[key]
    if value == []:
        return any(name.startswith("array") for name in types)
    return _get_type(value) in types or ("boolean" in types and value == CHOSEN_BY_PLANNER)


def _is_expected_field(key: str, value: Any) -> bool:
    if key in (*_TEXT_FIELDS, "model"):
        return isinstance(value, str)
    if key == "id":
        return _get_type(value) in ("string", "number")
    if key == "seed":
        return type(value) is int
    if key == "size":
        return isinstance(value, list) and [*map(type, value)] == [int, int]
    return True


def _get_type(value: Any) -> str:
    """Return the JSON type of a value, or "" for one that no option has, such as NaN."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, str):
        return "string"
    if isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return "number"
    if isinstance(value, list) and len(types := {*map(_get_type, value)}) == 1:
        return f"array of {types.pop()}"
    return ""


@cache
def _list_option_types() -> dict[str, set[str]]:
    properties = InferenceConfig.model_json_schema(by_alias=False)["properties"]
    return {key: _collect_types(schema) for key, schema in properties.items()}


def _collect_types(schema: Mapping[str, Any]) -> set[str]:
    if schema.get("type") == "array":
        item = schema.get("items") or schema["prefixItems"][0]
        return {f"array of {name}" for name in _collect_types(item)}
    if "type" in schema:
        return {"number" if schema["type"] == "integer" else schema["type"]}
    choices = schema.get("anyOf") or schema.get("oneOf") or ()
    return {name for choice in choices for name in _collect_types(choice)}
