"""Resolve the clips that a motion token is learned from."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from demo_t2v.core.errors import ClipError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.core.messages import format_examples, inform, quote_value, warn_once
from demo_t2v.data.folder import find_clips, find_frame_folders, get_media_type, list_dataset_files
from demo_t2v.data.pairing import AmbiguityError, pair_videos


def resolve_motion_clips(
    paths: Sequence[Path], content: str | None
) -> tuple[list[Path], str | None]:
    """Expand each dataset folder into its clips, and return all clips and the content prompt.

    If the `content` argument is None and all clips have the same caption in the dataset's `content`
    column, that caption is used as the content prompt.
    """
    clips: list[Path] = []
    contents: set[str] = set()
    for path in paths:
        found = _list_dataset_clips(path) if path.is_dir() else []
        clips += found or [path]
        names = [clip.relative_to(path).as_posix() for clip in found]
        if names:
            noun = "clips" if len(names) > 1 else "clip"
            inform(f"Using {len(names):,} {noun} in {path}: {format_examples(names)}")
        contents |= _read_content_captions(path, names) if names and content is None else {""}
    if content is None and len(contents) == 1 and (shared := contents.pop()):
        inform(f"Using {quote_value(shared)} from the `content` column as --content.")
        return clips, shared
    return clips, content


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
