"""Sample the clips that a run was trained on, as the default references of motion similarity."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

import numpy as np

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.data.clips.decoded import DecodedClips
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import Frames, read_clip, read_frame_size
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.pairing import AmbiguityError
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.evaluation.motion_references import (
    CHANGED_RUN_CLIPS,
    MAX_REFERENCES,
    RUN_CLIPS,
    MotionReferences,
    iter_selection_order,
    limit_read_size,
)
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.training.config import DecodedDatasetConfig, FolderDatasetConfig
from demo_t2v.training.config_record import read_history, read_recorded_config
from demo_t2v.training.data.fingerprints import fingerprint_dataset
from demo_t2v.training.data.sources import iter_pairs, list_videos

_Dataset = FolderDatasetConfig | DecodedDatasetConfig
_DATASET_TYPES: Final[dict[str, type[_Dataset]]] = {
    "folder": FolderDatasetConfig,
    "decoded": DecodedDatasetConfig,  # the folder of `train --from-scratch`
}
_REMEDY: Final = "To get motion similarity, pass a folder of videos with --real."


def find_run_references(run: RunFolder) -> MotionReferences | None:
    """Sample a selection of a run's clips with the length, rate and time ranges of its training.

    Returns None if the run was not trained on exactly one folder, or if its videos are gone.
    """
    recorded = read_recorded_config(run)
    datasets, origin = _read_datasets(run, recorded)
    if len(datasets) > 1:
        inform(f"The run was trained on several folders. {_REMEDY}")
    if len(datasets) != 1:
        return None
    dataset = datasets[0]
    exists = os.path.isdir(dataset.folder)  # noqa: PTH112 (also False without permission)
    has_changed = exists and _has_other_clips(run, dataset)
    # After a run has moved, a relative path may lead to an unrelated folder.
    if not exists or (has_changed and origin is None and not dataset.folder.is_absolute()):
        inform(f"The run's clips are no longer in {dataset.folder}. {_REMEDY}")
        return None
    sampling = ClipSamplingConfig(
        recorded["num_frames"], dataset.sample_fps, recorded["resolution"], dataset.repeat_frames
    )
    try:
        total, read = _open_dataset(dataset, sampling)
    except (UserError, OSError) as error:
        inform(f"Cannot read the run's clips. {str(error).rstrip('.')}. {_REMEDY}")
        return None
    clips = [*islice(_iter_videos(total, read), MAX_REFERENCES)]
    if not clips:
        inform(f"The run's clips in {dataset.folder} are images or are unreadable. {_REMEDY}")
        return None
    inform(f"Motion similarity uses the run's clips in {dataset.folder}.")
    total = total if len(clips) == MAX_REFERENCES else len(clips)
    note = CHANGED_RUN_CLIPS if has_changed else RUN_CLIPS
    return MotionReferences(clips, total, are_training_clips=True, origin=note)


def describe_real_folder(run: RunFolder, real: Path) -> str:
    """Return the report's note if `real` is a folder that the run was trained on, or else ""."""
    for dataset in _read_datasets(run, read_recorded_config(run))[0]:
        with suppress(OSError):  # either folder may be missing
            if real.samefile(dataset.folder):
                return CHANGED_RUN_CLIPS if _has_other_clips(run, dataset) else RUN_CLIPS
    return ""


def _read_datasets(run: RunFolder, recorded: dict[str, Any]) -> tuple[list[_Dataset], Path | None]:
    """Return the folder datasets of a run's config, and the directory in which it was trained."""
    entries = recorded.get("train_dataset", [])
    entries = entries if isinstance(entries, list) else [entries]
    entries = [entry for entry in entries if entry.get("type") in _DATASET_TYPES]
    origin = _find_training_directory(run, Path(recorded["log_dir"])) if entries else None
    return [_read_dataset(entry, origin or Path()) for entry in entries], origin


def _find_training_directory(run: RunFolder, log_dir: Path) -> Path | None:
    """Return the directory from which `log_dir` leads to the run, or None if it is unknown."""
    if log_dir.is_absolute():
        return None
    if log_dir.resolve() == run.path.resolve():
        return Path()
    path = Path(os.path.abspath(run.path))  # noqa: PTH100 (keeps links)
    return next((parent for parent in path.parents if parent / log_dir == path), None)


def _has_other_clips(run: RunFolder, dataset: _Dataset) -> bool:
    """Return True if the run has recorded hashes of its videos, and none matches the folder."""
    with suppress(UserError):  # a corrupt history proves nothing
        recorded = [hashes for entry in read_history(run) for hashes in entry.datasets.values()]
        trained = {videos for _, videos in recorded if videos}
        if trained and (current := fingerprint_dataset(dataset)) and current[1]:
            return current[1] not in trained
    return False


def _read_dataset(entry: dict[str, Any], origin: Path) -> _Dataset:
    """Parse a recorded dataset whose relative paths start at `origin`."""
    paths = {"folder": origin / entry["folder"]}
    if (captions := entry.get("captions")) and not os.path.isfile(paths["folder"] / captions):  # noqa: PTH113
        paths["captions"] = origin / captions
    return _DATASET_TYPES[entry["type"]].model_validate(entry | paths)


def _open_dataset(
    dataset: _Dataset, sampling: ClipSamplingConfig
) -> tuple[int, Callable[[int], Frames | None]]:
    """Return the number of clips, and a function that reads one by its index."""
    if isinstance(dataset, DecodedDatasetConfig):
        decoded = DecodedClips(dataset.folder, sampling)
        return len(decoded), lambda index: decoded.clip(index, seed=0).frames
    try:
        videos = list_videos(dataset)
    except AmbiguityError:  # a run that was not asked has trained on whole videos
        if any(pair.time_range for pair in iter_pairs(dataset)):
            raise  # `none` would drop the ranges of the other rows
        answer = {"time_columns": dataset.time_columns or "none"}
        videos = list_videos(dataset.model_copy(update=answer))
    return len(videos), partial(_read_row, videos, sampling, dataset.aspect_ratio_buckets)


def _read_row(
    videos: VideoClips, sampling: ClipSamplingConfig, keeps_aspect: bool, row: int
) -> Frames | None:
    """Sample a row's clip from a seeded random start, or return None for an image."""
    _, file, _ = videos.get_video(row)
    if not file.is_dir() and get_media_type(file) != "video":
        return None
    size = read_frame_size(file) if keeps_aspect else (sampling.resolution, sampling.resolution)
    sampling = replace(sampling, size=limit_read_size(*size), time_range=videos.get_time_range(row))
    return read_clip(file, sampling, Fraction(sampling.fps), np.random.default_rng(row))[0]


def _iter_videos(total: int, read: Callable[[int], Frames | None]) -> Iterator[VideoSource]:
    """Yield the clips in the order of selection. Like training, skip those that are unusable."""
    for index in iter_selection_order(total):
        frames = None
        with suppress(UserError, OSError):
            frames = read(index)
        if frames is not None:
            yield VideoSource(f"training clip {index}", frames)
