"""A YAML parser that leaves unquoted scalars as strings.

YAML 1.1 reads `no` as a boolean and `2026-11-28` as a date. This parser defers the conversion so
that each value can be converted according to the type of its config field.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import Any, Final

import yaml

from demo_t2v.config.field_types import ConfigError, UnquotedScalar

_MAX_VALUES: Final = 1_000_000
"""Maximum number of values in a document after expanding aliases."""


_TAB: Final = re.compile(r"(?<=\S)( *\t)+")
"""Tabs that follow other text on a line, which PyYAML rejects."""
_IN_CURLY_QUOTES: Final = re.compile("[\u201c\u201e]([^\u201c-\u201e]*)[\u201c\u201d]")
_NEEDS_QUOTES: Final = re.compile(r"""\s*(- )?[\w-]+:\s+(["'@%*&!`].|.*:\s)""")
"""A line whose value contains YAML syntax characters and therefore needs quotes."""


class _Loader(yaml.SafeLoader):
    """A YAML loader that returns unquoted scalars as `UnquotedScalar` objects.

    `null`, `None` and empty values are returned as None.
    """

    yaml_implicit_resolvers = {  # noqa: RUF012 (overrides a PyYAML attribute)
        letter: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":null", ":merge"))]
        for letter, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def get_single_node(self) -> yaml.Node | None:
        """Return the root node, or raise an error if YAML aliases expand to too many values."""
        node: yaml.Node | None = super().get_single_node()
        if node is not None and _count_values(node, {}) > _MAX_VALUES:
            problem = f"YAML aliases expand to more than {_MAX_VALUES:,} values."
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
        return node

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


def _count_values(node: yaml.Node, counted: dict[int, int]) -> int:
    """Count the values under a node after expanding YAML aliases.

    For a recursive alias, the count returned is above the allowed maximum.
    """
    if isinstance(node, yaml.ScalarNode):
        return 1
    if id(node) not in counted:
        counted[id(node)] = _MAX_VALUES + 1  # returned if the node refers to itself
        is_mapping = isinstance(node, yaml.MappingNode)
        inner = chain(*node.value) if is_mapping else node.value
        counted[id(node)] = 1 + sum(_count_values(value, counted) for value in inner)
    return counted[id(node)]


_Loader.add_constructor("tag:yaml.org,2002:str", _Loader.construct_text)
_Loader.add_implicit_resolver("tag:yaml.org,2002:null", re.compile("None$"), ["N"])


def parse_yaml(text: str, source: str) -> Any:
    """Parse a YAML string. Raises ConfigError with `source` as the message prefix."""
    text = text.expandtabs() if text.lstrip()[:1] in ("{", "[") else _TAB.sub(" ", text)
    try:
        return yaml.load(text, _Loader)
    except yaml.MarkedYAMLError as error:
        mark: Any = error.problem_mark
        problem = str(error.problem)
        if type(error) is not yaml.MarkedYAMLError:  # raised by PyYAML rather than by `_Loader`
            problem = f"Invalid YAML.{_suggest_fix(text, mark, problem)}"
        raise ConfigError(f"{source}, line {mark.line + 1}: {problem}") from None
    except Exception:  # a mismatched tag such as `!!int abc` can raise anything
        raise ConfigError(f"{source}: Invalid YAML.") from None


def _suggest_fix(text: str, mark: yaml.Mark, problem: str) -> str:
    """Suggest a fix for common mistakes, such as tab indentation or quoted Windows paths."""
    line = "".join(text.splitlines()[mark.line : mark.line + 1])
    if line[: mark.column + 1].endswith("\t"):
        return " Indent with spaces, not tabs."
    if "escape" in problem:
        return " Use single quotes or no quotes for a value that contains backslashes."
    if ":\xa0" in text:
        return " Use a regular space after each colon, not a non-breaking space."
    return " Put the whole value in quotes." if _NEEDS_QUOTES.match(line) else ""
