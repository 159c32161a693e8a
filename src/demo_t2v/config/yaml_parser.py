"""A YAML parser that leaves unquoted scalars as strings.

YAML 1.1 reads `no` as a boolean and `2026-11-28` as a date. This parser defers the conversion so
that each value can be converted according to the type of its config field.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, Final

import yaml

from demo_t2v.config.field_types import UnquotedScalar
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.limits import (
    MAX_CONFIG_BYTES,
    MAX_CONFIG_VALUES,
    MAX_YAML_DEPTH,
    MAX_YAML_VALUE_LENGTH,
)

_FAST_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_TAB: Final = re.compile(r"(?<=\S)( *\t)+")
"""Tabs that follow other text on a line, which PyYAML rejects."""
_IN_CURLY_QUOTES: Final = re.compile("[\u201c\u201e]([^\u201c-\u201e]*)[\u201c\u201d]")


class _Loader(yaml.SafeLoader):
    """A YAML loader that returns unquoted scalars as `UnquotedScalar` objects.

    `null`, `None` and empty values are returned as None.
    """

    yaml_implicit_resolvers = {  # noqa: RUF012 (overrides a PyYAML attribute)
        letter: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":null", ":merge"))]
        for letter, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def construct_text(self, node: yaml.ScalarNode) -> str:
        value: str = self.construct_scalar(node)
        if inner := _IN_CURLY_QUOTES.fullmatch(value):  # inserted by word processors
            return inner[1]
        return UnquotedScalar(value) if node.style is None else value

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        seen: set[str] = set()
        for key, value in node.value:
            if isinstance(key, yaml.ScalarNode) and key.value in seen:
                problem = f"The key {key.value} appears twice."
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
            if ":" in key.value and value.value == "":  # {fps:8}
                problem = f"Add a space after the colon in `{key.value}`."
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
            seen.add(str(key.value))
        mapping: dict[Any, Any] = super().construct_mapping(node, deep)
        return mapping


def _check_size(
    events: Iterable[Any], locate: Callable[[Any], str], max_values: int, max_length: int
) -> None:
    """Raise ConfigError if a document is too large, counting aliases without expanding them."""
    values = 0
    length = 0
    opened: list[tuple[str | None, int, int]] = []  # anchor and totals at a collection's start
    sizes: dict[str | None, tuple[int, int]] = {}  # values and length, by anchor
    for event in events:
        problem = ""
        if isinstance(event, yaml.ScalarEvent):
            values += 1
            length += len(event.value)
            sizes[event.anchor] = (1, len(event.value))
            if len(event.value) > MAX_YAML_VALUE_LENGTH:
                problem = (
                    f"A value is longer than the limit of {MAX_YAML_VALUE_LENGTH:,} characters."
                )
        elif isinstance(event, yaml.AliasEvent):
            alias_values, alias_length = sizes.get(event.anchor, (0, 0))
            values += alias_values
            length += alias_length
        elif isinstance(event, yaml.CollectionStartEvent):
            opened.append((event.anchor, values, length))
            sizes[event.anchor] = (max_values, 0)  # a recursive alias expands without end
            values += 1
            if len(opened) > MAX_YAML_DEPTH:
                problem = f"The YAML is nested deeper than the limit of {MAX_YAML_DEPTH} levels."
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, values_before, length_before = opened.pop()
            sizes[anchor] = (values - values_before, length - length_before)
        if values > max_values or length > max_length:
            limit = (
                f"{max_values:,} values" if values > max_values else f"{max_length:,} characters"
            )
            problem = f"The YAML exceeds the limit of {limit}, counting repetitions by aliases."
        if problem:
            raise ConfigError(f"{locate(event.start_mark)}: {problem}")


_Loader.add_constructor("tag:yaml.org,2002:str", _Loader.construct_text)
_Loader.add_implicit_resolver("tag:yaml.org,2002:null", re.compile("None$"), ["N"])


def parse_yaml(
    text: str,
    source: str,
    max_values: int = MAX_CONFIG_VALUES,
    max_length: int = MAX_CONFIG_BYTES,
    names_line: bool = True,
) -> Any:
    """Parse a YAML string. Raises ConfigError with `source` as the message prefix.

    `max_values` and `max_length` limit the values and characters, also after expanding aliases.
    """
    if len(text) > max_length:
        raise ConfigError(f"{source}: The YAML exceeds the limit of {max_length:,} characters.")

    def locate(mark: Any) -> str:
        return f"{source}, line {mark.line + 1}" if names_line else source

    if "\t" in text:
        text = text.expandtabs() if text.lstrip()[:1] in ("{", "[") else _TAB.sub(" ", text)
    try:
        try:
            _check_size(yaml.parse(str(text), _FAST_LOADER), locate, max_values, max_length)
        except yaml.YAMLError:  # LibYAML rejects some documents that PyYAML accepts
            _check_size(yaml.parse(text, _Loader), locate, max_values, max_length)
        return yaml.load(text, _Loader)
    except ConfigError:
        raise
    except yaml.MarkedYAMLError as error:
        mark: Any = error.problem_mark
        problem = str(error.problem)
        if type(error) is not yaml.MarkedYAMLError:  # raised by PyYAML rather than by `_Loader`
            problem = f"Invalid YAML in column {mark.column + 1} ({problem})."
        raise ConfigError(f"{locate(mark)}: {problem}") from None
    except Exception:  # a mismatched tag such as `!!int abc` can raise anything
        raise ConfigError(f"{source}: Invalid YAML.") from None
