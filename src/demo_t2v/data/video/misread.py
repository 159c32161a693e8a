"""Recognize the videos from which earlier versions sampled other frames."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

from demo_t2v.data.errors import VideoError
from demo_t2v.data.video.containers import convert_ffmpeg_errors, open_video
from demo_t2v.data.video.decoding import Timing, VideoReader
from demo_t2v.data.video.images import requires_pillow
from demo_t2v.data.video.reading import probe_video_length
from demo_t2v.data.video.sampling import ClipSamplingConfig

_CHECKED_FRAMES: Final = 600
"""Number of frames to check, which covers two GOPs at the default settings of x264 and Xvid."""


def was_misread_before_0_10(source: Path) -> bool:
    """Return True if a few timestamps overlap, for which version 0.9 ignored all of them."""
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        if source.is_dir() or requires_pillow(source):
            return False
        with closing(VideoReader(source)) as video:
            return video.scan_for_overlaps()
    return False


def had_uneven_gaps_before_0_9(source: Path, sampling: ClipSamplingConfig) -> bool:
    """Return True for a rate such as 29.97 fps, whose stride earlier versions did not round."""
    with suppress(VideoError, OSError):
        return source.is_file() and sampling.rounds_stride(probe_video_length(source, sampling)[1])
    return False


def was_misread_before_0_9(source: Path) -> bool:
    """Return True if the timestamps or the rate that FFmpeg reports do not match the frames."""
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        if source.is_dir() or requires_pillow(source):
            return False
        with closing(VideoReader(source)) as video:
            return _has_wrong_packets(source, video) or _has_wrong_frame_times(video)
    return False


def _has_wrong_packets(source: Path, video: VideoReader) -> bool:
    """Detect unusable timestamps, a wrong frame rate, and leading packets without a frame."""
    container, stream = open_video(source)
    with container:
        if container.format.name == "gif":
            return False
        packets = islice(container.demux(stream), _CHECKED_FRAMES)
        stored = (p.dts if video.uses_decode_order else p.pts for p in packets if not p.is_discard)
        times = [time for time in stored if time is not None]
        rate = stream.average_rate or stream.guessed_rate
    if not times:  # raw streams have always been read in order
        return False
    return video.timing is Timing.COUNTED or video.rate != rate or min(times) < video.first


def _has_wrong_frame_times(video: VideoReader) -> bool:
    """Detect frames that are displayed at another time than their packet says."""
    if video.timing is not Timing.SORTED:
        return False
    frames = islice(video.iter_timed_frames(), _CHECKED_FRAMES)
    if not video.uses_decode_order:
        return any(time != frame.pts for time, frame in frames)
    # These frames were counted from a keyframe, which fails for open GOPs and timestamp gaps.
    if any(time != frame.pts for time, frame in frames if frame.key_frame):
        return True
    times = [time for time in video.list_timestamps() if time is not None]
    interval = round(1 / video.rate / video.time_base) if video.rate else 1
    return any(later - time != interval for time, later in pairwise(times))
