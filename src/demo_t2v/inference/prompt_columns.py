"""Refuse the columns of a prompt file that ask for something that generation would ignore."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from typing import Final

from demo_t2v.config.inference import InferenceConfig, get_flag, select_options
from demo_t2v.config.schema import build_key_map
from demo_t2v.core.errors import UserError
from demo_t2v.data.tables import TableRow, normalize_column_name
from demo_t2v.data.tables.columns import PROMPT_COLUMNS

EMPTY_VALUES: Final = ("", "-", "\u2013", "\u2014", "n/a", "na", "nan", "none", "null")
"""Placeholder values that are treated as an empty cell."""

_ROW_OPTIONS: Final = ("seed", "negative_prompt", "motion_prompt", "motion", "image")
"""The options that a row may set."""
_METADATA_OPTIONS: Final = ("height", "width", "num_frames", "fps", "format", "model")
"""The options whose columns are ignored, because tables of existing videos have them."""
_FOREIGN_NAMES: Final = {
    "num_inference_steps": (
        *("ddim_steps", "num_steps", "inference_steps", "infer_steps", "sample_steps"),
        *("sampling_steps", "num_sampling_steps"),
    ),
    "guidance_scale": ("sample_guide_scale", "cfg", "cfg_scale"),
    "scheduler": ("sampler", "sampler_name", "sample_solver"),
    "flow_shift": ("sample_shift",),
    "lora": ("loras", "lora_name", "lora_path"),
    "lora_strength": ("lora_scale", "lora_weight"),
}
"""The names that other tools use for our options."""
_NOT_A_TYPO: Final = re.compile(r"seen|\w*(idx|uid|\d)|prompt_\w\w")
"""Ordinary column names that are one character away from a known one, such as `video_uid`."""


def check_no_ignored_requests(records: Iterable[TableRow], table: str) -> None:
    """Raise UserError if a sampling option's column or a misspelled column has a value."""
    for record in records:  # each JSON record has its own header
        if {"settings", "sha256"} <= {*record.header}:  # a manifest describes finished videos
            continue
        problems = [
            problem
            for index, problem in _find_problems(record.header, tuple(record.indices))
            if index < len(record.values)
            and str(record.values[index]).strip().casefold() not in (*EMPTY_VALUES, "[]", "{}")
        ]
        if problems:
            raise UserError(f"{table}: {' '.join(problems)}")


@lru_cache(maxsize=64)
def _find_problems(header: Sequence[str], used: Sequence[int | None]) -> list[tuple[int, str]]:
    """Return the index of each column that must be empty, and the error if it is not."""
    names = [normalize_column_name(name) for name in header]
    absent = [*_iter_absent_names(names, used)]
    problems = []
    for index, name in enumerate(names):
        column = str(header[index]).strip()
        if any(name in aliases for aliases in PROMPT_COLUMNS):
            continue
        if key := _map_refused_names().get(name.replace("_", "")):
            option = get_flag(key).removeprefix("--").replace("-", "_")
            problem = (
                f"A row cannot set `{column}`, because all videos of a command share this setting. "
                "Remove or rename the column. To try several values, use "
                f"`demo-t2v compare --vary {option}=A,B`."
            )
            problems.append((index, problem))
        elif known := next((known for known in absent if _is_typo(name, known)), None):
            problem = (
                f"Unknown column `{column}`. Rename it to `{known}`, or to an unrelated name if "
                "it should be ignored."
            )
            problems.append((index, problem))
    return problems


@cache
def _map_refused_names() -> dict[str, str]:
    """Map each name of an option that a row cannot set to the option's key.

    The names have no underscores, so that `cfgScale` matches too.
    """
    refused = {*select_options(lambda option: option.shapes_video or option.indirect)}
    refused -= {*_ROW_OPTIONS, *_METADATA_OPTIONS}
    names = {name: keys[0] for name, keys in build_key_map(InferenceConfig).items()}
    names |= {name: key for key, aliases in _FOREIGN_NAMES.items() for name in aliases}
    return {name.replace("_", ""): key for name, key in names.items() if key in refused}


def _iter_absent_names(names: Sequence[str], used: Sequence[int | None]) -> Iterator[str]:
    """Yield the names of the known columns that a header lacks."""
    if "prompt" not in names:  # the prompts would come from a column such as `description`
        yield "prompt"
    for aliases, index in zip(PROMPT_COLUMNS, used, strict=True):
        if index is None:
            yield from aliases


def _is_typo(name: str, known: str) -> bool:
    """Return True if `name` is `known` with one letter added, removed, replaced or moved by one."""
    if _NOT_A_TYPO.fullmatch(name):
        return False
    if len(known) < 3:  # too many names are one letter away from `id`
        return name == f"{known}s"
    start = next((i for i, letter in enumerate(known) if letter != name[i : i + 1]), len(known))
    typed, expected = name[start:], known[start:]
    if typed in (expected[1:], expected[:2][::-1] + expected[2:]):
        return True
    # A new first letter usually makes another word, such as `emotion` or `feed`.
    return start > 0 and typed[1:] in (expected, expected[1:])
