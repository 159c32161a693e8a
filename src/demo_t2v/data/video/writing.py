"""Writing of videos by PyAV, which contains FFmpeg."""

from __future__ import annotations

import errno
import io
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, Protocol, get_args

import av
import numpy as np
from av.video.reformatter import ColorRange, Colorspace
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.errors import VideoError

Format = Literal["mp4", "webm", "gif", "png"]

# Encoder, pixel format and encoder options; the qualities are visually lossless.
_CODECS: Final[dict[str, tuple[str, str, dict[str, str]]]] = {
    # x264's macroblock tree is not the same twice on CPUs with AVX-512.
    "mp4": ("libx264", "yuv420p", {"crf": "18", "mbtree": "0"}),
    "webm": ("libvpx-vp9", "yuv420p", {"crf": "20", "b": "0", "cpu-used": "2"}),
    "gif": ("gif", "pal8", {}),
}
_MAX_GIF_FPS: Final = 50
_BT709: Final = 1
"""FFmpeg's number of matrix, primaries and transfer curve alike."""


class FrameSequence(Protocol):
    """An array of RGB frames, uint8 (F, H, W, 3), or an object that makes one frame at a time."""

    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[Any]: ...


def write_video(
    frames: FrameSequence,
    file: Path,
    fps: int,
    format: Format,  # noqa: A002
) -> None:
    """Write RGB `frames`, uint8 of shape (F, H, W, 3), to `file`, whatever the name's ending.

    mp4 is H.264 and webm VP9, both yuv420p in the colours of BT.709. gif loops endlessly. png is a
    folder of `0000.png`, `0001.png` ... without `fps`. Raises VideoError for frames that the format
    cannot hold, OSError when the file cannot be written completely.
    """
    if (
        frames.dtype != np.uint8
        or len(frames.shape) != 4
        or frames.shape[-1] != 3
        or not len(frames)
    ):
        raise VideoError(f"frames should be uint8 (F, H, W, 3), not {frames.dtype} {frames.shape}")
    check_format(format, fps, frames.shape[1], frames.shape[2])
    if format == "png":
        file.mkdir()
        for index, frame in enumerate(frames):
            Image.fromarray(frame).save(file / f"{index:04d}.png")
        return
    _encode(frames, str(file.absolute()), fps, format)
    # FFmpeg may lose an error that comes while a file is being closed, as on a full disk.
    written = _count_packets(file)
    if written != len(frames):
        lost = f"only {written} of {len(frames)} frames were written; is the disk full?"
        raise OSError(errno.EIO, lost, str(file))


def gif_bytes(frames: NDArray[np.uint8], fps: float) -> bytes:
    """RGB frames, uint8 (F, H, W, 3), as a GIF that loops, of at most 50 frames a second."""
    stream = io.BytesIO()
    rate = Fraction(min(fps, _MAX_GIF_FPS)).limit_denominator(1000)
    _encode(frames, stream, rate, "gif")
    return stream.getvalue()


def _encode(
    frames: FrameSequence,
    target: str | BinaryIO,
    fps: int | Fraction,
    format: str,  # noqa: A002
) -> None:
    """Write the frames by FFmpeg to a file, or to an open stream."""
    codec, pixels, options = _CODECS[format]
    muxing = {"mp4": {"movflags": "+faststart"}, "webm": {"fflags": "+bitexact"}}.get(format, {})
    with av.open(target, "w", format=format, options=muxing) as container:
        stream = container.add_stream(codec, rate=fps, options=options)
        assert isinstance(stream, av.VideoStream)
        stream.height, stream.width = frames.shape[1:3]
        stream.pix_fmt = pixels
        pictures = _timed(frames, fps)
        if format == "gif":
            from demo_t2v.data.video.palette import best_palette, with_palette

            pictures = with_palette(pictures, best_palette(_timed(frames, fps)))
        else:
            pictures = _as_bt709(pictures, stream)
        for picture in pictures:
            container.mux(stream.encode(picture))
        container.mux(stream.encode())


def check_format(format: str, fps: int, height: int, width: int) -> None:  # noqa: A002
    """Raise VideoError unless `format` can hold pictures of this size at this rate."""
    if format not in get_args(Format):
        raise VideoError(f"format {format!r} is unknown: use one of {', '.join(get_args(Format))}")
    if format in ("mp4", "webm") and (height % 2 or width % 2):
        raise VideoError(
            f"{format} needs an even width and height, not {width}x{height}; gif and png take any"
        )
    if format == "gif" and fps > _MAX_GIF_FPS:
        raise VideoError(f"gif plays at most {_MAX_GIF_FPS} frames a second, not {fps}")


def _timed(frames: FrameSequence, fps: int | Fraction) -> Iterator[av.VideoFrame]:
    for index, frame in enumerate(frames):
        picture = av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), format="rgb24")
        picture.pts, picture.time_base = index, 1 / Fraction(fps)
        yield picture


def _as_bt709(pictures: Iterator[av.VideoFrame], stream: av.VideoStream) -> Iterator[av.VideoFrame]:
    """The pictures in the colours of BT.709, which players expect; the stream states them too."""
    stream.colorspace = stream.color_primaries = stream.color_trc = _BT709
    stream.color_range = ColorRange.MPEG
    for picture in pictures:
        yield picture.reformat(
            format=stream.pix_fmt,
            dst_colorspace=Colorspace.ITU709,
            dst_color_range=ColorRange.MPEG,
        )


def _count_packets(file: Path) -> int:
    try:
        with av.open(str(file.absolute())) as container:
            return sum(packet.size > 0 for packet in container.demux(video=0))
    except (av.error.InvalidDataError, av.error.EOFError):
        return 0
