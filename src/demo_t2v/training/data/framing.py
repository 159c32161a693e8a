"""Warn if training videos are too small, or if their crop cuts off motion or keeps black bars."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from statistics import fmean
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices, read_frame_size
from demo_t2v.data.video.reading import sample_video
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.training.config import DenoiserTrainConfig, FolderDatasetConfig
from demo_t2v.training.data.videos import open_videos

MAX_LOST_MOTION: Final = 0.35
MAX_BARS: Final = 0.15
_VIDEOS: Final = 12
"""Number of videos to inspect. A problem is reported if a quarter of them have it."""
_VIDEOS_FOR_SIZE: Final = 100
_SIDE: Final = 48
_NOISE_LEVEL: Final = 12
"""Smaller pixel values count as black, and smaller changes as compression noise (of 255)."""
_log = logging.getLogger(__name__)


def warn_about_cropped_clips(config: DenoiserTrainConfig) -> None:
    """Call `warn_about_framing` for a run that trains on a folder of videos."""
    if isinstance(dataset := config.datasets[0], FolderDatasetConfig):
        remedy = "Crop them around the subject, or set train_dataset.aspect_ratio_buckets=true."
        warn_about_framing(open_videos(config, dataset), remedy)


def warn_about_framing(videos: VideoClips, remedy: str) -> None:
    """Inspect a few videos. `remedy` is the advice to give if the crop cuts off motion."""
    _warn_about_small_videos(videos)
    measured = [*_measure_videos(videos)]
    lost = {name: value for name, value, _ in measured if value > MAX_LOST_MOTION}
    bars = {name: value for name, _, value in measured if value > MAX_BARS}
    for found, problem in (
        (lost, "{:.0%} of the motion lies outside the center crop. " + remedy),
        (bars, "{:.0%} of the crop is black bars. Remove them, for example with FFmpeg's `crop`."),
    ):
        if found and 4 * len(found) >= len(measured):
            _log.warning(
                "%s: In %d of %d inspected videos, such as %s, %s",
                *(videos.bad.where, len(found), len(measured), next(iter(found))),
                problem.format(fmean(found.values())),
                extra={"each": True},
            )


def _warn_about_small_videos(videos: VideoClips) -> None:
    rows = get_evenly_spaced_indices(len(videos), min(len(videos), _VIDEOS_FOR_SIZE))
    small = []
    for row in rows:
        with suppress(ClipError, VideoError, OSError):  # training reports unreadable videos
            height, width = read_frame_size(videos.get_video(row)[1])
            target_height, target_width = videos.buckets.select_size(width / height)
            if height < target_height or width < target_width:
                name = videos.get_display_name(row)
                small.append(f"{name} ({width}x{height} instead of {target_width}x{target_height})")
    if small:
        _log.warning(
            "%s: %d of %d inspected clips are smaller than the model's resolution, such as %s. "
            "They are upscaled, so the model may learn blur. Use larger clips if you have them.",
            videos.bad.where,
            len(small),
            len(rows),
            small[0],
        )


def _measure_videos(videos: VideoClips) -> Iterator[tuple[str, float, float]]:
    """Yield the name, the fraction of lost motion and the fraction of black bars of some videos."""
    for row in get_evenly_spaced_indices(len(videos), min(len(videos), _VIDEOS)):
        with suppress(ClipError, VideoError, OSError):  # training reports unreadable videos
            file = videos.get_video(row)[1]
            metadata = videos.buckets.read_metadata(file, with_aspect=True)
            if file.is_dir() or metadata.frames < 2:
                continue
            aspect, shape = metadata.aspect, videos.buckets.select_shape(metadata)
            height, width = round(_SIDE / min(1, aspect)), round(_SIDE * max(1, aspect))
            sampling = ClipSamplingConfig(16, 4, repeat_frames=True, size=(height, width))
            frames = sample_video(file, sampling, np.random.default_rng(row))
            rows = min(height, round(width * shape.height / shape.width))
            columns = min(width, round(height * shape.width / shape.height))
            top, left = (height - rows) // 2, (width - columns) // 2
            crop = frames[:, top : top + rows, left : left + columns]
            total = _measure_motion(frames)
            lost = 1 - _measure_motion(crop) / total if total else 0.0
            yield videos.get_display_name(row), lost, _measure_bars(crop)


def _measure_motion(frames: NDArray[np.uint8]) -> float:
    changes = np.abs(np.diff(frames.astype(np.int16), axis=0)).max(axis=-1)
    return float(changes[changes > _NOISE_LEVEL].sum())


def _measure_bars(frames: NDArray[np.uint8]) -> float:
    """Return the fraction of the frames (F, H, W, 3) that black bars cover.

    Unlike a black background, bars enclose a mostly lit picture that spans one axis.
    """
    is_lit = frames.max(axis=(0, 3)) > 2 * _NOISE_LEVEL
    rows, columns = np.flatnonzero(is_lit.any(1)), np.flatnonzero(is_lit.any(0))
    if not len(rows):
        return 0.0
    picture = is_lit[rows[0] : rows[-1] + 1, columns[0] : columns[-1] + 1]
    fills_one_axis = any(np.equal(picture.shape, is_lit.shape))
    return 1 - picture.size / is_lit.size if fills_one_axis and picture.mean() > 0.7 else 0.0
