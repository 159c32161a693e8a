"""Field types and validators for paths, sizes, intervals, motion prompts and seeds.

They convert the unquoted scalars produced by `config.yaml_parser`.
"""

from __future__ import annotations

import json
import logging
import os
import random
import re
from pathlib import Path
from typing import Annotated, Any, Final, Self

import yaml
from pydantic import AfterValidator, BeforeValidator, Discriminator, Field, PlainSerializer
from pydantic_core import PydanticCustomError

from demo_t2v.core.launch import get_world_size
from demo_t2v.core.limits import MAX_MOTION_PROMPT_LENGTH
from demo_t2v.core.messages import inform

_log = logging.getLogger(__name__)
_SIZE: Final = re.compile(r"(\d{1,18}(?:\.\d+)?)\s*([KMGT])(?:(i?)B)?", re.ASCII | re.IGNORECASE)
_TIME: Final = r"\s*(?:frames?\s*)?\d[\d.,\s\u2013s-]*:(?!\d)"
_TIMELINE: Final = re.compile(_TIME, re.IGNORECASE)
_NEXT_ENTRY: Final = re.compile(rf";(?={_TIME}|\s*$)", re.IGNORECASE)
"""A semicolon that ends a `FRAME: PROMPT` entry, before the next entry or the end of the text."""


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
    if not os.path.exists(text):  # noqa: PTH110 (a real name may contain `$`)
        for name in _VARIABLE.findall(text):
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


def parse_size(text: Any) -> Any:
    """Convert a size such as 8GB (8 * 10^9) or 7.5GiB (7.5 * 2^30) to bytes.

    A plain integer is interpreted as a number of bytes.
    """
    if isinstance(text, UnquotedScalar) and re.fullmatch(r"\d{1,18}", text, re.ASCII):
        return int(text)
    if isinstance(text, int) and not isinstance(text, bool):
        return text
    match = _SIZE.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None:
        raise PydanticCustomError("size", "Input should be a size such as 8GB, 512MB or 7.5GiB")
    number, letter, binary = match.groups()
    return int(float(number) * (1024 if binary else 1000) ** ("KMGT".index(letter.upper()) + 1))


def check_device(name: str) -> str:
    """Return the lowercased device name. Raises ValueError if the name is malformed."""
    # Only check the syntax, because importing torch takes seconds. "gpu" is never a valid device.
    name = name.lower()
    if not re.fullmatch(r"(?!gpu\b)[a-z]+(:\d{1,4})?", name, re.ASCII):
        raise ValueError(
            f"Expected a device such as auto, cpu, cuda, cuda:1, mps or xpu, but got {name!r}."
        )
    return name


def check_motion_length(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return `texts` unchanged. Raises ValueError if their total length exceeds the limit."""
    if (length := sum(map(len, texts))) > MAX_MOTION_PROMPT_LENGTH:
        raise ValueError(
            f"The motion prompts contain {length:,} characters, but the limit is "
            f"{MAX_MOTION_PROMPT_LENGTH:,}."
        )
    return texts


def serialize_motion_prompt(value: Any) -> Any:
    """Serialize a motion prompt given as a dict or list to JSON. Other values pass through."""
    is_text = not isinstance(value, (dict, list, tuple))
    return value if is_text else json.dumps(value, ensure_ascii=False, default=str)


def split_motion_entries(value: Any) -> Any:
    """Normalize the value of the `motion` option to a list of strings.

    Timelines are split into `FRAME: PROMPT` entries. A mapping is converted to the same format,
    unless one of its prompts contains a separator character. The output format must not change: the
    result is stored in manifests, and a video is regenerated if the new value differs from the
    stored one.
    """
    if isinstance(value, str):
        texts = _NEXT_ENTRY.split(value) if _TIMELINE.match(value) else [value]
        return [text.strip() for text in texts if text.strip()]
    if not isinstance(value, (dict, list, tuple)):
        return value
    if isinstance(value, list):
        value = [item for item in value if item is not None]  # skip empty YAML list items
    if all(isinstance(item, str) for item in value) and not isinstance(value, dict):
        return [text for item in value for text in split_motion_entries(item)]
    mappings = [value] if isinstance(value, dict) else value
    if all(isinstance(item, dict) for item in mappings):
        entries = [entry for item in mappings for entry in item.items()]
        if empty := [time for time, text in entries if text is None or not str(text).strip()]:
            position = empty[0]
            raise ValueError(
                f"The motion prompt at timeline position {position} is empty. Describe a motion, "
                f"for example `{position}: falls`."
            )
        pairs = [f"{time}: {text}" for time, text in entries]
        texts = [text for pair in pairs for text in split_motion_entries(pair)]
        if texts and texts[0].startswith("0") and not re.search(r"[;|\[{\n]", "".join(texts)):
            return texts
    return [serialize_motion_prompt(value)]


def _parse_interval(value: Any) -> Any:
    """Split a range such as `0.3-1`, optionally wrapped in a list, into its two bounds."""
    if isinstance(value, (list, tuple)) and len(value) == 1:
        (value,) = value
    if not isinstance(value, str):
        return value
    low, dash, high = value.partition("-")
    if not dash:
        raise PydanticCustomError(
            "interval", "Input should be a range of noise levels such as 0.3-1"
        )
    return [low.strip(), high.strip()]


def _check_interval(interval: tuple[float, float]) -> tuple[float, float]:
    if interval[0] > interval[1]:
        raise ValueError(
            f"The lower noise level must come first, but got {interval[0]:g}-{interval[1]:g}."
        )
    return interval


NoiseLevel = Annotated[float, Field(ge=0, le=1)]
Interval = Annotated[
    tuple[NoiseLevel, NoiseLevel], BeforeValidator(_parse_interval), AfterValidator(_check_interval)
]
"""The lowest and highest noise level, as fractions of the number of training timesteps."""
ALL_NOISE_LEVELS: Final = (0.0, 1.0)


def resolve_seed(value: Any) -> Any:
    """Replace a seed of -1 with a random seed, and log the seed that was chosen."""
    if str(value).strip() != "-1":
        return value
    if get_world_size() > 1:
        raise ValueError(
            "A random seed (-1) cannot be used with multiple processes. Pass a non-negative seed."
        )
    seed = random.randrange(2**32)
    inform(f"Using random seed {seed}.", _log)
    return seed


def as_list(value: Any) -> Any:
    """Wrap a single string in a list."""
    return [value] if isinstance(value, str) else value
