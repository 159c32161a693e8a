"""Resolve and read the clips that a motion token is learned from."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.core.messages import format_count, format_examples, inform, quote_value, warn_once
from demo_t2v.data.clips.table_clips import ClipTable, TableClip, read_table_clips
from demo_t2v.data.clips.whole_clips import Frames, read_clip, read_evenly_spaced_frames
from demo_t2v.data.folder import find_clips, find_frame_folders, get_media_type, list_dataset_files
from demo_t2v.data.pairing import AmbiguityError, pair_videos
from demo_t2v.data.video.sampling import ClipSamplingConfig

_SPREAD_FPS: Final = 1e-3
"""A frame rate low enough that the sampled frames are always spread over the whole clip."""


def resolve_motion_clips(
    paths: Sequence[Path], content: str | None, time_columns: str | None = None
) -> tuple[list[TableClip], str | None]:
    """Expand each dataset folder into its clips, and return all clips and the content prompt.

    If the `content` argument is None and all clips have the same caption in the dataset's `content`
    column, that caption is used as the content prompt.

    Raises ClipError if a folder's table needs `time_columns`, or its time ranges cannot be used.
    """
    if time_columns not in (None, "none") and not any(path.is_dir() for path in paths):
        raise ClipError(
            "--time-columns needs a folder with a table, because a single video is used whole. "
            "Pass the folder, or remove --time-columns."
        )
    clips: list[TableClip] = []
    contents: set[str] = set()
    for path in paths:
        if path.is_dir() and (selected := read_table_clips(ClipTable(path, time_columns))):
            clips += selected
            contents.update(*selected.values())
            continue
        found = _list_dataset_clips(path) if path.is_dir() else []
        clips += map(TableClip, found or [path])
        names = [clip.relative_to(path).as_posix() for clip in found]
        if names:
            noun = "clips" if len(names) > 1 else "clip"
            inform(f"Using {len(names):,} {noun} in {path}: {format_examples(names)}")
        contents |= _read_content_captions(path, names) if names and content is None else {""}
    if content is None and len(contents) == 1 and (shared := contents.pop()):
        inform(f"Using {quote_value(shared)} from the `content` column as --content.")
        return clips, shared
    return clips, content


def read_motion_clip(clip: TableClip, frames: int, resolution: int) -> Frames:
    """Read `frames` evenly spaced frames (F, resolution, resolution, 3) that span the clip.

    Raises VideoError if the video is missing, cannot be decoded, or has too few frames.
    """
    if clip.part is None:
        return read_evenly_spaced_frames(clip.file, frames, resolution)
    if (count := len(clip.part.frames)) < frames:
        raise VideoError(
            f"{clip.part.describe(clip.file)}: The time range has {format_count(count, 'frame')}, "
            f"but a clip needs {frames}. Extend the range or remove its row."
        )
    sampling = ClipSamplingConfig(frames, _SPREAD_FPS, resolution, time_range=clip.part.time_range)
    return read_clip(clip.file, sampling, clip.part.rate)[0]


def _list_dataset_clips(folder: Path) -> list[Path]:
    """List the clips in a dataset folder.

    Returns an empty list if the folder is not a dataset but holds the frames of a single clip.
    """
    files = list_dataset_files(folder)
    media_types = {file: get_media_type(file) for file in find_clips(files)}
    if sum(file.parent == folder and kind == "picture" for file, kind in media_types.items()) > 1:
        return []
    videos = {file for file, kind in media_types.items() if kind == "video"}
    return sort_paths(videos | find_frame_folders(folder, files, videos))


def _read_content_captions(folder: Path, names: Sequence[str]) -> set[str]:
    """Return the distinct `content` captions of the clips, with "" for clips that have none."""
    contents = dict.fromkeys(names, "")
    try:
        pairing = pair_videos(folder, clips=names)
        contents |= {pair.key: pair.content for pair in pairing.pairs}
    except AmbiguityError as error:
        # The remedy would name the options of other commands.
        warn_once(f"Ignoring the captions. {error.problem} Describe the clips with --content.")
    except ClipError:
        pass  # captions are optional
    else:
        if any(contents.values()):
            inform(pairing.describe())
    return {*contents.values()}
