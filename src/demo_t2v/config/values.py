"""Values of options as people write them: sizes, intervals, motion prompts, seeds."""

from __future__ import annotations

import json
import logging
import random
import re
from typing import Annotated, Any, Final

from pydantic import AfterValidator, BeforeValidator, Field
from pydantic_core import PydanticCustomError

from demo_t2v.config.yaml_text import UnquotedScalar
from demo_t2v.core.launch import world_size

_log = logging.getLogger(__name__)
_SIZE: Final = re.compile(r"(\d{1,18}(?:\.\d+)?)\s*([KMGT])(?:(i?)B)?", re.ASCII | re.IGNORECASE)
_TIME: Final = r"\s*(?:frames?\s*)?\d[\d.,\s\u2013s-]*:(?!\d)"
_TIMELINE: Final = re.compile(_TIME, re.IGNORECASE)
_NEXT_ENTRY: Final = re.compile(rf";(?={_TIME}|\s*$)", re.IGNORECASE)
"""The end of an entry `FRAME: PROMPT` of a timeline, where another one or nothing follows."""
MAX_MOTION_PROMPT_LENGTH: Final = 100_000
"""Characters in a motion prompt, which may be a timeline."""


def parse_size(text: Any) -> Any:
    """Bytes of a size such as 8GB (8 * 10^9), 512MB or 7.5GiB (7.5 * 2^30); an int is bytes."""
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
    """The name of a device in small letters. Raises ValueError for one that cannot be."""
    # torch knows its devices, but takes seconds to load; none is called gpu.
    name = name.lower()
    if not re.fullmatch(r"(?!gpu\b)[a-z]+(:\d{1,4})?", name, re.ASCII):
        raise ValueError(
            f"Expected a device such as auto, cpu, cuda, cuda:1, mps or xpu, but got {name!r}."
        )
    return name


def check_motion(texts: tuple[str, ...]) -> tuple[str, ...]:
    """The texts. Raises ValueError if they are too long together."""
    if (length := sum(map(len, texts))) > MAX_MOTION_PROMPT_LENGTH:
        raise ValueError(
            f"The motion prompts contain {length:,} characters, but the limit is "
            f"{MAX_MOTION_PROMPT_LENGTH:,}."
        )
    return texts


def motion_text(value: Any) -> Any:
    """The text of a motion prompt: JSON in place of keys and lists."""
    is_text = not isinstance(value, (dict, list, tuple))
    return value if is_text else json.dumps(value, ensure_ascii=False, default=str)


def motion_texts(value: Any) -> Any:
    """The texts of a timeline, which are item together: entries `FRAME: PROMPT`, or any others.

    Keys become entries, too, unless a text in them has a sign that ends an entry. Manifests have
    the texts, and a video is made again if they differ.
    """
    if isinstance(value, str):
        texts = _NEXT_ENTRY.split(value) if _TIMELINE.match(value) else [value]
        return [text.strip() for text in texts if text.strip()]
    if not isinstance(value, (dict, list, tuple)):
        return value
    if isinstance(value, list):
        value = [item for item in value if item is not None]  # a dash without a text
    if all(isinstance(item, str) for item in value) and not isinstance(value, dict):
        return [text for item in value for text in motion_texts(item)]
    mappings = [value] if isinstance(value, dict) else value
    if all(isinstance(item, dict) for item in mappings):
        entries = [entry for item in mappings for entry in item.items()]
        if empty := [time for time, text in entries if text is None or not str(text).strip()]:
            raise ValueError(
                f"The motion prompt at {empty[0]} is empty. Add one, for example `{empty[0]}: "
                "falls`."
            )
        pairs = [f"{time}: {text}" for time, text in entries]
        texts = [text for pair in pairs for text in motion_texts(pair)]
        if texts and texts[0].startswith("0") and not re.search(r"[;|\[{\n]", "".join(texts)):
            return texts
    return [motion_text(value)]


def _interval(value: Any) -> Any:
    """Two numbers of a text such as `0.3-1`, or of a list with one such text."""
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
    tuple[NoiseLevel, NoiseLevel], BeforeValidator(_interval), AfterValidator(_check_interval)
]
"""Lowest and highest noise level, as fractions of the training's timesteps."""
ALL_NOISE_LEVELS: Final = (0.0, 1.0)


def drawn_seed(value: Any) -> Any:
    """A random seed for -1, which a line tells."""
    if str(value).strip() != "-1":
        return value
    if world_size() > 1:
        raise ValueError(
            "A random seed (-1) cannot be used with multiple processes. Pass a non-negative seed."
        )
    seed = random.randrange(2**32)
    _log.warning("Using random seed %d.", seed)
    return seed


def as_list(value: Any) -> Any:
    """A single text as a list."""
    return [value] if isinstance(value, str) else value
