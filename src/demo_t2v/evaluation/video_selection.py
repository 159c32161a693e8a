"""Select the videos of a folder that are scored, and divide them into the columns of a report."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.data.pairing import PairingOptions
from demo_t2v.evaluation.copies import CopyFinder
from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import VideoSource, list_videos


@dataclass(frozen=True)
class LabeledFolder:
    """A folder to score."""

    label: str
    """The header of the folder's column in a report."""
    folder: Path
    files: Collection[str] | None = None
    """The names of the videos to score, or None for all videos."""
    prompts: Path | None = None
    """The prompt file. By default, the prompts come from the manifest or from captions."""
    pairing: PairingOptions = field(default_factory=PairingOptions)


@dataclass(frozen=True)
class VideoSet:
    """The videos of one column, and the real videos to compare them with."""

    label: str
    videos: Sequence[VideoSource]
    real: Sequence[VideoSource] = ()


def select_videos(folders: Sequence[LabeledFolder], real: Path | None = None) -> list[VideoSet]:
    """List each video once, with one set for each folder and each of its models and settings.

    No video is both generated and real, unless a folder holds only real videos and is thus compared
    with itself. All sets have the same real videos.

    Raises:
        UserError: If a folder has no videos, or the prompts are unreadable or ambiguous.
    """
    real_videos = list_videos(real) if real else []
    listed = [_list_folder(item) for item in folders]
    for item, videos in zip(folders, listed, strict=True):
        if real and real.resolve() in item.folder.resolve().parents:
            real_videos = _drop_videos(real_videos, videos) or real_videos
    sets: list[VideoSet] = []
    for item, videos in zip(folders, listed, strict=True):
        copies, generated = CopyFinder(), _drop_real_videos(videos, real_videos)
        videos = copies.drop_copies_of_generated(generated) if generated else videos
        for group in group_videos(attach_prompts(videos, item.prompts, item.pairing)):
            label = ", ".join(filter(None, (item.label, group.label)))
            # A dataset that is compared with itself keeps its duplicates on both sides.
            unique = copies.drop_copies(group.videos) if generated else group.videos
            sets.append(VideoSet(label, unique, real_videos))
    labels = [item.label for item in sets]
    return [
        replace(item, label=f"{item.label} (column {number})")
        if labels.count(item.label) > 1
        else item
        for number, item in enumerate(sets, 1)
    ]


def _drop_videos(videos: Sequence[VideoSource], others: Sequence[VideoSource]) -> list[VideoSource]:
    """Return the videos whose files are not among `others`, also through links."""
    paths = {Path(video.label).resolve() for video in others}
    return [video for video in videos if Path(video.label).resolve() not in paths]


def _list_folder(item: LabeledFolder) -> list[VideoSource]:
    videos = list_videos(item.folder)
    if item.files is None:
        return videos
    names = set(item.files)
    return [video for video in videos if video.name in names]


def _drop_real_videos(
    videos: Sequence[VideoSource], real: Sequence[VideoSource]
) -> list[VideoSource]:
    """Drop the real videos, and their copies unless a manifest says that they were generated."""
    others = _drop_videos(videos, real)
    if real and not all(video.is_generated for video in others):
        hashes = set(map(_hash_file, real)) - {None}
        others = [v for v in others if v.is_generated or _hash_file(v) not in hashes]
    if 0 < len(others) < len(videos):
        kept = set(others)
        names = [video.label for video in videos if video not in kept]
        warn_once(
            f"Not scoring real videos as generated ({len(names):,}: {format_examples(names)})."
        )
    return others


def _hash_file(video: VideoSource) -> str | None:
    with suppress(OSError):  # reported when the videos are checked
        return video.sha256
    return None
