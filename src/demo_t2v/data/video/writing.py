"""Write videos with PyAV, which bundles FFmpeg."""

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
from demo_t2v.data.video.audio import AUDIO_CODECS, Audio, add_audio_stream
from demo_t2v.data.video.palette import apply_palette, compute_palette

Format = Literal["mp4", "webm", "gif", "png"]

# The encoder, pixel format and options for each format. The quality is visually lossless.
_CODECS: Final[dict[str, tuple[str, str, dict[str, str]]]] = {
    # x264's macroblock tree is nondeterministic on CPUs with AVX-512.
    "mp4": ("libx264", "yuv420p", {"crf": "18", "mbtree": "0"}),
    "webm": ("libvpx-vp9", "yuv420p", {"crf": "20", "b": "0", "cpu-used": "2"}),
    "gif": ("gif", "pal8", {}),
}
_MAX_GIF_FPS: Final = 50
_BT709: Final = 1
"""FFmpeg's ID for BT.709, shared by the color matrix, primaries and transfer function."""


class FrameSequence(Protocol):
    """A uint8 RGB array of shape (F, H, W, 3), or an array-like that yields frames lazily."""

    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[Any]: ...


def write_video(
    frames: FrameSequence,
    file: Path,
    fps: float,
    format: Format,  # noqa: A002
    audio: Audio | None = None,
) -> None:
    """Write RGB frames to a video file.

    Args:
        frames: uint8 frames of shape (F, H, W, 3).
        file: Output path. Its extension is ignored.
        fps: Frame rate. Ignored for `png`.
        format: `mp4` (H.264) or `webm` (VP9), both yuv420p in BT.709; `gif`, which loops forever;
            or `png`, a folder of `0000.png`, `0001.png`, and so on.
        audio: The audio track, encoded as AAC in `mp4` and as Opus in `webm`. Ignored for `gif` and
            `png`.

    Raises:
        VideoError: If the format does not support the frames or the frame rate.
        OSError: If the file cannot be written completely.
    """
    if (
        frames.dtype != np.uint8
        or len(frames.shape) != 4
        or frames.shape[-1] != 3
        or not len(frames)
    ):
        raise VideoError(
            f"Expected uint8 frames of shape (F, H, W, 3), but got {frames.dtype} {frames.shape}."
        )
    check_format(format, fps, frames.shape[1], frames.shape[2])
    if format == "png":
        file.mkdir()
        for index, frame in enumerate(frames):
            Image.fromarray(frame).save(file / f"{index:04d}.png")
        return
    _encode(frames, str(file.absolute()), _to_rate(fps), format, audio)
    # FFmpeg can swallow errors, such as a full disk, that occur while closing the file.
    written = _count_packets(file)
    if written != len(frames):
        message = f"Only {written} of {len(frames)} frames were written. Is the disk full?"
        raise OSError(errno.EIO, message, str(file))


def _to_rate(fps: float) -> int | Fraction:
    """Return the exact frame rate, taking 23.976, 29.97 and 59.94 to mean the NTSC rates."""
    if fps == int(fps):
        return int(fps)
    ntsc = Fraction(1000 * round(fps), 1001)
    return ntsc if abs(ntsc - fps) < 0.005 and fps > 10 else Fraction(fps).limit_denominator(1000)


def encode_gif(frames: NDArray[np.uint8], fps: float) -> bytes:
    """Encode uint8 RGB frames (F, H, W, 3) as a looping GIF, capped at 50 fps."""
    stream = io.BytesIO()
    rate = Fraction(min(fps, _MAX_GIF_FPS)).limit_denominator(1000)
    _encode(frames, stream, rate, "gif")
    return stream.getvalue()


def _encode(
    frames: FrameSequence,
    target: str | BinaryIO,
    fps: int | Fraction,
    format: str,  # noqa: A002
    audio: Audio | None = None,
) -> None:
    """Encode the frames and audio to a file or an open stream."""
    codec, pixels, options = _CODECS[format]
    muxing = {"mp4": {"movflags": "+faststart"}, "webm": {"fflags": "+bitexact"}}.get(format, {})
    with av.open(target, "w", format=format, options=muxing) as container:
        stream = container.add_stream(codec, rate=fps, options=options)
        assert isinstance(stream, av.VideoStream)
        stream.height, stream.width = frames.shape[1:3]
        stream.pix_fmt = pixels
        av_frames = _add_timestamps(frames, fps)
        if format == "gif":
            av_frames = apply_palette(av_frames, compute_palette(_add_timestamps(frames, fps)))
        else:
            av_frames = _convert_to_bt709(av_frames, stream)
        if audio is not None and format in AUDIO_CODECS:
            container.mux(add_audio_stream(container, audio, format))
        for av_frame in av_frames:
            container.mux(stream.encode(av_frame))
        container.mux(stream.encode())


def check_format(format: str, fps: float, height: int, width: int) -> None:  # noqa: A002
    """Raise VideoError unless `format` supports the given frame size and rate."""
    if format not in get_args(Format):
        raise VideoError(f"Unknown format {format!r}. Use one of {', '.join(get_args(Format))}.")
    if format in ("mp4", "webm") and (height % 2 or width % 2):
        raise VideoError(
            f"The {format} format requires an even width and height, but got {width}x{height}. Use "
            "gif or png for odd sizes."
        )
    if format == "gif" and fps > _MAX_GIF_FPS:
        raise VideoError(f"GIF supports at most {_MAX_GIF_FPS} fps, but got {fps}.")


def _add_timestamps(frames: FrameSequence, fps: int | Fraction) -> Iterator[av.VideoFrame]:
    for index, frame in enumerate(frames):
        av_frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), format="rgb24")
        av_frame.pts, av_frame.time_base = index, 1 / Fraction(fps)
        yield av_frame


def _convert_to_bt709(
    av_frames: Iterator[av.VideoFrame], stream: av.VideoStream
) -> Iterator[av.VideoFrame]:
    """Convert the frames to BT.709 lazily, and tag the stream with that color space.

    BT.709 is the color space that video players expect.
    """
    stream.colorspace = stream.color_primaries = stream.color_trc = _BT709
    stream.color_range = ColorRange.MPEG
    return (
        av_frame.reformat(
            format=stream.pix_fmt,
            dst_colorspace=Colorspace.ITU709,
            dst_color_range=ColorRange.MPEG,
        )
        for av_frame in av_frames
    )


def _count_packets(file: Path) -> int:
    try:
        with av.open(str(file.absolute())) as container:
            return sum(packet.size > 0 for packet in container.demux(video=0))
    except (av.error.InvalidDataError, av.error.EOFError):
        return 0
