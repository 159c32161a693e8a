"""Select the videos of a folder that are scored, each once, and divide them into report columns."""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import islice
from pathlib import Path

import numpy as np

from demo_t2v.core.errors import VideoError
from demo_t2v.core.messages import format_examples, inform
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing import PairingOptions
from demo_t2v.evaluation.frame_stream import open_frames
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import VideoSource, list_videos
from demo_t2v.inference.records import normalize_text


@dataclass(frozen=True)
class LabeledFolder:
    """A folder to score."""

    label: str
    """The header of the folder's column in a report."""
    folder: Path
    files: Sequence[str] | None = None
    """The names of the videos to score, in the order of their prompts, or None for all videos."""
    prompts: Path | None = None
    """The prompt file. By default, the prompts come from the manifest or from captions."""
    pairing: PairingOptions = field(default_factory=PairingOptions)


@dataclass(frozen=True)
class VideoSet:
    """The videos of one column, and the real videos to compare them with."""

    label: str
    videos: Sequence[VideoSource]
    real: Sequence[VideoSource] = ()
    order: Sequence[str] = ()
    """The names of the videos in the order of their prompts, if known."""


def select_videos(
    folders: Sequence[LabeledFolder], real: RealVideos | None = None
) -> list[VideoSet]:
    """List each video once, with one set for each folder and each of its models and settings.

    No video is both generated and real, unless a folder holds only real videos and is thus compared
    with itself. All sets have the same real videos.

    Raises:
        UserError: If a folder has no videos, or the prompts are unreadable or ambiguous.
    """
    real_videos = real.videos if real else []
    listed = [_list_folder(item) for item in folders]
    for item, videos in zip(folders, listed, strict=True):
        if real and real.path.resolve() in item.folder.resolve().parents:
            real_videos = _drop_videos(real_videos, videos) or real_videos
    real_clips = real.select_clips(real_videos) if real else []
    sets: list[VideoSet] = []
    for item, videos in zip(folders, listed, strict=True):
        copies, generated = CopyFinder(), _drop_real_videos(videos, real_videos)
        videos = copies.drop_copies_of_generated(generated) if generated else videos
        for group in group_videos(attach_prompts(videos, item.prompts, item.pairing)):
            label = ", ".join(filter(None, (item.label, group.label)))
            # A dataset that is compared with itself keeps its duplicates on both sides.
            unique = copies.drop_copies(group.videos) if generated else group.videos
            sets.append(VideoSet(label, unique, real_clips, item.files or ()))
    counts = Counter(item.label for item in sets)
    return [
        replace(item, label=f"{item.label} (column {number})") if counts[item.label] > 1 else item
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
        inform(f"Not scoring real videos as generated ({len(names):,}: {format_examples(names)}).")
    return others


def _hash_file(video: VideoSource) -> str | None:
    with suppress(OSError):  # reported when the videos are checked
        return video.sha256
    return None


class CopyFinder:
    """Drops copies from lists of videos. Only videos with equal first frames are fully decoded."""

    def __init__(self) -> None:
        self._hash_frames = cache(_hash_frames)

    def drop_copies_of_generated(self, videos: Sequence[VideoSource]) -> list[VideoSource]:
        """Drop the videos that have no manifest record and are copies of videos that have one."""
        generated = [video for video in videos if video.is_generated]
        if len(generated) in (0, len(videos)):
            return [*videos]
        others = [video for video in videos if not video.is_generated]
        starts = {*map(self._hash_start, generated)} & {*map(self._hash_start, others)}
        prompts: dict[Hashable, set[str]] = defaultdict(set)
        for video in generated:
            for key in self._list_keys(video, starts):
                prompts[key].add(video.prompt)
        return _drop(
            videos, {v for v in others if _is_copy(v, self._list_keys(v, starts), prompts)}
        )

    def drop_copies(self, videos: Sequence[VideoSource]) -> list[VideoSource]:
        """Keep one version of each video in a `VideoGroup`, preferring MP4.

        Equal videos for different prompts or recorded seeds are the model's fault, and are kept.
        """
        counts = Counter(self._hash_start(video) for video in videos if not video.is_generated)
        starts = {start for start, count in counts.items() if count > 1}
        prompts: dict[Hashable, set[str]] = defaultdict(set)
        copies = set()
        for video in sorted(videos, key=_rank):
            if video.is_generated:
                keys = [_identify_job(video)]
                is_copy = keys[0] in prompts
            else:
                keys = self._list_keys(video, starts)
                is_copy = _is_copy(video, keys, prompts)
            if is_copy:
                copies.add(video)
                continue
            for key in keys:
                prompts[key].add(video.prompt)
        return _drop(videos, copies)

    def _hash_start(self, video: VideoSource) -> Hashable:
        return self._hash_frames(video.label, 1)

    def _list_keys(self, video: VideoSource, shared_starts: Set[Hashable]) -> list[Hashable]:
        """Return the name without its extension and, if the start is shared, the frames' hash."""
        keys: list[Hashable] = [strip_media_extension(video.name)]
        if self._hash_start(video) in shared_starts:
            keys.append(self._hash_frames(video.label, None))
        return keys


def _is_copy(
    video: VideoSource, keys: Iterable[Hashable], prompts: Mapping[Hashable, Set[str]]
) -> bool:
    """Return True if a kept video has one of the keys, and does not have another prompt."""
    return any(
        not video.prompt or not prompts[key].isdisjoint((video.prompt, ""))
        for key in keys
        if key in prompts
    )


def _hash_frames(path: str, limit: int | None) -> Hashable:
    """Hash a video's first `limit` frames. An unreadable video equals no other."""
    digest = hashlib.sha256()
    try:
        with open_frames(Path(path)) as (frames, _):
            for frame in islice(frames, limit):
                digest.update(np.ascontiguousarray(frame).data)
    except VideoError:  # reported when the videos are checked
        return (path,)
    return digest.digest()


def _identify_job(video: VideoSource) -> Hashable:
    """Return a value that only the formats and dtypes of one generated video share."""
    keys = ("prompt", "seed", "motion", "negative_prompt", "image_hash")
    return tuple(normalize_text(str(video.record.get(key))) for key in keys)


def _rank(video: VideoSource) -> tuple[bool, ...]:
    """Order the versions of a video. A GIF has the fewest colors."""
    name = video.name.lower()
    return not video.prompt, not name.endswith(".mp4"), name.endswith(".gif"), "/" in name


def _drop(videos: Sequence[VideoSource], copies: set[VideoSource]) -> list[VideoSource]:
    if names := [video.label for video in videos if video in copies]:
        inform(f"Skipping copies of other videos ({len(names):,}: {format_examples(names)}).")
    return [video for video in videos if video not in copies]
