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
from demo_t2v.data.clips.table_clips import ClipTable
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import Frames, read_clip, read_frame_size
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.pairing.time_question import TimeColumnsError
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.evaluation.motion_references import (
    CHANGED_RUN_CLIPS,
    CHANGED_RUN_ROWS,
    MAX_REFERENCES,
    RUN_CLIPS,
    MotionReferences,
    iter_selection_order,
    limit_read_size,
)
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.training.config import DecodedDatasetConfig, FolderDatasetConfig
from demo_t2v.training.config_record import read_history, read_recorded_config
from demo_t2v.training.data.fingerprints import fingerprint_dataset, keeps_frames_with_answer
from demo_t2v.training.data.sources import iter_pairs, list_videos

_Dataset = FolderDatasetConfig | DecodedDatasetConfig
_DATASET_TYPES: Final[dict[str, type[_Dataset]]] = {
    "folder": FolderDatasetConfig,
    "decoded": DecodedDatasetConfig,  # the folder of `train --from-scratch`
}
_REMEDY: Final = "To get motion similarity, pass a folder of videos with --real."


def find_run_references(run: RunFolder, time_columns: str | None = None) -> MotionReferences | None:
    """Sample a selection of a run's clips with the length, rate and time ranges of its training.

    `time_columns` replaces the run's own setting. Returns None if the run was not trained on
    exactly one folder, or if its videos are gone.
    """
    recorded = read_recorded_config(run)
    datasets, origin = _read_datasets(run, recorded)
    if len(datasets) > 1:
        inform(f"The run was trained on several folders. {_REMEDY}")
    if len(datasets) != 1:
        return None
    dataset = _set_time_columns(run, datasets[0], time_columns)
    exists = os.path.isdir(dataset.folder)  # noqa: PTH112 (also False without permission)
    note = _describe_changes(run, dataset) if exists else ""
    # After a run has moved, a relative path may lead to an unrelated folder.
    may_be_unrelated = origin is None and not dataset.folder.is_absolute()
    if not exists or (note == CHANGED_RUN_CLIPS and may_be_unrelated):
        inform(f"The run's clips are no longer in {dataset.folder}. {_REMEDY}")
        return None
    sampling = ClipSamplingConfig(
        recorded["num_frames"], dataset.sample_fps, recorded["resolution"], dataset.repeat_frames
    )
    try:
        total, read = _open_dataset(dataset, sampling)
    except (UserError, OSError) as error:
        if time_columns and isinstance(error, UserError):
            raise
        inform(f"Cannot read the run's clips. {str(error).rstrip('.')}. {_REMEDY}")
        return None
    clips = [*islice(_iter_videos(total, read), MAX_REFERENCES)]
    if not clips:
        inform(f"The run's clips in {dataset.folder} are images or are unreadable. {_REMEDY}")
        return None
    inform(f"Motion similarity uses the run's clips in {dataset.folder}.")
    total = total if len(clips) == MAX_REFERENCES else len(clips)
    return MotionReferences(clips, total, are_training_clips=True, origin=note)


def match_training_folder(run: RunFolder, real: ClipTable) -> tuple[ClipTable, str]:
    """Return how to read the folder of `--real`, and the report's note on where it comes from.

    A folder that the run was trained on is read with the run's table and columns.
    """
    for dataset in _read_datasets(run, read_recorded_config(run))[0]:
        if not _is_same_folder(real.folder, dataset.folder):
            continue
        dataset = _set_time_columns(run, dataset, real.time_columns)
        if isinstance(dataset, FolderDatasetConfig):
            real = ClipTable(
                real.folder,
                dataset.time_columns,
                dataset.captions and dataset.caption_source,
                dataset.path_column,
                dataset.caption_column,
                dataset.sample_fps,
            )
        return real, _describe_changes(run, dataset)
    return real, ""


def _is_same_folder(one: Path, other: Path) -> bool:
    with suppress(OSError):  # either folder may be missing
        return one.samefile(other)
    return False


def _set_time_columns(run: RunFolder, dataset: _Dataset, time_columns: str | None) -> _Dataset:
    """Apply the command's `time_columns`, or `none` if the run used whole videos without asking."""
    if not isinstance(dataset, FolderDatasetConfig):
        return dataset
    if time_columns is None and dataset.time_columns is None and _asks_without_ranges(dataset):
        whole = dataset.model_copy(update={"time_columns": "none"})
        return dataset if _describe_changes(run, whole) == CHANGED_RUN_ROWS else whole
    return dataset.model_copy(update={"time_columns": time_columns or dataset.time_columns})


def _asks_without_ranges(dataset: FolderDatasetConfig) -> bool:
    """Return True if training would now ask for `time_columns`, and `none` drops no range."""
    with suppress(UserError, OSError):  # reported when the clips are read
        try:
            list_videos(dataset)
        except TimeColumnsError:
            return not any(pair.time_range for pair in iter_pairs(dataset))
    return False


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


def _describe_changes(run: RunFolder, dataset: _Dataset) -> str:
    """Return the report's note on a dataset, by comparing it with the hashes in the run's history.

    One hash covers the videos, and the other covers both the time ranges and the captions.
    """
    with suppress(UserError):  # a corrupt history proves nothing
        trained = [hashes for entry in read_history(run) for hashes in entry.datasets.values()]
        if trained and (current := fingerprint_dataset(dataset)):
            trained_rows, trained_videos = (
                {*filter(None, hashes)} for hashes in zip(*trained, strict=True)
            )
            rows, videos = current
            if videos and trained_videos and videos not in trained_videos:
                return CHANGED_RUN_CLIPS
            answers = (keeps_frames_with_answer(dataset, recorded) for recorded in trained_rows)
            if rows not in trained_rows and not any(answers):
                return CHANGED_RUN_ROWS
    return RUN_CLIPS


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
    videos = list_videos(dataset)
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
