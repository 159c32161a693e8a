"""Frame-accurate video decoding by timestamp.

A video's duration is derived from its first and last packets. The duration stored in the container
is unreliable if the file has an edit list, a start offset or an audio track that outlasts the
video, or if the file is an interrupted recording or a live stream.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from fractions import Fraction
from itertools import chain, dropwhile, islice, pairwise
from pathlib import Path
from typing import BinaryIO, Final

import av
from av.container import InputContainer
from av.packet import Packet
from av.stream import Disposition

from demo_t2v.core.text_files import describe_wrong_format
from demo_t2v.data.errors import VideoError as VideoError
from demo_t2v.data.errors import prefix_errors as prefix_errors

_MAX_REORDER: Final = 32
"""Maximum distance, in frames, between a frame's decode position and its presentation position.

H.264 allows a distance of up to 16 frames.
"""
_MAX_VIDEO_SECONDS: Final = 10**6
"""Seek offset in seconds that is large enough to land on the last keyframe."""


_PROBE_POSITIONS: Final = (0.17, 0.41, 0.62, 0.93)
"""Positions at which MPEG-TS timestamps are compared, as fractions of the file size.

The positions are unevenly spaced. If they were evenly spaced, the timestamps of concatenated files
of equal length could appear to increase monotonically.
"""
_SPLICE_WINDOW: Final = 3
"""Number of packets before an MPEG-TS splice point that FFmpeg may falsely flag as corrupt."""


@contextmanager
def convert_ffmpeg_errors() -> Iterator[None]:
    """Convert FFmpeg errors to VideoError, unless they are also OSErrors."""
    try:
        yield
    except av.error.FFmpegError as error:
        if isinstance(error, OSError):
            raise
        raise VideoError(f"FFmpeg cannot read this file as a video ({error.strerror}).") from None


def compute_mean_fps(
    frames: int, seconds: Fraction, tick: Fraction, stated: Fraction | None = None
) -> Fraction | None:
    """Compute the mean frame rate, given the time in seconds between the first and last frame.

    Containers round timestamps to multiples of `tick` seconds, so the computed rate is inexact. If
    the `stated` rate or the nearest integer rate is consistent with the timestamps, that rate is
    returned instead. For a single-frame video, `stated` is returned.
    """
    if frames < 2 or not seconds:
        return stated
    rate = (frames - 1) / seconds
    for exact in (stated, Fraction(round(rate))):
        if exact and abs((frames - 1) / exact - seconds) <= tick / 2:
            return exact
    return rate


def to_ffmpeg_path(file: Path) -> str:
    """Format a path so that FFmpeg does not mistake text before a colon for a protocol."""
    return str(file) if file.is_absolute() else f"./{file}"


def open_video(source: Path | BinaryIO) -> tuple[InputContainer, av.VideoStream]:
    """Open a container and its main video stream (not cover art). Raises VideoError on failure."""
    try:
        file = to_ffmpeg_path(source) if isinstance(source, Path) else source
        container = av.open(file, "r", metadata_errors="replace")  # titles may not be UTF-8
    except av.error.InvalidDataError:
        if isinstance(source, Path):
            with source.open("rb") as raw:
                if problem := describe_wrong_format(raw.read(100)):
                    raise VideoError(problem) from None
        raise
    if stream := _find_main_stream(container):
        return container, stream
    container.close()
    raise VideoError("The file has no video stream.")


def is_video_file(file: Path) -> bool:
    """Return whether a file's content is a video, as opposed to a still image or text."""
    # The first few bytes identify the format. By default, FFmpeg would probe 1 MB of any file that
    # it does not recognize.
    options = {"formatprobesize": "4096"}
    try:
        with av.open(
            to_ffmpeg_path(file), "r", container_options=options, metadata_errors="replace"
        ) as container:
            still = container.format.name.endswith(("_pipe", "image2", "tty"))
            return not still and _find_main_stream(container) is not None
    except av.error.FFmpegError:
        return False


def create_decoder(stream: av.VideoStream) -> av.VideoCodecContext:
    """Return a transparency-preserving decoder for the stream.

    FFmpeg's native VP8 and VP9 decoders drop the alpha channel.
    """
    name = {"vp8": "libvpx", "vp9": "libvpx-vp9"}.get(stream.codec_context.name)
    if not name or stream.metadata.get("alpha_mode") != "1":
        return stream.codec_context
    decoder = av.CodecContext.create(name, "r")
    assert isinstance(decoder, av.VideoCodecContext)
    return decoder


def _find_main_stream(container: InputContainer) -> av.VideoStream | None:
    for stream in (container.streams.best("video"), *container.streams.video):
        if isinstance(stream, av.VideoStream) and not stream.disposition & Disposition.attached_pic:
            return stream
    return None


class VideoReader:
    """Reads frames from an open video, sequentially or by timestamp.

    Attributes:
        first: Timestamp of the first frame.
        last: Timestamp of the last frame.
        time_base: Duration of one timestamp unit in seconds.
        rate: Frame rate reported by the container, which may be a guess or None. GIFs report no
            frame rate, so their mean rate is used.

    Raises:
        VideoError: If the file is not a video.
        OSError: If the file cannot be read.
    """

    def __init__(self, source: Path | BinaryIO) -> None:
        self._source = source
        self._open()
        self.rate = self.stream.average_rate or self.stream.guessed_rate
        self.time_base = self.stream.time_base or Fraction(1, av.time_base)
        # AVI stores no presentation timestamps, and FFmpeg does not reconstruct them for these
        # codecs, so frames are numbered in decode order.
        kind = (self._container.format.name, self.stream.codec_context.name)
        self._uses_decode_order = kind in (("avi", "h264"), ("avi", "hevc"))
        self._ignore_timestamps = False
        try:
            self._ignore_timestamps = kind[0] == "mpegts" and self._has_timestamp_reset()
            self.first = self._find_first_timestamp()
            self.last = self._find_last_timestamp()
            if kind[0] == "gif":
                seconds = (self.last - self.first) * self.time_base
                self.rate = (
                    compute_mean_fps(self.count_frames(), seconds, self.time_base) or self.rate
                )
        except BaseException:
            self.close()
            raise

    @property
    def pixel_aspect(self) -> float:
        """The pixel aspect ratio (width / height)."""
        return float(self.stream.sample_aspect_ratio or 1)

    def close(self) -> None:
        """Close the file."""
        self._container.close()

    def count_frames(self) -> int:
        """Count the displayed frames by reading the whole file without decoding it."""
        return sum(map(_is_displayed, self._iter_packets()))

    def list_timestamps(self) -> list[int | None]:
        """Return the timestamp, if any, of each displayed frame, without decoding."""
        return [self._get_timestamp(p) for p in self._iter_packets() if _is_displayed(p)]

    def list_durations(self) -> list[Fraction]:
        """Return the display time of each frame in seconds, or [] if there are no timestamps.

        Only GIFs store a reliable duration for the last frame. For other formats, it is 0.
        """
        if self._container.format.name == "gif":
            packets = filter(_is_displayed, self._iter_packets())
            return [(packet.duration or 0) * self.time_base for packet in packets]
        times = sorted(time for time in self.list_timestamps() if time is not None)
        return [(later - time) * self.time_base for time, later in pairwise(times + times[-1:])]

    def iter_frames(self) -> Iterator[av.VideoFrame]:
        """Decode all frames in order."""
        return chain.from_iterable(map(self._decoder.decode, self._iter_packets()))

    def iter_frames_at(self, ticks: list[int]) -> Iterator[av.VideoFrame]:
        """Yield the frame shown at each timestamp. `ticks` must be increasing and >= `first`."""
        frames = self._decode_from_earlier_keyframe(ticks)
        (_, shown), count = next(frames), 0
        for time, frame in frames:
            while count < len(ticks) and time > ticks[count]:
                yield shown
                count += 1
            if count == len(ticks):
                return
            shown = frame
        # The last frame stays on screen after its timestamp.
        if any(tick < self.last for tick in ticks[count:]):
            raise VideoError("The video is corrupt: its last frames cannot be decoded.")
        yield from [shown] * (len(ticks) - count)

    def _open(self) -> None:
        if not isinstance(self._source, Path):
            self._source.seek(0)
        self._container, self.stream = open_video(self._source)
        self._decoder = create_decoder(self.stream)
        self._decoder.thread_count = 1  # parallelism comes from the data loader workers
        self._at_start = True

    def _iter_packets(self, tick: int | None = None) -> Iterator[Packet[av.VideoStream]]:
        """Iterate over packets from a keyframe near `tick`, or from the start if `tick` is None.

        If the file is not seekable, it is read from the start regardless of `tick`. Containers seek
        in decode order, so the keyframe's presentation time may be later than `tick`.
        """
        if self._ignore_timestamps:
            tick = None
        if tick is not None:
            try:
                self._container.seek(tick, stream=self.stream)
            except av.error.FFmpegError:
                tick = None
        if tick is None and not self._at_start:
            self._container.close()
            self._open()
        self._at_start = False
        packets = self._container.demux(self.stream)
        return _clear_splice_flags(packets) if self._container.format.name == "mpegts" else packets

    def _has_timestamp_reset(self) -> bool:
        """Detect MPEG-TS timestamps that jump backward, as in files concatenated with `cat`.

        Recordings can be long, so only a few packets are read.
        """
        times: list[int] = []
        for position in _PROBE_POSITIONS:
            self._container.seek(int(position * self._container.size), unsupported_byte_offset=True)
            packets = self._container.demux(self.stream)
            times += islice((packet.dts for packet in packets if packet.dts is not None), 1)
        self._at_start = False
        return any(later < time for time, later in pairwise(times))

    def _get_timestamp(self, packet: Packet[av.VideoStream]) -> int | None:
        if self._ignore_timestamps:
            return None
        return packet.dts if self._uses_decode_order else packet.pts

    def _find_first_timestamp(self) -> int:
        """Return the timestamp of the first decodable frame."""
        packets = dropwhile(lambda packet: not packet.is_keyframe, self._iter_packets())
        keyframe = next(packets, None)
        if keyframe is None:
            raise VideoError("The video has no decodable frames.")
        start = self._get_timestamp(keyframe)
        if start is None:  # raw streams have no timestamps
            self._uses_decode_order, self.rate = True, self.rate or Fraction(25)
            self.time_base = 1 / self.rate
            return 0
        shown = map(self._get_timestamp, filter(_is_displayed, chain([keyframe], packets)))
        times = [time for time in islice(shown, _MAX_REORDER) if time is not None]
        return max(start, min(times, default=start))

    def _find_last_timestamp(self) -> int:
        """Return the last frame's timestamp, scanning from the last keyframe if possible."""
        after_all = self.first + int(_MAX_VIDEO_SECONDS / self.time_base)
        for tick in (after_all, None):
            shown = [
                (p.is_keyframe, self._get_timestamp(p))
                for p in self._iter_packets(tick)
                if _is_displayed(p)
            ]
            times = [time for _, time in shown if time is not None]
            if times:
                break
        else:  # a raw stream
            return len(shown) - 1
        begins_with_keyframe, _ = shown[0]
        if begins_with_keyframe:
            return max(times)
        # A byte-based seek landed in the middle of reordered frames.
        before = filter(_is_displayed, self._iter_packets(max(times) - int(1 / self.time_base)))
        return max(time for time in map(self._get_timestamp, before) if time is not None)

    def _decode_from_earlier_keyframe(
        self, ticks: list[int]
    ) -> Iterator[tuple[int, av.VideoFrame]]:
        """Yield (timestamp, frame) pairs, starting at or before the first timestamp in `ticks`."""
        second = int(1 / self.time_base)
        for lead in (0, second, 10 * second, None):
            frames = self._decode(ticks, None if lead is None else ticks[0] - lead)
            first = next(frames, None)
            if first is not None and first[0] <= ticks[0]:
                yield first
                yield from frames
                return
        raise VideoError(
            "The video is corrupt: none of the frames before the start of the clip can be decoded."
        )

    def _decode(self, ticks: list[int], start: int | None) -> Iterator[tuple[int, av.VideoFrame]]:
        """Decode from a keyframe onward, skipping non-reference frames that are not needed."""
        packets = dropwhile(lambda packet: not packet.is_keyframe, self._iter_packets(start))
        context, interval = self._decoder, self._get_frame_interval()
        times: deque[int] = deque(maxlen=_MAX_REORDER)
        shown: int | None = None
        broken = False
        for packet in packets:
            if packet.is_corrupt:  # expected for the last packet of a truncated file
                broken = True
                continue
            if broken and packet.size:
                raise VideoError("The video is corrupt: a packet is incomplete.")
            if shown is None:
                shown = (self._get_timestamp(packet) or 0) - interval
            context.skip_frame = "DEFAULT"
            if packet.pts is not None and not packet.is_discard and not self._uses_decode_order:
                # Stored durations can be wrong, so assume that each frame lasts until the next one
                # begins.
                until = min((time for time in times if time > packet.pts), default=None)
                tick = bisect_left(ticks, packet.pts)
                if until is not None and (tick == len(ticks) or ticks[tick] >= until):
                    context.skip_frame = "NONREF"
                times.append(packet.pts)
            for frame in context.decode(packet):
                if frame.is_corrupt:
                    raise VideoError("The video is corrupt: a frame cannot be decoded.")
                known = None if self._uses_decode_order else frame.pts
                shown = shown + interval if known is None else known
                yield shown, frame

    def _get_frame_interval(self) -> int:
        """Return the frame interval to assume for frames without timestamps."""
        return max(1, round(1 / (self.rate or Fraction(25)) / self.time_base))


def _clear_splice_flags(
    packets: Iterator[Packet[av.VideoStream]],
) -> Iterator[Packet[av.VideoStream]]:
    """Clear the false corruption flags that FFmpeg sets at MPEG-TS splice points.

    A splice made with `cat` is closely followed by a keyframe, which is rarely the case for real
    corruption. The keyframe is therefore used to tell the two apart.
    """
    waiting: deque[Packet[av.VideoStream]] = deque()
    for packet in packets:
        if packet.is_keyframe:
            for earlier in waiting:
                earlier.is_corrupt = False
        waiting.append(packet)
        if len(waiting) > _SPLICE_WINDOW:
            yield waiting.popleft()
    yield from waiting


def _is_displayed(packet: Packet[av.VideoStream]) -> bool:
    """Return True if the packet's frame is displayed rather than hidden by an edit list."""
    return packet.size > 0 and not packet.is_discard and not packet.is_corrupt
