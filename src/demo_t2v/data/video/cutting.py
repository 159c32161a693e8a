"""Cut time ranges out of a video by copying packets, without re-encoding.

A cut has only the video stream. It starts at the keyframe before its range, and ends with the last
packet that the range needs. Containers lose different things, such as a rotation, a color tag or
the precision of timestamps, so each cut is opened again and compared with its source.
"""

from __future__ import annotations

import io
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from itertools import accumulate, islice
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple

import av
from av.packet import Packet
from av.video.reformatter import VideoReformatter

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video.containers import has_side_alpha, is_displayed
from demo_t2v.data.video.decoding import Timing, VideoReader
from demo_t2v.data.video.frame_grids import CutOrigin, VideoTiming, get_frame_time
from demo_t2v.data.video.reading import (
    get_orientation,
    get_transfer_function,
    open_reader,
    resize_and_crop,
)
from demo_t2v.data.video.sampling import TimeRange

_CONTAINERS: Final = ("mp4", "mov", "matroska", "nut")
"""The containers to try, since MP4 cannot hold ProRes, VP8, transparent VP9 or older codecs."""
_SORTED_MARGIN: Final = 16
"""Frames at each end of a cut that may get a missing frame's time under `Timing.SORTED`."""
_THUMBNAIL_SIZE: Final = (32, 32)
_CUT_ERRORS: Final = (ValueError, OSError, av.error.FFmpegError)
"""PyAV raises ValueError for a codec that a container lacks. VideoError is also a ValueError."""


class Cut(NamedTuple):
    """The content of a video file that covers one time range, and its position in the source."""

    content: bytes
    origin: CutOrigin


class _Window(NamedTuple):
    """The packets of a cut, by position in decode order, and the timestamps that it must show."""

    start: int
    stop: int
    first: int
    last: int


def cut_video(file: Path, ranges: Mapping[int, TimeRange]) -> Iterator[tuple[int, Cut]]:
    """Yield the key and the cut of each range, in the order of the video.

    The video is read twice, however many ranges it has. A range is omitted if it needs the whole
    file or cannot be cut without changing its frames. That includes all ranges of an image, an
    unreadable file, or a video with unusable timestamps.
    """
    with suppress(*_CUT_ERRORS), closing(open_reader(file)) as video:
        if isinstance(video, VideoReader) and (index := _index_packets(video)):
            windows = {
                key: window for key, each in ranges.items() if (window := index.locate(each))
            }
            with closing(VideoReader(file)) as reference:
                cutter = _Cutter(video, reference, index)
                for key, packets in _iter_window_packets(video, windows):
                    if cut := cutter.cut(windows[key], packets):
                        yield key, cut


@dataclass(frozen=True)
class _PacketIndex:
    """The timestamps of a video's packets in decode order, and the positions that can be cut."""

    times: list[int]
    shown: list[int]
    """The sorted timestamps of the displayed frames."""
    starts: list[tuple[int, int]]
    """For each keyframe, the first timestamp that is reliable from there, and its position."""
    stops: list[tuple[int, int]]
    """Positions at which a cut can stop, each after the first timestamp that the cut may lack."""
    first: int
    time_base: Fraction
    timing: VideoTiming

    def locate(self, time_range: TimeRange) -> _Window | None:
        """Return the packets that a range needs, or None if it needs the whole video."""
        ticks = []
        for grid in self.timing.list_grids():
            with suppress(VideoError):
                offset, total, rate = time_range.locate_grid(*grid)
                if not offset and (total, rate) == grid:
                    return None
                times = (offset + get_frame_time(index, rate) for index in (0, total - 1))
                ticks += [self.first + int(time / self.time_base) for time in times]
        # A range outside the video is reported when it is read, for which any frame will do.
        first, last = min(ticks, default=self.first), max(ticks, default=self.first)
        before = bisect_right(self.starts, first, key=itemgetter(0)) - 1
        after = bisect_right(self.stops, last, key=itemgetter(0))
        _, start = self.starts[max(before, 0)]
        _, stop = self.stops[min(after, len(self.stops) - 1)]
        return _Window(start, stop, first, last) if 0 < stop - start < len(self.times) else None


def _index_packets(video: VideoReader) -> _PacketIndex | None:
    """Read all packets without decoding them. Return None if their timestamps allow no cut."""
    if video.timing is Timing.COUNTED or video.overlaps:
        return None
    times: list[int] = []
    shown, keyframes = [], []
    for time, packet in video.iter_timed_packets():
        if time is None:
            return None
        if packet.is_keyframe:
            keyframes.append(len(times))
        if is_displayed(packet) and time >= video.first:
            shown.append(time)
        times.append(time)
    seconds = (video.last - video.first) * video.time_base
    timing = VideoTiming.measure(shown, video.time_base, seconds, video.rate)
    margin = _SORTED_MARGIN if video.timing is Timing.SORTED else 0
    starts = [(max(times[at : at + margin + 1]), at) for at in keyframes]
    if not timing.mean_rate or starts != sorted(starts):
        return None
    latest = [*accumulate(times, max)]
    earliest = [*accumulate(reversed(times), min)][::-1]
    stops = [
        (earliest[at], min(at + margin, len(times)))
        for at in range(1, len(times))
        if latest[at - 1] < earliest[at]
    ]
    stops.append((latest[-1] + 1, len(times)))
    return _PacketIndex(times, sorted(shown), starts, stops, video.first, video.time_base, timing)


def _iter_window_packets(
    video: VideoReader, windows: Mapping[int, _Window]
) -> Iterator[tuple[int, list[Packet[av.VideoStream]]]]:
    """Yield the key and packets of each window in one pass, since seeking can be inexact."""
    packets = (packet for _, packet in video.iter_timed_packets())
    held: deque[Packet[av.VideoStream]] = deque()
    position = 0  # of the first held packet
    for key, window in sorted(windows.items(), key=lambda item: item[1]):
        for _ in range(window.start - position):
            _ = held.popleft() if held else next(packets, None)
        position, count = window.start, window.stop - window.start
        held += islice(packets, max(count - len(held), 0))
        yield key, [*islice(held, count)]


class _Cutter:
    """Writes the packets of `video` to new files, and checks these against a second reader."""

    def __init__(self, video: VideoReader, reference: VideoReader, index: _PacketIndex) -> None:
        self._video, self._index = video, index
        self._reliable_times = {position: time for time, position in index.starts}
        # Neighboring ranges often start at the same keyframe.
        self._describe_source = lru_cache(1)(lambda tick: _describe_frame(reference, tick))

    def cut(self, window: _Window, packets: list[Packet[av.VideoStream]]) -> Cut | None:
        """Return the window in the first container that preserves it, or None if none does."""
        is_last = window.stop == len(self._index.times)
        while is_last and packets and packets[-1].is_corrupt:  # the file is truncated
            packets.pop()
        if any(each.is_corrupt or each.has_sidedata("new_extradata") for each in packets[1:]):
            return None
        times = self._index.times[window.start : window.start + len(packets)]
        zero = max(self._index.times[window.start], self._index.first)
        for container in _CONTAINERS:
            with suppress(*_CUT_ERRORS):
                content = _mux(container, self._video, packets, [time - zero for time in times])
                with closing(VideoReader(io.BytesIO(content))) as cut:
                    if origin := self._find_origin(cut, window, zero):
                        return Cut(content, origin)
        return None

    def _find_origin(self, cut: VideoReader, window: _Window, zero: int) -> CutOrigin | None:
        """Return the position of a cut, or None if its timestamps or first frame have changed."""
        index = self._index
        scale = cut.time_base / index.time_base
        start = zero + cut.first * scale
        if start > window.first or cut.overlaps:
            return None
        # Frames without timestamps are counted, which may still give the correct times.
        ticks = sorted(n if time is None else time for n, time in enumerate(cut.list_timestamps()))
        found = _select_shown(ticks, (window.first - zero) // scale, (window.last - zero) // scale)
        expected = _select_shown(index.shown, window.first, window.last)
        up, down = scale.as_integer_ratio()  # a Fraction per frame would be slow
        if [tick * up for tick in found] != [(time - zero) * down for time in expected]:
            return None
        # Decoding one frame near the keyframe takes little time, and reveals a false keyframe.
        tick = max(min(self._reliable_times[window.start], window.first), math.ceil(start))
        if _describe_frame(cut, int((tick - zero) / scale)) != self._describe_source(tick):
            return None
        return CutOrigin((start - index.first) * index.time_base, index.timing)


def _select_shown(times: list[int], first: int, last: int) -> list[int]:
    """Return the sorted timestamps of the frames that are on screen from `first` to `last`."""
    return times[max(bisect_right(times, first) - 1, 0) : bisect_right(times, last)]


def _describe_frame(video: VideoReader, tick: int) -> tuple[object, ...]:
    """Return a thumbnail of a frame, and the tags that a blank frame would not reveal."""
    frame = next(video.iter_frames_at([tick]))
    return (
        resize_and_crop(frame, _THUMBNAIL_SIZE, video, VideoReformatter()).tobytes(),
        (frame.width, frame.height, video.pixel_aspect, get_orientation(frame)),
        (frame.format.name, frame.colorspace, frame.color_range, frame.interlaced_frame),
        get_transfer_function(frame, video),
    )


def _mux(
    container: str, video: VideoReader, packets: list[Packet[av.VideoStream]], times: list[int]
) -> bytes:
    """Write packets with the given display times. In MP4, an edit list hides negative times."""
    # Matroska and AVI lack some timestamps, so the decode times are derived from the display times.
    ordered = sorted(times)
    delay = max(slot - time for slot, time in zip(ordered, times, strict=True))
    duration = max(1, round(1 / (video.rate or 1) / video.time_base))
    file = io.BytesIO()
    # Without `bitexact`, each file would get a random ID or the version of FFmpeg.
    with av.open(file, "w", format=container, container_options={"fflags": "+bitexact"}) as output:
        stream = output.add_stream_from_template(video.stream, opaque=True)
        stream.time_base = video.time_base
        if aspect := video.stream.sample_aspect_ratio:  # the container may override the codec
            stream.codec_context.sample_aspect_ratio = aspect
        if has_side_alpha(video.stream):  # Matroska derives it from the format
            stream.codec_context.pix_fmt = "yuva420p"
        for packet, time, slot in zip(packets, times, ordered, strict=True):
            # Muxing changes a packet's time base, and the next cut may use the same packet.
            packet.stream, packet.time_base = stream, video.time_base
            packet.pts, packet.dts, packet.duration = time, slot - delay, duration
            output.mux(packet)
    return file.getvalue()
