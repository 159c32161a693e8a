"""The caption readers of version 0.5, superseded by `demo_t2v.data.pairing.pair_videos`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from demo_t2v.data.clips.captions import read_captions


def read_table(file: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, str]]:
    """Yield the (path, caption) pairs of a table."""
    return read_captions(file, path_column, caption_column)


def read_folder(folder: Path, path_column: str, caption_column: str) -> Iterator[tuple[str, str]]:
    """Yield the (path, caption) pairs of a folder of videos."""
    return read_captions(folder, path_column, caption_column)
