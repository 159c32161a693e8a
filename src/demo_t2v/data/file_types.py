"""What a file is by the ending of its name."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, Literal

VIDEOS: Final = frozenset(
    (".mp4", ".webm", ".gif", ".mov", ".avi", ".mkv", ".m4v", ".mpg", ".mpeg", ".ogv", ".ts")
)
"""Usual endings of videos, in lower case."""
PICTURES: Final = (".png", ".jpg", ".jpeg", ".webp", ".bmp")
"""Usual endings of pictures, in lower case."""
_OTHER_VIDEOS: Final = frozenset(
    (".3gp", ".asf", ".flv", ".m2ts", ".mts", ".mxf", ".vob", ".wmv", ".y4m")
)
TABLES: Final = frozenset(
    (".csv", ".json", ".jsonl", ".ods", ".parquet", ".tsv", ".xls", ".xlsm", ".xlsx")
)
"""Endings of tables, in lower case."""
_MAY_MOVE: Final = (".png", ".webp")
"""Endings of pictures that may be animated."""
Kind = Literal["video", "picture"]


def kind_by_ending(name: str) -> Kind | None:
    """What a file with this name shows; None where its ending does not tell."""
    ending = os.path.splitext(name)[1].lower()  # noqa: PTH122 (names of millions of files)
    if ending in VIDEOS or ending in _OTHER_VIDEOS:
        return "video"
    return "picture" if ending in PICTURES and ending not in _MAY_MOVE else None


def without_ending(name: str) -> str:
    """A video's name without its ending. A folder of frames has none: `shot.2` stays whole."""
    stem, ending = os.path.splitext(name)  # noqa: PTH122 (a name, perhaps of another machine)
    return stem if ending.lower() in {*VIDEOS, *_OTHER_VIDEOS, *PICTURES} else name


def has_usual_ending(file: Path) -> bool:
    """Whether a file's name ends as those of most videos and pictures do."""
    return file.suffix.lower() in VIDEOS or file.suffix.lower() in PICTURES
