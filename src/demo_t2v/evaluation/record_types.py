"""Check the types of recorded settings, which another tool may have written."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cache
from typing import Any

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import CHOSEN_BY_PLANNER


def is_expected_setting(key: str, value: Any) -> bool:
    """Return True if a recorded setting has a type that the option of this name accepts."""
    types = {"string", "null"} if key.endswith("_hash") else _list_option_types()[key]
    if value == []:
        return any(name.startswith("array") for name in types)
    return _get_type(value) in types or ("boolean" in types and value == CHOSEN_BY_PLANNER)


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
