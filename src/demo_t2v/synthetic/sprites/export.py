"""A data set of the sprite world on disk."""

from __future__ import annotations

import csv
from collections.abc import Callable
from pathlib import Path

import numpy as np

from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.data.errors import ClipError
from demo_t2v.data.video import Sampling, write_video
from demo_t2v.synthetic.sprites.sampling import draw_clip


def _check_captions(file: Path) -> None:
    """Raise ClipError for an existing file with captions of other videos than sprites."""
    if file.exists():
        with file.open(encoding="utf-8", errors="replace", newline="") as stream:
            names = [row[0] for row in csv.reader(stream) if row]
        if not all(name.startswith("sprites-") for name in names[1:]):
            raise ClipError(f"{file}: has captions of other videos; name another folder")


def write_sprite_dataset(
    folder: Path,
    clips: int,
    *,
    seed: int = 0,
    resolution: int = 64,
    frames: int = Sampling.frames,
    fps: int = int(Sampling.fps),
    on_clip: Callable[[], None] | None = None,
) -> Path:
    """Write a data set of the sprite world in WebVid's layout; returns the caption CSV.

    `folder` gets `videos/<videoid>.mp4` and `captions.csv` with the columns `videoid,name`. The
    same arguments give the same drawings and captions (x264 may encode them slightly differently).
    Existing videos are not written again, so that interrupted runs can be resumed. `on_clip` is
    called after each clip. Raises UserError for less than one clip and for a size that mp4
    cannot hold, OSError.
    """
    if clips < 1:
        raise ClipError(f"a data set needs at least one clip, not {clips}")
    make_folder(folder / "videos")
    captions = folder / "captions.csv"
    _check_captions(captions)
    with (
        atomic_write(captions) as partial,
        partial.open("w", encoding="utf-8", newline="") as stream,
    ):
        table = csv.writer(stream)
        table.writerow(["videoid", "name"])
        for number in range(clips):
            # The name contains all settings: a clip of other settings is not reused.
            name = f"sprites-{seed}-{resolution}-{frames}-{fps}-{number:06d}"
            video = folder / "videos" / f"{name}.mp4"
            exists = video.exists()
            # Captions do not depend on the resolution: for existing videos, draw 8 pixels.
            clip = draw_clip(
                np.random.default_rng([seed, number]), 8 if exists else resolution, frames
            )
            if not exists:
                with atomic_write(video) as unfinished:
                    write_video(clip.frames, unfinished, fps, "mp4")
            table.writerow([name, clip.caption])
            if on_clip:
                on_clip()
    return captions
