"""Refuse the columns of a prompt file that ask for something that generation would ignore."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from demo_t2v.core.errors import UserError
from demo_t2v.data.tables import TableRow, normalize_column_name
from demo_t2v.data.tables.columns import PROMPT_COLUMNS

EMPTY_VALUES: Final = ("", "-", "\u2013", "\u2014", "n/a", "na", "nan", "none", "null")
"""Placeholder values that are treated as an empty cell."""

_SAMPLING_OPTIONS: Final = {
    "steps": (
        *("num_inference_steps", "ddim_timesteps", "ddim_steps", "num_steps", "inference_steps"),
        *("infer_steps", "sample_steps", "sampling_steps", "num_sampling_steps"),
    ),
    "guidance": ("guidance_scale", "guide_scale", "sample_guide_scale", "cfg", "cfg_scale"),
    "content_guidance": ("content_guidance_scale",),
    "motion_guidance": ("motion_guidance_scale",),
    "bypass_guidance": ("bypass_guidance_scale",),
    "guidance_order": (),
    "guidance_interval": (),
    "content_guidance_interval": (),
    "motion_guidance_interval": (),
    "bypass_guidance_interval": (),
    "scheduler": ("sampler", "sampler_name", "sample_solver"),
    "speed": (),
    "lora": ("loras", "lora_name", "lora_path"),
    "lora_strength": ("lora_scale", "lora_weight"),
    "lora_expert": (),
}
"""The options that a row cannot set, with our aliases and those of other tools.

The size, length, frame rate and model are not listed, because tables of real videos have them.
"""
_OPTION_OF_COLUMN: Final = {
    name.replace("_", ""): option  # also matches `cfgScale`
    for option, aliases in _SAMPLING_OPTIONS.items()
    for name in (option, *aliases)
}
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
        if any(name in aliases for aliases in PROMPT_COLUMNS) or _NOT_A_TYPO.fullmatch(name):
            continue
        if option := _OPTION_OF_COLUMN.get(name.replace("_", "")):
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


def _iter_absent_names(names: Sequence[str], used: Sequence[int | None]) -> Iterator[str]:
    """Yield the names of the known columns that a header lacks."""
    if "prompt" not in names:  # the prompts would come from a column such as `description`
        yield "prompt"
    for aliases, index in zip(PROMPT_COLUMNS, used, strict=True):
        if index is None:
            yield from aliases


def _is_typo(name: str, known: str) -> bool:
    """Return True if `name` is `known` with one letter added, removed, replaced or moved by one."""
    if len(known) < 3:  # too many names are one letter away from `id`
        return name == f"{known}s"
    start = next((i for i, letter in enumerate(known) if letter != name[i : i + 1]), len(known))
    typed, expected = name[start:], known[start:]
    if typed in (expected[1:], expected[:2][::-1] + expected[2:]):
        return True
    # A new first letter usually makes another word, such as `emotion` or `feed`.
    return start > 0 and typed[1:] in (expected, expected[1:])
