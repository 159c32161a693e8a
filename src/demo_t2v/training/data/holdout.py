"""Keep the videos of the validation clips out of training.

Excluding a clip by its index is not enough, because an unusable row is replaced with another row's
video, and because one or several datasets can list a video more than once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from demo_t2v.core.errors import ConfigError
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.data.pairing.finder import normalize_name
from demo_t2v.data.video.paths import find_video
from demo_t2v.data.video.sampling import ClipShape

_MAX_IDENTIFIED_VIDEOS: Final = 100_000
"""Number of a dataset's videos that are looked up on disk whatever their names. Further videos are
looked up only if they are named like a validation video, because millions would take an hour."""


@dataclass
class VideoHoldout:
    """The videos of one dataset, as needed to find the validation videos among them.

    Attributes:
        iter_keys: Yields the video that is listed for each clip, or "" if it is unknown.
        read_key: Returns the video that a validation clip is actually read from.
        folder: The folder that the keys are relative to.
        videos: The dataset, if it replaces unusable videos during training.
        has_unique_keys: False for shards, in which different videos may have the same key.
        candidates: If set, only the first clip of each of these videos can be a validation clip.
        excluded: The keys of the videos that `exclude_clips` has held out.
    """

    iter_keys: Callable[[], Iterable[str]]
    read_key: Callable[[int], str]
    folder: Path
    videos: VideoClips | None = None
    has_unique_keys: bool = True
    candidates: Collection[str] | None = None
    excluded: set[str] = field(default_factory=set)

    def select_candidates(self, shapes: Sequence[ClipShape | None]) -> Sequence[ClipShape | None]:
        """Return `shapes` with None for each clip that cannot be a validation clip."""
        if self.candidates is None:
            return shapes
        remaining = set(self.candidates)
        selected = []
        for shape, key in zip(shapes, self.iter_keys(), strict=False):
            selected.append(shape if key in remaining else None)
            remaining.discard(key)
        return selected

    def exclude_clips(
        self, videos: Collection[tuple[Path, str]], shapes: list[ClipShape | None]
    ) -> None:
        """Set the shape of every clip to None that comes from one of the (folder, key) `videos`."""
        if not videos:
            return
        identities = {_identify_video(folder, key) for folder, key in videos}
        stems = {_get_stem(key) for _, key in videos}
        checked: set[str] = set()
        for clip, key in zip(range(len(shapes)), self.iter_keys(), strict=False):
            is_new = key and key not in checked
            if is_new and (len(checked) < _MAX_IDENTIFIED_VIDEOS or _get_stem(key) in stems):
                checked.add(key)
                if _identify_video(self.folder, key) in identities:
                    self.excluded.add(key)
            if key in self.excluded:
                shapes[clip] = None

    def exclude_replacements(self) -> None:
        """Stop using the validation videos as replacements. Load the validation clips first."""
        if self.videos is not None:
            self.videos.hold_out(self.excluded)


class ClipList(NamedTuple):
    """The clips of one dataset, as needed to choose the validation clips."""

    shapes: Sequence[ClipShape | None]
    """Shape of each clip, or None for unused clips."""
    of_same_video: Callable[[int], Iterable[int]] = lambda clip: (clip,)
    """Returns the indices of all clips from the same video as a given clip, including that clip."""
    holdout: VideoHoldout | None = None
    """Finds the validation videos among the other clips, if the dataset names its videos."""

    @property
    def held_out_videos(self) -> Collection[str]:
        """The keys of the videos that `hold_out_clips` has excluded from training."""
        return self.holdout.excluded if self.holdout else ()


def hold_out_clips(
    datasets: Sequence[ClipList], count: int
) -> tuple[Sequence[Sequence[ClipShape | None]], Sequence[tuple[int, int]]]:
    """Apply `split_validation_clips` to the clips of all datasets."""
    shapes, of_same_video, holdouts = zip(*datasets, strict=True)
    return split_validation_clips(shapes, count, of_same_video, holdouts)


def _exclude_validation_videos(
    holdouts: Sequence[VideoHoldout | None],
    held_out: Iterable[tuple[int, int]],
    shapes: Sequence[list[ClipShape | None]],
) -> None:
    """Set the shapes to None, in all datasets, of the videos of the (dataset, clip) `held_out`."""
    videos = [
        (dataset, holdout.folder, key)
        for dataset, clip in held_out
        if (holdout := holdouts[dataset]) and (key := holdout.read_key(clip))
    ]
    for number, holdout in enumerate(holdouts):
        if holdout:
            is_unique = holdout.has_unique_keys
            found = {(folder, key) for owner, folder, key in videos if is_unique or owner != number}
            holdout.exclude_clips(found, shapes[number])


def _identify_video(folder: Path, key: str) -> Hashable:
    """Return a value that is equal for all paths and links to a video.

    A video that is not a file, as in shards or decoded datasets, is identified by its path.
    """
    try:
        file = find_video(folder, key)
        with suppress(FileNotFoundError):
            if (stat := file.stat()).st_ino:  # some network drives have no inode numbers
                return stat.st_dev, stat.st_ino
        return file.resolve()
    except (OSError, RuntimeError, ValueError):  # an invalid name or a loop of links
        return folder, key


def _get_stem(key: str) -> str:
    return strip_media_extension(normalize_name(key).rpartition("/")[2])


def split_validation_clips(
    shapes: Sequence[Sequence[ClipShape | None]],
    count: int,
    of_same_video: Sequence[Callable[[int], Iterable[int]]] = (),
    holdouts: Sequence[VideoHoldout | None] = (),
) -> tuple[Sequence[Sequence[ClipShape | None]], Sequence[tuple[int, int]]]:
    """Hold out `count` evenly spaced clips for validation. The choice is independent of the seed.

    Any clip that comes from the same video as a validation clip is also excluded from training,
    in all datasets. These clips are found by each dataset's `of_same_video` and `holdouts`.

    Returns:
        `shapes` with the excluded clips set to None, and the (dataset, clip) indices of the
        validation clips.

    Raises:
        ConfigError: If no clips remain for training.
    """
    if not count:
        return shapes, []
    holdouts = holdouts or [None] * len(shapes)
    candidates = [
        holdout.select_candidates(clips) if holdout else clips
        for holdout, clips in zip(holdouts, shapes, strict=True)
    ]
    usable = (
        (dataset, clip)
        for dataset, clips in enumerate(candidates)
        for clip, shape in enumerate(clips)
        if shape is not None
    )
    total = sum(shape is not None for shape in chain(*candidates))
    positions = {(2 * n + 1) * total // (2 * count) for n in range(count)}
    held_out = [index for position, index in enumerate(usable) if position in positions]
    rest = [list(clips) for clips in shapes]
    for dataset, clip in held_out:
        rest[dataset][clip] = None
        if of_same_video:
            for sibling in of_same_video[dataset](clip):
                rest[dataset][sibling] = None
    _exclude_validation_videos(holdouts, held_out, rest)
    if not any(shape is not None for clips in rest for shape in clips):
        raise ConfigError(
            f"`validation_clips` is too large: holding out {count} of {total} clips leaves "
            "none to train on. Reduce it or add more videos."
        )
    return rest, held_out
