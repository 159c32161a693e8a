"""The column names of prompt files and caption tables, each list in order of preference."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from demo_t2v.core.errors import UserError

WEBVID_PATH: Final = "videoid"
WEBVID_CAPTION: Final = "name"
"""The columns of WebVid, which are also the defaults of a `webvid` dataset and may be absent."""
TEXT_COLUMNS: Final = ("caption", "text", "sentence", "prompt", "description")
"""Interchangeable names of a caption or prompt. These columns never hold video IDs."""
CAPTION_COLUMNS: Final = (
    *TEXT_COLUMNS,
    WEBVID_CAPTION,
    "short_caption",  # the only MiraData caption column that fits in CLIP's 77 tokens
)
PATH_COLUMNS: Final = (
    *(WEBVID_PATH, "video_id", "video", "video_path", "path"),
    *("file_name", "filename", "file", "id", "image_path"),
)
PROMPT_COLUMNS: Final = (
    ("prompt", "prompts", *TEXT_COLUMNS, "prompt_en"),
    ("id", "video_id", WEBVID_PATH, "prompt_id", "name", "file_name", "filename"),
    ("motion", "motion_prompt", "motion_prompts"),
    ("seed",),
    ("negative_prompt", "negative"),
    ("image", "image_path", "first_frame"),
)
"""The columns of a prompt file, each with the aliases that other tools use for it."""


def normalize_column_name(name: Any) -> str:
    """Normalize a column name to lowercase, replacing spaces and dashes with underscores."""
    return re.sub(r"[\s_-]+", "_", str(name).strip(" \t\r\n\ufeff\"'#:*").casefold())


@dataclass(frozen=True)
class Columns:
    """The columns by which a table's header is recognized."""

    names: Sequence[Sequence[str]]
    """The accepted names of the text column, the ID or path column, and any other columns."""
    are_prompts: bool
    """A prompt file must name its text column. A caption table may have any header."""

    def find(self, header: Iterable[Any]) -> list[int | None]:
        """Return the index of each column in a header. A cell belongs to the first column."""
        cells = [*map(normalize_column_name, header)]
        found: list[int | None] = []
        for names in self.names:
            indices = (cells.index(name) for name in names if name in cells)
            found.append(next((index for index in indices if index not in found), None))
        return found

    def select_required(self, found: Sequence[int | None]) -> Sequence[int | None]:
        """Return the part of a result of `find` that a complete header has."""
        return found[: 1 if self.are_prompts else 2]

    def adapt(self, headers: Iterable[Iterable[Any]]) -> Columns:
        """Read the prompts from WebVid's `name` column if no possible header has a better one."""
        names = [{*map(normalize_column_name, header)} for header in headers]
        with_ids = [found for found in names if not found.isdisjoint(self.names[1])]
        if (
            self.are_prompts
            and any({WEBVID_PATH, WEBVID_CAPTION} <= found for found in names)
            and all(self.names[0][0] not in found for found in names)
            and all(found.isdisjoint(self.names[0]) for found in with_ids)
        ):
            return replace(self, names=[(WEBVID_CAPTION,), (WEBVID_PATH,), *self.names[2:]])
        return self

    def check_header(self, header: Sequence[Any], table: str) -> None:
        """Raise UserError if a header is empty, or lacks the column of prompts."""
        names, wanted = ", ".join(filter(None, (str(c).strip() for c in header))), self.names[0][0]
        if not names:
            raise UserError(f"{table} is empty. Expected a table with a `{wanted}` column.")
        if self.are_prompts and self.find(header)[0] is None:
            raise UserError(
                f"{table} has no `{wanted}` column. Found these columns: {names:.100}. Rename one "
                f"of them to `{wanted}`, or add a header."
            )
