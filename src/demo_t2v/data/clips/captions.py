"""Load video captions from a table or from a folder that contains videos and captions."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from demo_t2v.data.clips.caption_files import read_folder, read_table
from demo_t2v.data.errors import ClipError as ClipError
from demo_t2v.data.video.paths import find_video as find_video


def read_captions(
    file: Path, path_column: str = "videoid", caption_column: str = "name"
) -> Iterator[tuple[str, str]]:
    """Yield (path, caption) pairs from a table or from a folder of videos.

    In a folder, the caption of `dog.mp4` is read from `dog.txt`. A folder without such files needs
    a table whose paths are relative to the folder, or to its only subfolder with videos.

    Args:
        file: A table in any format that `Table` supports, or a folder.
        path_column: Column with the video paths. `page_dir/videoid` joins two columns with a slash.
        caption_column: Column with the captions. If WebVid's `videoid` and `name` columns are
            absent, other common column names are tried.

    Raises:
        ClipError: If the file is unreadable or lacks a column, or if the folder has no videos or no
            captions.
    """
    read = read_folder if file.is_dir() else read_table
    for key, caption, *_ in read(file, path_column, caption_column):
        yield key, caption
