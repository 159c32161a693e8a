"""Tell whether most videos of a table were already cut to their time ranges."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from pathlib import Path

from demo_t2v.data.pairing.video_samples import (
    FIRST_VIDEOS,
    MAX_SAMPLED_ROWS,
    Measure,
    VideoLength,
    iter_existing_files,
    measure_video,
    spread_keys,
)
from demo_t2v.data.video.sampling import RANGE_TOLERANCE, TimeRange


def are_most_videos_cut(
    count: int,
    get_row: Callable[[int], tuple[str, TimeRange | None]],
    folder: Path,
    measure: Measure,
) -> bool | None:
    """Return True if over half of the videos with detected ranges are as long as their one range.

    Args:
        count: The number of rows.
        get_row: Returns a row's key and range.
        folder: The folder of the videos.
        measure: Opens a video.

    Returns:
        The result for a sample of the videos, or None if none of them could be opened.
    """
    step = count // MAX_SAMPLED_ROWS + 1
    rows = sorted({*range(min(count, FIRST_VIDEOS)), *range(0, count, step)})
    ranges = {key: found for key, found in map(get_row, rows) if key and found}
    if not any(found.is_single_and_detected for found in ranges.values()):
        return False
    files = iter_existing_files(folder, spread_keys([*ranges]))
    videos = [video for key, file in files if (video := measure_video(key, file, measure))]
    votes = [vote for video in videos if (vote := _is_cut(video, ranges[video.key])) is not None]
    return 2 * sum(votes) > len(votes) if videos else None


def _is_cut(video: VideoLength, time_range: TimeRange) -> bool | None:
    """Return None for a range that spans its video from the start, as an uncut video's may too."""
    if not time_range.matches_length(video.frames, video.rate):
        return False
    start, _ = time_range.convert_to_frames(video.rate)
    return True if start > RANGE_TOLERANCE * video.rate else None


class FormerTimeRange(TimeRange):
    """A range in a shard or a feature cache from before 0.33, when less evidence was needed."""

    def is_already_cut(self, total: int, rate: Fraction) -> bool:
        """Return True also if the video ends early, or is closer to the length than to the end."""
        if not self.is_single_and_detected:
            return super().is_already_cut(total, rate)
        start, end = self.convert_to_frames(rate)
        overshoot = end - total if end < float("inf") else 0
        is_as_long = abs(total - (end - start)) <= max(overshoot, RANGE_TOLERANCE * rate)
        return start <= end and (is_as_long or start >= total or not end)
