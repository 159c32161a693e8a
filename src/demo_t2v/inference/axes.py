"""The axes of a comparison: the options that it varies, and the labels of their values."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import PureWindowsPath
from typing import Any, Final

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.field_types import FlagKey, UnquotedScalar
from demo_t2v.config.inference import FILE_OPTIONS, get_flag, select_options
from demo_t2v.config.key_hints import find_key, list_keys
from demo_t2v.config.schema import build_key_map, normalize_key
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import compute_short_hash, get_public_name, slugify
from demo_t2v.core.limits import MAX_COMPARED_COLUMNS
from demo_t2v.core.messages import quote_value

UNSET: Final = "default"
"""The value that leaves the varied option unset."""
_EXAMPLE: Final = "--vary guidance_scale=1,2,4"
_PLAIN_VALUE: Final = re.compile(r"[a-z0-9_.-]{0,39}[a-z0-9]")
"""A value that can be part of a folder's name on every system."""
_MOTION_OPTIONS: Final = ("motion_prompt", "motion")
_MAX_SHOWN_LENGTH: Final = 40


@dataclass(frozen=True)
class AxisValue:
    """One value of an axis."""

    label: str
    name: str
    """The value's part in the name of a column's folder."""
    options: Mapping[str, Any]
    """The config values to set. Empty if the option stays unset."""


@dataclass(frozen=True)
class RunValue(AxisValue):
    """The latest weights of one of several training runs."""

    group: str
    """The label that the run shares with the other training seeds of its method."""
    run: str
    """The public name of the run's folder."""
    seed: int | None


@dataclass(frozen=True)
class Axis:
    """A varied option, the snapshots of a training run, or several runs."""

    name: str
    """The option's flag without dashes, or the name of the run."""
    key: str
    """The config key that the axis varies."""
    values: Sequence[AxisValue]

    @property
    def replaced_keys(self) -> tuple[str, ...]:
        """The config keys that only this axis may set."""
        if self.key in _MOTION_OPTIONS:
            return _MOTION_OPTIONS
        return InferenceConfig.pairs.get(self.key, (self.key,))


def parse_axis(text: str) -> Axis:
    """Parse `OPTION=VALUE,VALUE`, with values quoted as in CSV. Raises ConfigError if invalid."""
    name, equals, rest = text.partition("=")
    if not equals:
        raise ConfigError(
            f"Expected an option and its values, as in {_EXAMPLE}, but got {quote_value(text)}."
        )
    key = _find_varied_key(normalize_key(name.strip().lstrip("-")))
    option = key if key in InferenceConfig.pairs else get_flag(key).removeprefix("--")
    parsed: dict[str, dict[str, Any]] = {}
    for value in _split_values(name, rest):
        options = _parse_value(key, value)
        if isinstance(number := options.get(key), float):
            value = f"{number:.15g}"
        if value in parsed:
            raise ConfigError(f"--vary {key} has the value {quote_value(value)} twice.")
        parsed[value] = options
    labels = _label_values([*parsed], are_paths=key in FILE_OPTIONS)
    values = [
        AxisValue(f"{option}={label}", _name_value(option, key, value), options)
        for label, (value, options) in zip(labels, parsed.items(), strict=True)
    ]
    return Axis(option, key, values)


def _find_varied_key(name: str) -> str:
    allowed = [*select_options(lambda option: option.shapes_video or option.indirect), "resolution"]
    keys = build_key_map(InferenceConfig).get(name, ())
    key = keys[0] if len(keys) == 1 else name
    if key in allowed:
        return key
    if key in ("prompt", "infer_dataset.csv_path"):
        raise ConfigError(
            "All columns have the same prompts. To show several prompts, pass --prompts FILE."
        )
    if keys:
        raise ConfigError(
            f"Cannot vary {name}, because it does not change a video. Vary an option such as "
            "guidance_scale, seed or lora."
        )
    similar = find_key(name, list_keys(InferenceConfig, ()))
    hint = f"Did you mean {similar}?" if similar else f"Choose one of: {', '.join(allowed)}."
    raise ConfigError(f"Cannot vary {quote_value(name)}, because there is no such option. {hint}")


def _split_values(name: str, text: str) -> list[str]:
    try:
        (values,) = csv.reader([text], skipinitialspace=True, strict=True)
    except csv.Error:
        raise ConfigError(
            f"Cannot split {quote_value(text)} into values. Put a value with commas, line breaks "
            "or quotes in double quotes, and double the quotes inside it."
        ) from None
    if len(values) < 2:
        raise ConfigError(
            f"--vary {name} needs at least two values, separated by commas, as in {_EXAMPLE}."
        )
    if len(values) > MAX_COMPARED_COLUMNS:
        raise ConfigError(
            f"--vary accepts at most {MAX_COMPARED_COLUMNS} values, but got {len(values):,}."
        )
    return [value.strip() for value in values]


def _parse_value(key: str, value: str) -> dict[str, Any]:
    """Convert a value to config values once, so that all its columns share a random seed."""
    if value == UNSET and key != "model":
        return {}
    if value.casefold() == "none" and key in (*_MOTION_OPTIONS, "negative_prompt"):
        return {}  # as in a prompt file
    given: Any = UnquotedScalar(value) if value in ("none", "off") else value
    if key in InferenceConfig.pairs:  # `256` or `480x832`
        height, _, width = value.partition("x")
        given = [height, width or height]
    config: InferenceConfig = load(
        InferenceConfig, None, (), {FlagKey(key, f"--vary {key}"): given}
    )
    return config.model_dump(exclude_unset=True)


def _name_value(option: str, key: str, value: str) -> str:
    """Name a value's folder. The name must not change, or existing videos are not found."""
    if _PLAIN_VALUE.fullmatch(value):
        return f"{option}-{value}"
    shown = get_public_name(value) if key in FILE_OPTIONS else value
    return f"{slugify(f'{option} {shown}', 50)}-{compute_short_hash(value)[:8]}"


def _label_values(values: Sequence[str], are_paths: bool) -> list[str]:
    """Return a short text for each value. Texts that would be equal get the value's number."""
    texts = _shorten_paths(values) if are_paths else [value or '""' for value in values]
    half = _MAX_SHOWN_LENGTH // 2
    texts = [
        f"{text[: half - 3]}...{text[-half:]}" if len(text) > _MAX_SHOWN_LENGTH else text
        for text in texts
    ]
    if len(set(texts)) == len(texts):
        return texts
    return [f"{text} ({number})" for number, text in enumerate(texts, 1)]


def _shorten_paths(paths: Sequence[str]) -> list[str]:
    """Keep the last two parts of each path's public name, or as many as tell the paths apart."""
    names = [get_public_name(path) for path in paths]
    split = [PureWindowsPath(name).parts for name in names]
    texts = []
    for name, parts in zip(names, split, strict=True):
        others = [other for other in split if other != parts]
        length = 2
        while any(other[-length:] == parts[-length:] for other in others):
            length += 1
        texts.append("/".join(parts[-length:]) or name)
    return texts
