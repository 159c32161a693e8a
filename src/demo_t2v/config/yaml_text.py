"""The types of fields, which convert the unquoted scalars of YAML (`config.yaml_parser`)."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated, Any, Final

import yaml
from pydantic import BeforeValidator
from pydantic_core import PydanticCustomError

from demo_t2v.core.errors import UserError


class ConfigError(UserError):
    """A configuration that cannot be used."""


class UnquotedScalar(str):
    """A YAML scalar without quotes, unconverted."""


def resolve_scalars(value: Any) -> Any:
    """The value with the types of YAML 1.1, for a field of any type: `no` is False, `3` an int."""
    if isinstance(value, UnquotedScalar):
        try:
            return yaml.safe_load(value)
        except ValueError:  # an invalid date
            return str(value)
    if isinstance(value, dict):
        return {resolve_scalars(key): resolve_scalars(inner) for key, inner in value.items()}
    return [resolve_scalars(inner) for inner in value] if isinstance(value, list) else value


def none_if_off(value: Any) -> Any:
    """None for an unquoted `no`, `off`, `false`, `none` or empty value; else the value."""
    off = isinstance(value, UnquotedScalar) and value.lower() in ("", "no", "off", "false", "none")
    return None if off or value is False else value


def expand_path(value: Any) -> Any:
    """The path or name with the values of `$NAME`, `${NAME}`, and a leading `~` or `~user`."""
    if not isinstance(value, (str, Path)):
        return value
    text = str(value)
    if not text.strip():
        raise PydanticCustomError("empty", "Input should not be empty")
    if re.search(r"[\0-\x1f\x7f]", text):
        hint = "Use single quotes or no quotes for a path that contains backslashes"
        raise PydanticCustomError("path", f"The path contains a control character. {hint}")
    slashes = text.replace("\\", "/")
    if not os.path.exists(text) and os.path.exists(slashes):  # noqa: PTH110 (never raises)
        text = slashes  # written on Windows
    is_there = os.path.exists(text)  # noqa: PTH110, such as a folder `cash$money`
    for name in [] if is_there else _VARIABLE.findall(text):
        if name.strip("{}") not in os.environ:
            raise PydanticCustomError("path", f"The environment variable ${name} is not set")
    # No `Path`: a name may be a URL, or several files with commas between them.
    return ",".join(map(os.path.expanduser, os.path.expandvars(text).split(",")))


_VARIABLE: Final = re.compile(r"\$([A-Za-z_]\w*|\{[A-Za-z_]\w*\})", re.ASCII)
AnyKeys = dict[str, Annotated[Any, BeforeValidator(resolve_scalars)]]
ExpandedPath = Annotated[Path, BeforeValidator(expand_path)]
OptionalPath = Annotated[ExpandedPath | None, BeforeValidator(none_if_off)]
PathOrName = Annotated[str, BeforeValidator(expand_path)]
"""A path, a model's name, a repository or a URL."""
