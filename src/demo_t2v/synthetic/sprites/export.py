"""Exports the `sprites` dataset as video files with a caption CSV."""

from __future__ import annotations

import csv
from collections.abc import Callable
from pathlib import Path

import numpy as np

from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.errors import ClipError
from demo_t2v.data.video import ClipSamplingConfig, write_video
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip


def _check_captions(file: Path) -> None:
    """Raise ClipError if `file` exists and belongs to another dataset."""
    if file.exists():
        with file.open(encoding="utf-8", errors="replace", newline="") as stream:
            names = [row[0] for row in csv.reader(stream) if row]
        if not all(name.startswith("sprites-") for name in names[1:]):
            raise ClipError(
                f"{file} already contains captions for other videos. Choose another folder."
            )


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
            contains another dataset.
        OSError: If a file cannot be written.
    """
    if clips < 1:
        raise ClipError(f"The number of clips must be at least 1, but got {clips}.")
    make_folder(folder / "videos")
    captions = folder / "captions.csv"
    _check_captions(captions)
    with (
        atomic_write(captions) as partial,
        partial.open("w", encoding="utf-8", newline="") as stream,
    ):
        writer = csv.writer(stream)
        writer.writerow(["videoid", "name"])
        for index in range(clips):
            # The file name encodes all settings, so a clip rendered with other settings is never
            # reused.
            name = f"sprites-{seed}-{resolution}-{frames}-{fps}-{index:06d}"
            video = folder / "videos" / f"{name}.mp4"
            exists = video.exists()
            # If the video exists, only its caption is needed, so render the clip at a tiny
            # resolution. The caption does not depend on the resolution.
            clip = sample_sprite_clip(
                np.random.default_rng([seed, index]), 8 if exists else resolution, frames
            )
            if not exists:
                with atomic_write(video) as unfinished:
                    write_video(clip.frames, unfinished, fps, "mp4")
            writer.writerow([name, clip.caption])
            if on_clip:
                on_clip()
    return captions
