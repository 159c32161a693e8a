"""Field types that convert the unquoted scalars produced by `config.yaml_parser`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated, Any, Final, Self

import yaml
from pydantic import BeforeValidator, Discriminator, PlainSerializer
from pydantic_core import PydanticCustomError


class UnquotedScalar(str):
    """An unquoted YAML scalar that has not been converted to a type yet."""


class FlagKey(str):
    """A config key whose value was given as a CLI flag, which error messages name instead."""

    flag: str

    def __new__(cls, key: str, flag: str = "") -> Self:
        self = super().__new__(cls, key)
        self.flag = flag
        return self


class ScopedOverride(str):
    """An override that the user typed with a prefix, such as a stage name, which errors repeat."""

    scope: str

    def __new__(cls, override: str, scope: str = "") -> Self:
        self = super().__new__(cls, override)
        self.scope = scope
        return self


def resolve_scalars(value: Any) -> Any:
    """Recursively apply YAML 1.1 typing, so that `no` becomes False and `3` becomes an int."""
    if isinstance(value, UnquotedScalar):
        try:
            return yaml.safe_load(value)
        except (ValueError, yaml.YAMLError):  # an invalid date, or text with YAML syntax
            return str(value)
    if isinstance(value, dict):
        return {resolve_scalars(key): resolve_scalars(inner) for key, inner in value.items()}
    return [resolve_scalars(inner) for inner in value] if isinstance(value, list) else value


def none_if_off(value: Any) -> Any:
    """Return None for False, an empty value or an unquoted `no`, `off`, `false` or `none`."""
    off = isinstance(value, UnquotedScalar) and value.lower() in ("", "no", "off", "false", "none")
    return None if off or value is False else value


def unwrap_single(value: Any) -> Any:
    """Unwrap a single-element list. Other values are returned unchanged."""
    return value[0] if isinstance(value, list | tuple) and len(value) == 1 else value


def expand_path(value: Any) -> Any:
    """Expand `$NAME`, `${NAME}` and a leading `~` or `~user` in a path or name."""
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
        text = slashes  # a Windows-style path
    exists = os.path.exists(text)  # noqa: PTH110 (a real name may contain `$`)
    for name in [] if exists else _VARIABLE.findall(text):
        if name.strip("{}") not in os.environ:
            raise PydanticCustomError("path", f"The environment variable ${name} is not set")
    # Return a string rather than a `Path`: the value may be a URL or a comma-separated list.
    return ",".join(map(os.path.expanduser, os.path.expandvars(text).split(",")))


_VARIABLE: Final = re.compile(r"\$([A-Za-z_]\w*|\{[A-Za-z_]\w*\})", re.ASCII)
UntypedMapping = dict[str, Annotated[Any, BeforeValidator(resolve_scalars)]]
_AS_POSIX: Final = PlainSerializer(lambda path: Path(path).as_posix(), str, when_used="json")
"""Stores paths with forward slashes, which work on every operating system."""
ExpandedPath = Annotated[Path, BeforeValidator(expand_path), _AS_POSIX]
OptionalPath = Annotated[ExpandedPath | None, BeforeValidator(none_if_off)]
PathOrName = Annotated[str, BeforeValidator(expand_path)]
"""A path, model name, Hub repository ID or URL."""
ONE_OR_MANY: Final = Discriminator(
    lambda value: "many" if isinstance(value, list | tuple) else "one"
)
"""Validates a repeatable option against only one of its types, tagged `one` and `many`."""
