"""Captions of videos: from a table whose rows name them, or from a folder of both."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from demo_t2v.data.errors import ClipError as ClipError
from demo_t2v.data.video.paths import find_video as find_video


def read_captions(
    file: Path, path_column: str = "videoid", caption_column: str = "name"
) -> Iterator[tuple[str, str]]:
    """The (path, caption) pairs of a table (`Table`), or of a folder of videos.

    `page_dir/videoid` as `path_column` joins two columns by a slash. In a table without WebVid's
    `videoid` and `name`, these are found by other usual names. In a folder, `dog.txt` beside
    `dog.mp4` has its caption; a folder without such texts has a table, which names the videos by
    their paths below it, or below the only folder with videos. Raises ClipError for a file that
    cannot be read or lacks a column, and for a folder without videos or captions.
    """
    from demo_t2v.data.clips.caption_files import read_folder, read_table  # tables of many kinds

    read = read_folder if file.is_dir() else read_table
    yield from read(file, path_column, caption_column)
