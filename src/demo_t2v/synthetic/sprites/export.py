"""Exports the `sprites` dataset as video files with a caption CSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import numpy as np

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ClipError
from demo_t2v.core.path_checks import make_folder
from demo_t2v.data.video import ClipSamplingConfig, write_video
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip

_HEADER: Final = ["videoid", "name"]
_NAME: Final = re.compile(r"sprites-(?P<seed>\d+)-\d+-(?P<frames>[1-9]\d*)-\d+-(?P<index>\d+)")


def _read_table(file: Path) -> list[list[str]]:
    """Return the header and rows of `file`. Raises ClipError if it belongs to another dataset."""
    if not file.exists():
        return [_HEADER]
    # A spreadsheet may have saved the file in any encoding, and the bytes must be kept.
    with file.open(encoding="utf-8", errors="surrogateescape", newline="") as stream:
        table = [row for row in csv.reader(stream) if row]
    if not all(row[0].startswith("sprites-") for row in table[1:]):
        raise ClipError(
            f"{file} already contains captions for other videos. Choose another folder."
        )
    return table if len(table) > 1 else [_HEADER]


def _generate_caption(seed: int, index: int, frames: int) -> str:
    """Render a clip at a tiny resolution, on which its caption does not depend."""
    return sample_sprite_clip(np.random.default_rng([seed, index]), 8, frames).caption


def _is_edited(row: list[str]) -> bool:
    if not (name := _NAME.fullmatch(row[0])):
        return True
    return row[1:] != [_generate_caption(*map(int, name.group("seed", "index", "frames")))]


def write_sprite_dataset(
    folder: Path,
    clips: int,
    *,
    seed: int = 0,
    resolution: int = 64,
    frames: int = ClipSamplingConfig.frames,
    fps: int = int(ClipSamplingConfig.fps),
    on_clip: Callable[[], None] | None = None,
) -> Path:
    """Write `sprites` clips to a folder in the WebVid layout.

    The same arguments always give the same frames and captions, although the x264 encoding of the
    frames may vary slightly. Existing videos are kept, so an interrupted export can be resumed.
    Rows that the user has edited or removed stay that way.

    Args:
        folder: Output folder for `videos/<videoid>.mp4` and `captions.csv`. The CSV has the columns
            `videoid,name`.
        clips: Number of clips.
        seed: Random seed for sampling the clips.
        resolution: Height and width in pixels.
        frames: Number of frames per clip.
        fps: Frame rate of the video files.
        on_clip: Called after each clip.

    Returns:
        The path of the caption CSV.

    Raises:
        UserError: If `clips` is less than 1, MP4 does not support the resolution, or the folder
            contains another dataset or edited rows of clips that are not requested.
        OSError: If a file cannot be written.
    """
    if clips < 1:
        raise ClipError(f"The number of clips must be at least 1, but got {clips}.")
    make_folder(folder / "videos")
    captions = folder / "captions.csv"
    header, *rows = _read_table(captions)
    # The name encodes all settings, so a clip rendered with other settings is never reused.
    prefix = f"sprites-{seed}-{resolution}-{frames}-{fps}"
    indices = {f"{prefix}-{index:06d}": index for index in range(clips)}
    if edited := next((row for row in rows if row[0] not in indices and _is_edited(row)), None):
        raise ClipError(
            f"{captions} has edited rows that these settings would remove, such as {edited[0]}. "
            "Choose another folder, or use the earlier settings and at least as many clips."
        )
    listed = {row[0] for row in rows}
    rows = [row for row in rows if row[0] in indices]
    last = max((indices[row[0]] for row in rows), default=-1)
    column = header.index("name") if "name" in header[1:] else 1
    for name, index in indices.items():
        video = folder / "videos" / f"{name}.mp4"
        caption = None
        # An unlisted clip before the last listed one was removed by the user.
        if (name in listed or index > last) and not video.exists():
            clip = sample_sprite_clip(np.random.default_rng([seed, index]), resolution, frames)
            caption = clip.caption
            with atomic_write(video) as unfinished:
                write_video(clip.frames, unfinished, fps, "mp4")
        if index > last:
            rows.append([name, *[""] * max(1, len(header) - 1)])
            rows[-1][column] = caption or _generate_caption(seed, index, frames)
        if on_clip:
            on_clip()
    with (
        atomic_write(captions) as partial,
        partial.open("w", encoding="utf-8", errors="surrogateescape", newline="") as stream,
    ):
        csv.writer(stream).writerows([header, *rows])
    return captions
