"""Grids that combine every content prompt with every motion prompt.

DEMO (arXiv 2410.24219) encodes content and motion separately, so any motion prompt can be paired
with any content prompt. Each column of a grid has one content prompt and one seed, and each row has
one motion prompt or timeline.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from demo_t2v.config import InferenceConfig
from demo_t2v.core.atomic_io import FRAME_PATTERN, move_path, sync_tree
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.temporary_files import make_unique_suffix, temporary_path
from demo_t2v.inference.jobs import (
    PROMPT_FILE_EXTENSIONS,
    STDIN_PATH,
    Job,
    PromptRow,
    check_prompt,
    make_jobs,
)
from demo_t2v.inference.outputs import move_to_free_name
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.storage import is_local_folder

MAX_GRID_SIZE: Final = 32
"""Maximum number of rows or columns in a grid."""
CONTACT_SHEET_NAME: Final = "grid"
"""File name of the contact sheet, without the seed and the extension."""


@dataclass(frozen=True)
class PromptGrid:
    """The content prompts and motion prompts of a grid, each with an ID.

    Raises:
        UserError: If there are more than `MAX_GRID_SIZE` rows or columns.
    """

    columns: Sequence[tuple[str, ...]]
    """One (ID, content prompt) pair per column."""
    rows: Sequence[tuple[str, str]]
    """One (ID, motion prompt) pair per row. The motion prompt may be a timeline."""

    def __post_init__(self) -> None:
        if max(len(self.rows), len(self.columns)) > MAX_GRID_SIZE:
            raise UserError(
                f"A grid can have at most {MAX_GRID_SIZE} rows and "
                f"{MAX_GRID_SIZE} columns, but got "
                f"{len(self.rows)} motion prompts and {len(self.columns)} content prompts."
            )

    def make_jobs(self, seed: int, config: InferenceConfig | None = None) -> list[Job]:
        """Create one job per grid cell, in row-major order.

        All jobs in a column share a seed, which `inference.jobs.make_jobs` derives from the
        column's ID.
        """
        columns = make_jobs(self.columns, 1, seed, config)
        return [
            replace(column, id=f"row {row}, column {column.id}", motion=motion)
            for row, motion in self.rows
            for column in columns
        ]


def read_grid(contents: Sequence[str], motions: Sequence[str]) -> PromptGrid:
    """Build a grid from content prompts and motion prompts.

    Each argument is a list that holds either the prompts themselves or the path of a single prompt
    file, which is read with `read_prompts`. In a file of motion prompts, the `motion` column is
    used, or the `prompt` column if the `motion` cell is empty. Raises UserError if a prompt or file
    is invalid, or the grid is too large.
    """
    columns = [row.without_motion for row in _read_rows(contents, "content")]
    rows = [(name, motion[-1]) for name, *motion in _read_rows(motions, "motion")]
    return PromptGrid(columns, rows)


def _read_rows(values: Sequence[str], option: str) -> list[PromptRow]:
    """Read rows from a prompt file, or build numbered rows from the given prompts.

    A value with a leading space is always a prompt, even if it looks like a file name.
    """
    files = [
        text
        for text in values
        if text[:1] != " " and Path(text).suffix.lower() in PROMPT_FILE_EXTENSIONS
    ]
    if len(values) == 1 and (files or values[0] == str(STDIN_PATH)):
        return read_prompts(Path(values[0]))
    for text in files:
        if len(text.split()) == 1:
            raise UserError(
                f"--{option} {text} is a prompt file and cannot be combined with other --{option} "
                "values. Pass either one prompt file or individual prompts."
            )
    return [
        PromptRow((str(number), check_prompt(text, f"--{option} {number}")))
        for number, text in enumerate(values, start=1)
    ]


def save_contact_sheet(
    first_video: Path, write: Callable[[Path], None], overwrite: bool = False
) -> Path:
    """Write a grid's contact sheet next to its videos, and return the sheet's path.

    The name includes the seed if the videos' names do. Unless `overwrite` is set, a different sheet
    of that name stays, and the new name gets a hash. Raises OSError if writing fails.
    """
    seed = re.search(r"(-seed-\d+)?$", first_video.stem)
    file = first_video.with_stem(CONTACT_SHEET_NAME + (seed[0] if seed else ""))
    with temporary_path(file, make_unique_suffix()) as sheet:
        write(sheet)
        sync_tree(sheet)
        if overwrite or (file.is_dir() and not any(file.glob(FRAME_PATTERN))):
            move_path(sheet, file, FRAME_PATTERN)
            return file
        return move_to_free_name(sheet, file)


def is_contact_sheet(name: str) -> bool:
    """Return True if `name` is a file name that `save_contact_sheet` can produce."""
    return (
        re.fullmatch(rf"{CONTACT_SHEET_NAME}(-seed-\d+)?(-[0-9a-f]{{8}})?(\.\w+)?", name)
        is not None
    )


def check_grid(config: InferenceConfig, explicit_keys: Collection[str]) -> None:
    """Raise ConfigError for unsupported options.

    `explicit_keys` come from the command line. The grid replaces a config file's prompts and
    repeat count, so that it can share the file with `generate`.
    """
    if config.motion or config.motion_prompt is not None:
        raise ConfigError(
            "The motion prompts of a grid must be passed with --motion. Remove the `motion` or "
            "`motion_prompt` config key."
        )
    if not is_local_folder(config.out):
        raise ConfigError(
            f"A grid needs a local output folder, but got {get_public_name(config.out)}."
        )
    if config.infer_dataset.repeat_times > 1 and "infer_dataset.repeat_times" in explicit_keys:
        raise ConfigError(
            "A grid has one video for each --content and --motion, so it cannot repeat them. "
            "Remove `repeat`, and use another --seed for each grid."
        )
    prompts = {"prompt": config.prompt, "infer_dataset.csv_path": config.infer_dataset.csv_path}
    if any(prompts.get(key) is not None for key in explicit_keys):
        raise ConfigError(
            "The prompts of a grid must be passed with --content. Remove the `prompt` or `prompts` "
            "config key."
        )
