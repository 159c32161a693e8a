"""Name the saved videos of a request, so that their names show that they belong together."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from demo_t2v.inference.outputs import OutputFolder, iter_file_names
from demo_t2v.inference.records import VideoRecord, is_same_video

FIGURE_EXTENSION: Final = ".webp"
"""A figure has its video's name, so a dataset treats the figure as a thumbnail, not as a clip."""


def name_videos(folder: OutputFolder, videos: Sequence[VideoRecord]) -> list[str]:
    """Return a file name for each video. If one name needs a suffix, all names get that suffix."""
    files, stored = folder.list_files(), folder.read_records()

    def is_available(video: VideoRecord, name: str) -> bool:
        holder = stored.get(name, {})
        if name in files:
            return is_same_video(video, holder) and folder.hash_file(name) == holder.get("sha256")
        # The figure of a deleted video would seem to belong to the new one.
        return Path(name).stem + FIGURE_EXTENSION not in files or is_same_video(video, holder)

    plain = [next(iter_file_names(video, stored.get)) for video in videos]
    taken = (pair for pair in zip(videos, plain, strict=True) if not is_available(*pair))
    first, first_name = next(taken, (videos[0], plain[0]))
    has_rows = len({video.get("motion") for video in videos}) > 1
    candidates = iter_file_names(first, stored.get)
    while True:
        suffix = next(candidates).removeprefix(Path(first_name).stem)
        if has_rows and "-motion-prompt-" in suffix:  # describes only one row of a grid
            continue
        names = [  # each repeat of a prompt has its own seed
            Path(name).stem + suffix.replace(f"-seed-{first['seed']}", f"-seed-{video['seed']}")
            for video, name in zip(videos, plain, strict=True)
        ]
        if all(map(is_available, videos, names)):
            return names
