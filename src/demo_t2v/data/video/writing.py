"""Write videos with PyAV, which bundles FFmpeg."""

from __future__ import annotations

import errno
import io
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, Protocol, cast, get_args

import av
import numpy as np
from av.video.reformatter import ColorRange, Colorspace
from numpy.typing import ArrayLike, NDArray
from PIL import Image

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video.audio import AUDIO_CODECS, Audio, add_audio_stream

Format = Literal["mp4", "webm", "gif", "png"]

_CENTERED_CHROMA: Final = "chromaloc=1"
"""FFmpeg computes chroma for the middle of two columns, but untagged H.264 means the left one."""
# The encoder, pixel format and options for each format. The quality is visually lossless.
_CODECS: Final[dict[str, tuple[str, str, dict[str, str]]]] = {
    # x264's macroblock tree is nondeterministic on CPUs with AVX-512.
    "mp4": ("libx264", "yuv420p", {"crf": "18", "mbtree": "0", "x264-params": _CENTERED_CHROMA}),
    "webm": ("libvpx-vp9", "yuv420p", {"crf": "20", "b": "0", "cpu-used": "2"}),
    "gif": ("gif", "pal8", {}),
}
_MAX_GIF_FPS: Final = 50
_TOLERANCE: Final = 0.01
"""How far rounding errors may take float pixel values outside [0, 1]."""
_BT709: Final = 1
"""FFmpeg's ID for BT.709, shared by the color matrix, primaries and transfer function."""
_BT601: Final = 6
"""FFmpeg's ID for the BT.601 color matrix (SMPTE 170M)."""
_BENCHMARK_QP: Final = "8"
BENCHMARK_ENCODING: Final = f"h264-qp{_BENCHMARK_QP}-bt601-centered"
"""The name under which manifests and results record the encoding of `write_benchmark_video`."""


class FrameSequence(Protocol):
    """A uint8 RGB array of shape (F, H, W, 3), or an array-like that yields frames lazily."""

    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[Any]: ...


def write_video(
    frames: FrameSequence | ArrayLike | Sequence[Image.Image],
    file: str | Path,
    fps: float = 8,
    format: Format | None = None,  # noqa: A002
    audio: Audio | None = None,
) -> None:
    """Write RGB frames to a video file.

    Args:
        frames: One video, such as `output.frames[0]`: a list of PIL images, or an array or tensor
            of shape (F, H, W, 3) or (F, 3, H, W) with uint8 values or floats in [0, 1].
        file: Output path.
        fps: Frame rate. Ignored for `png`.
        format: `mp4` (H.264) or `webm` (VP9), both yuv420p in BT.709; `gif`, which loops forever;
            or `png`, a new folder of `0000.png`, `0001.png`, and so on. Defaults to the extension
            of `file`, which must then be `.mp4`, `.webm` or `.gif`.
        audio: The audio track, encoded as AAC in `mp4` and as Opus in `webm`. Ignored for `gif` and
            `png`.

    Raises:
        VideoError: If the frames are invalid, or the format does not support their size or rate.
        OSError: If the file cannot be written completely.
    """
    file = Path(file)
    frames = _to_uint8_frames(frames)
    format = format or _infer_format(file)  # noqa: A001
    check_format(format, fps, frames.shape[1], frames.shape[2])
    if not file.parent.exists():  # FFmpeg's error does not name the path
        raise FileNotFoundError(errno.ENOENT, "The folder does not exist", str(file.parent))
    if format == "png":
        file.mkdir()
        for index, frame in enumerate(frames):
            Image.fromarray(frame).save(file / f"{index:04d}.png")
        return
    _encode(frames, str(file.absolute()), _to_rate(fps), format, audio)
    _check_complete(file, frames)


def write_benchmark_video(
    frames: FrameSequence, file: Path, fps: float, audio: Audio | None = None
) -> None:
    """Write an mp4 file that decodes to the same frames for every `fps`.

    The quantizer is constant, because x264's CRF mode compresses more at higher frame rates. The
    color matrix is BT.601, which EvalCrafter's OpenCV applies regardless of the file's tags. Raises
    the same errors as `write_video`.
    """
    check_format("mp4", fps, frames.shape[1], frames.shape[2])
    _encode(frames, str(file.absolute()), _to_rate(fps), "mp4", audio, for_benchmark=True)
    _check_complete(file, frames)


def _check_complete(file: Path, frames: FrameSequence) -> None:
    # FFmpeg can swallow errors, such as a full disk, that occur while closing the file.
    written = _count_packets(file)
    if written != len(frames):
        message = f"Only {written} of {len(frames)} frames were written. Is the disk full?"
        raise OSError(errno.EIO, message, str(file))


def _infer_format(file: Path) -> Format:
    extension = file.suffix.lower().removeprefix(".")
    if extension not in _CODECS:
        raise VideoError(
            f"Cannot infer the format of {file}. Use the extension .mp4, .webm or .gif, or pass "
            "format='png' for a folder of frames."
        )
    return cast(Format, extension)


def _to_uint8_frames(video: Any) -> FrameSequence:
    """Convert one video of any pipeline output type to uint8 frames (F, H, W, 3)."""
    frames = _to_array(video)
    if len(frames.shape) == 4 and frames.shape[1] == 3 and frames.shape[3] != 3:
        frames = np.moveaxis(frames, 1, -1)
    is_float = np.issubdtype(frames.dtype, np.floating)
    is_rgb = len(frames.shape) == 4 and frames.shape[3] == 3 and 0 not in frames.shape
    if not is_rgb or not (is_float or frames.dtype == np.uint8):
        raise VideoError(
            f"Expected uint8 or float frames of shape (F, H, W, 3), but got {frames.dtype} "
            f"{frames.shape}. Pass one decoded video, such as `output.frames[0]`."
        )
    if is_float:
        if not -_TOLERANCE <= frames.min() <= frames.max() <= 1 + _TOLERANCE:
            raise VideoError(
                f"Float frames must be in [0, 1], but range from {frames.min():.3g} to "
                f"{frames.max():.3g}. Rescale them, or call `decode_latents` if they are latents."
            )
        frames = (frames.astype(np.float32).clip(0, 1) * 255).round().astype(np.uint8)
    return cast(FrameSequence, frames)


def _to_array(frames: Any) -> Any:
    """Convert tensors, images and lists of them to an array. A `FrameSequence` stays lazy."""
    if hasattr(frames, "detach"):  # a tensor; this module does not import torch
        tensor = frames.detach().cpu()
        return (tensor.float() if tensor.is_floating_point() else tensor).numpy()
    if isinstance(frames, Image.Image):
        return np.asarray(frames.convert("RGB"))
    if isinstance(frames, list | tuple):
        arrays = [_to_array(frame) for frame in frames]
        if len({(array.shape, array.dtype) for array in arrays}) > 1:
            raise VideoError("All frames must have the same size and dtype.")
        return np.asarray(arrays)
    if not hasattr(frames, "shape"):
        raise VideoError(
            f"Expected frames, such as `output.frames[0]`, but got {type(frames).__name__}."
        )
    return frames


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
    for_benchmark: bool = False,
) -> None:
    """Encode the frames and audio to a file or an open stream."""
    codec, pixels, options = _CODECS[format]
    if for_benchmark:
        # By default, these x264 parameters depend on the frame rate or the number of CPUs.
        fixed = "min-keyint=25:mvrange=64:threads=1"
        options = {"qp": _BENCHMARK_QP, "x264-params": f"{fixed}:{_CENTERED_CHROMA}"}
    muxing = {"mp4": {"movflags": "+faststart"}, "webm": {"fflags": "+bitexact"}}.get(format, {})
    with av.open(target, "w", format=format, options=muxing) as container:
        stream = container.add_stream(codec, rate=fps, options=options)
        assert isinstance(stream, av.VideoStream)
        stream.codec_context.height, stream.codec_context.width = frames.shape[1:3]
        stream.codec_context.pix_fmt = pixels
        av_frames = _add_timestamps(frames, fps)
        if format == "gif":
            av_frames = apply_palette(av_frames, compute_palette(_add_timestamps(frames, fps)))
        else:
            av_frames = _convert_to_yuv(av_frames, stream, _BT601 if for_benchmark else _BT709)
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
    if format != "png" and not 0 < fps < math.inf:
        raise VideoError(f"`fps` must be finite and greater than 0, but got {fps}.")
    if format == "gif" and fps > _MAX_GIF_FPS:
        raise VideoError(f"GIF supports at most {_MAX_GIF_FPS} fps, but got {fps}.")


def _add_timestamps(frames: FrameSequence, fps: int | Fraction) -> Iterator[av.VideoFrame]:
    for index, frame in enumerate(frames):
        av_frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), format="rgb24")
        av_frame.pts, av_frame.time_base = index, 1 / Fraction(fps)
        yield av_frame


def _convert_to_yuv(
    av_frames: Iterator[av.VideoFrame], stream: av.VideoStream, matrix: int
) -> Iterator[av.VideoFrame]:
    """Convert the frames lazily with a color matrix, and tag the stream with that matrix.

    The primaries and transfer function are always those of BT.709, which video players expect.
    """
    stream.codec_context.colorspace = matrix
    stream.codec_context.color_primaries = stream.codec_context.color_trc = _BT709
    stream.codec_context.color_range = ColorRange.MPEG
    return (
        av_frame.reformat(
            format=stream.codec_context.pix_fmt,
            dst_colorspace=Colorspace.ITU601 if matrix == _BT601 else Colorspace.ITU709,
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


def apply_palette(
    pictures: Iterator[av.VideoFrame], palette: av.VideoFrame
) -> Iterator[av.VideoFrame]:
    """Map the frames to the palette, with dithering."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, colors = _add_source(graph, first), _add_source(graph, palette)
    quantize, sink = graph.add("paletteuse", "dither=sierra2_4a"), graph.add("buffersink")
    source.link_to(quantize, 0, 0)
    colors.link_to(quantize, 0, 1)
    quantize.link_to(sink)
    graph.configure()
    colors.push(palette)
    colors.push(None)
    for frame in chain([first], pictures, [None]):
        source.push(frame)
        yield from _pull_frames(sink)


def compute_palette(pictures: Iterator[av.VideoFrame]) -> av.VideoFrame:
    """Compute the optimal 256-color palette for the frames."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, sink = _add_source(graph, first), graph.add("buffersink")
    generate = graph.add("palettegen", "reserve_transparent=0")
    source.link_to(generate)
    generate.link_to(sink)
    graph.configure()
    for frame in chain([first], pictures, [None]):
        source.push(frame)
    (palette,) = _pull_frames(sink)
    return palette


def _add_source(graph: av.filter.Graph, frame: av.VideoFrame) -> av.filter.context.FilterContext:
    """Add a graph input that matches the size and format of the given frame."""
    return graph.add_buffer(
        width=frame.width,
        height=frame.height,
        format=frame.format,
        time_base=frame.time_base or Fraction(1),
    )


def _pull_frames(sink: av.filter.context.FilterContext) -> Iterator[av.VideoFrame]:
    """Yield the frames that the filter graph has finished."""
    with suppress(BlockingIOError, EOFError):
        while True:
            frame = sink.pull()
            assert isinstance(frame, av.VideoFrame)
            yield frame
