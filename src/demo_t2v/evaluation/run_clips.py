"""Find the clips that a run was trained on, as the default references of motion similarity."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from pydantic import ValidationError

from demo_t2v.core.errors import ClipError, UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.folder import get_media_type
from demo_t2v.evaluation.motion_references import (
    MAX_REFERENCES,
    MotionReferences,
    Reference,
    iter_selection_order,
)
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.training.config import FolderDatasetConfig
from demo_t2v.training.config_record import read_recorded_config
from demo_t2v.training.data.sources import list_videos

_REMEDY: Final = "To get motion similarity, pass a folder of videos with --real."


def find_run_references(run: RunFolder) -> MotionReferences | None:
    """Select from the clips that a run's captions name, with their time ranges.

    Returns None if the run was not trained on a single folder, or if that folder has no videos.
    """
    dataset = _read_dataset(run)
    if dataset is None:
        return None
    if not dataset.folder.is_dir():
        inform(f"The run's clips are no longer in {dataset.folder}. {_REMEDY}")
        return None
    try:
        clips = list_videos(dataset)
    except (UserError, OSError) as error:
        inform(f"Cannot list the run's clips: {error} {_REMEDY}")
        return None
    selected = [*islice(_iter_videos(clips, dataset.sample_fps), MAX_REFERENCES)]
    if not selected:
        inform(f"The run's folder {dataset.folder} has only images, or no clips. {_REMEDY}")
        return None
    inform(f"Motion similarity compares the videos with the run's clips in {dataset.folder}.")
    total = len(clips) if len(selected) == MAX_REFERENCES else len(selected)
    return MotionReferences(selected, total, dataset.sample_fps)


def _read_dataset(run: RunFolder) -> FolderDatasetConfig | None:
    """Return the run's folder dataset, with paths that are valid in the working directory."""
    recorded = read_recorded_config(run)
    entry = recorded.get("train_dataset")
    if isinstance(entry, list) and len(entry) == 1:
        (entry,) = entry
    try:
        dataset = FolderDatasetConfig.model_validate(entry)
    except ValidationError:  # another type of dataset, or several
        return None
    origin = _find_training_directory(run, Path(recorded["log_dir"]))
    if origin == Path.cwd() or not (origin / dataset.folder).is_dir():
        return dataset
    paths = {"folder": origin / dataset.folder}
    if dataset.captions and not (paths["folder"] / dataset.captions).is_file():
        paths["captions"] = origin / dataset.captions
    return dataset.model_copy(update=paths)


def _find_training_directory(run: RunFolder, log_dir: Path) -> Path:
    """Return the directory from which `log_dir` leads to the run, or else the working directory."""
    if log_dir.is_absolute():
        return Path.cwd()
    path = Path(os.path.abspath(run.path))  # noqa: PTH100 (keeps links)
    return next((parent for parent in path.parents if parent / log_dir == path), Path.cwd())


def _iter_videos(clips: VideoClips, fps: float) -> Iterator[Reference]:
    """Yield the rows in the order of selection, without images, missing files and bad rows."""
    for row in iter_selection_order(len(clips)):
        try:
            key, file, _ = clips.get_video(row)
            if not file.is_dir() and get_media_type(file) != "video":
                continue
            video = VideoSource(key, file, fps=fps)
            _ = video.sha256  # raises if the file is missing or unreadable
        except (ClipError, OSError):
            continue
        yield Reference(video, clips.get_time_range(row))
