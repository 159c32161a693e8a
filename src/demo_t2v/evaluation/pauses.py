"""Restore the pauses of animations that store a run of identical frames as one long frame."""

from __future__ import annotations

import math
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from statistics import mean
from typing import Final, cast

from PIL import Image, ImageSequence

from demo_t2v.core.errors import prefix_errors
from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips.whole_clips import Frames, read_clip
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.data.video.images import requires_pillow
from demo_t2v.evaluation.frame_stream import ClipFrames, scan_video

ANIMATION_EXTENSIONS: Final = (".gif", ".webp")
_MIN_PAUSE: Final = 1.75
"""Shortest pause, in frame intervals. Rounded GIF delays differ by a factor of up to 1.5."""
_MAX_ADDED_BYTES: Final = 1 << 30


def read_with_pauses(file: Path, sampling: ClipSamplingConfig | None) -> tuple[ClipFrames, float]:
    """Read a file like `read_clip`, but repeat an animation's frames for as long as they are shown.

    Raises VideoError if the video cannot be decoded or is too short.
    """
    # In a video container, uneven timestamps also come from jitter and from cuts.
    if file.suffix.lower() not in ANIMATION_EXTENSIONS:
        return read_clip(file, sampling, Fraction(1)) if sampling else scan_video(file)
    frames, fps = scan_video(file)
    with prefix_errors(file), convert_ffmpeg_errors():
        repeats, rate = _count_repeats(_read_durations(file))
        added = sum(repeats) - len(repeats)
        if added * math.prod(frames.shape[1:]) > _MAX_ADDED_BYTES:
            warn_once(f"The pauses in {file} are too long to restore. Scoring it without them.")
        elif added and len(repeats) == len(frames):
            frames = frames[[index for index, count in enumerate(repeats) for _ in range(count)]]
            if sampling is None:
                return frames, float(rate)
            return read_clip(cast("Frames", frames), sampling, rate)  # reads single frames
    return read_clip(file, sampling, Fraction(1)) if sampling else (frames, fps)


def _read_durations(file: Path) -> list[Fraction]:
    """Return the display time of each frame in seconds, or 0 if it is unknown."""
    if not requires_pillow(file):
        with closing(VideoReader(file)) as video:
            return video.list_durations()
    durations = []
    with Image.open(file) as image:
        for frame in ImageSequence.Iterator(image):
            frame.load()  # sets the duration
            durations.append(Fraction(frame.info.get("duration", 0)) / 1000)
    return durations


def _count_repeats(durations: list[Fraction]) -> tuple[list[int], Fraction]:
    """Return the number of frame intervals that each frame lasts, and the rate between pauses."""
    known = sorted(filter(None, durations))
    if not known:
        return [], Fraction(1)
    pause = _MIN_PAUSE * known[(len(known) - 1) // 4]
    rate = 1 / mean(duration for duration in known if duration < pause)
    # Round ties down, because Pillow truncates GIF delays, which overstates the rate.
    repeats = [
        math.ceil(duration * rate - 0.5) if duration >= pause else 1 for duration in durations
    ]
    return repeats, rate
