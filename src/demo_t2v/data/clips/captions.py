"""Read video captions as plain (path, caption) pairs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from demo_t2v.data.errors import ClipError as ClipError
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.data.video.paths import find_video as find_video


def read_captions(
    file: Path, path_column: str = "videoid", caption_column: str = "name"
) -> Iterator[tuple[str, str]]:
    """Yield (path, caption) pairs from a table or from a folder of captioned videos.

    A video with several captions is yielded once per caption. See `pair_videos` for the layouts.

    Args:
        file: A table in any format that `Table` supports, or a folder.
        path_column: Column with the video paths. `page_dir/videoid` joins two columns with a slash.
        caption_column: Column with the captions. If WebVid's `videoid` and `name` columns are
            absent, the columns are detected.

    Raises:
        ClipError: If the file is unreadable or lacks a column, or if the folder has no videos or no
            captions.
    """
    folder, table = (file, None) if file.is_dir() else (None, file)
    for pair in pair_videos(folder, table, PairingOptions(path_column, caption_column)).pairs:
        for caption in pair.captions or ("",):
            yield pair.key, caption
