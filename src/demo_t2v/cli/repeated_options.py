"""Refuse two models or inputs for an option that takes one. Typer would keep only the last."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.messages import quote_value

_OUTPUTS: Final = ("--out", "--to", "--plot", "--grid", "--write-prompts", "--feature-cache")
"""The path options that are not inputs. As for any setting, their last value applies."""
_TEXT_INPUTS: Final = ("--prompt", "--against", "--content")
_REMEDIES: Final = {
    "--image": "For one video per image, use a prompt file with an `image` column.",
    "--model": "Remove one of them, or compare them with `demo-t2v compare --vary model=A,B`.",
}


def describe_repeated_input(command: Any, args: Sequence[str]) -> str:
    """Return an error message if an option got two different inputs, or else ""."""
    seen: dict[str, tuple[str, str]] = {}
    for option, name, value in _iter_option_values(command, args):
        flag = option.opts[0]
        is_path = isinstance(option.metavar, PathMetavar) and flag not in _OUTPUTS
        if option.multiple or not (is_path or flag in _TEXT_INPUTS):
            continue
        typed, first = seen.setdefault(flag, (name, value))
        if first.rstrip("/\\") != value.rstrip("/\\"):
            shown = (quote_value(get_public_name(v) if "://" in v else v) for v in (first, value))
            remedy = _REMEDIES.get(flag, "Remove one of them.")
            return f"Expected one {typed}, but got {' and '.join(shown)}. {remedy}"
    return ""


def _iter_option_values(command: Any, args: Sequence[str]) -> Iterator[tuple[Any, str, str]]:
    """Yield each typed option that takes a value, with its typed name and its value."""
    options = {
        flag: option
        for option in command.params
        for flag in option.opts
        if flag.startswith("-") and not option.is_flag
    }
    remaining = iter(args)
    for arg in remaining:
        if arg == "--":
            return
        name, equals, value = arg.partition("=")
        canonical = f"--{normalize_flag(name[2:])}" if name.startswith("--") else name
        if option := options.get(name) or options.get(canonical):
            for given in [value] if equals else islice(remaining, 1):
                yield option, name, given
