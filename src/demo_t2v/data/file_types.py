"""Classify files by their extension."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, Literal

VIDEO_EXTENSIONS: Final = frozenset(
    (".mp4", ".webm", ".gif", ".mov", ".avi", ".mkv", ".m4v", ".mpg", ".mpeg", ".ogv", ".ts")
)
"""Common video extensions, in lowercase."""
IMAGE_EXTENSIONS: Final = (".png", ".jpg", ".jpeg", ".webp", ".bmp")
"""Common image extensions, in lowercase."""
_RARE_VIDEO_EXTENSIONS: Final = frozenset(
    (".3gp", ".asf", ".flv", ".m2ts", ".mts", ".mxf", ".vob", ".wmv", ".y4m")
)
ALL_VIDEO_EXTENSIONS: Final = VIDEO_EXTENSIONS | _RARE_VIDEO_EXTENSIONS
TABLE_EXTENSIONS: Final = frozenset(
    (".csv", ".json", ".jsonl", ".ods", ".parquet", ".tsv", ".xls", ".xlsm", ".xlsx")
)
"""Table extensions, in lowercase."""
_ANIMATABLE_EXTENSIONS: Final = (".png", ".webp")
"""Extensions of image formats that support animation."""
MediaType = Literal["video", "picture"]


def infer_media_type_from_extension(name: str) -> MediaType | None:
    """Return the media type implied by a file extension, or None if it is ambiguous or unknown."""
    extension = os.path.splitext(name)[1].lower()  # noqa: PTH122 (faster than Path)
    if extension in ALL_VIDEO_EXTENSIONS:
        return "video"
    return (
        "picture"
        if extension in IMAGE_EXTENSIONS and extension not in _ANIMATABLE_EXTENSIONS
        else None
    )


def strip_media_extension(name: str) -> str:
    """Strip a video or image extension from a name.

    A name without such an extension, such as the folder name `shot.2`, is returned unchanged.
    """
    stem, extension = os.path.splitext(name)  # noqa: PTH122 (may be a path from another OS)
    return stem if extension.lower() in {*ALL_VIDEO_EXTENSIONS, *IMAGE_EXTENSIONS} else name


def has_common_extension(file: Path) -> bool:
    """Return True if the file has a common video or image extension."""
    return file.suffix.lower() in VIDEO_EXTENSIONS or file.suffix.lower() in IMAGE_EXTENSIONS
