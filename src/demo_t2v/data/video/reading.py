"""Reading of videos by PyAV, which contains FFmpeg."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from typing import Any, BinaryIO, Final

import av
import numpy as np
from av.video.reformatter import Colorspace, Interpolation, VideoReformatter
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.errors import VideoError, prefix_errors
from demo_t2v.data.video.decoding import VideoReader, ffmpeg_errors, mean_rate
from demo_t2v.data.video.hdr import to_sdr
from demo_t2v.data.video.images import AnimatedPicture, is_read_by_pillow, on_white
from demo_t2v.data.video.sampling import Sampling

# Of itself, PyAV 16 converts to RGB by the matrix of BT.601 alone.
_RGB: Final[dict[str, Any]] = {"format": "rgb24", "dst_colorspace": Colorspace.DEFAULT}
# Without ACCURATE_RND and FULL_CHR_H_INT swscale darkens small pictures by up to 3 of 255.
_SCALING: Final = _RGB | {"interpolation": Interpolation.AREA | 0x40000 | 0x2000}
if int(av.__version__.split(".")[0]) > 16:  # PyAV 16 has one thread, and no names of the flags
    _SCALING["threads"] = 1


def read_video(file: Path) -> tuple[NDArray[np.uint8], float]:
    """All frames of a video file as RGB, uint8 (F, H, W, 3), and its mean frame rate in Hz.

    Rotation is applied, HDR becomes SDR, and white is behind what is transparent. Raises VideoError
    for a file that holds no video or frames of different sizes, OSError for one that cannot be
    read.
    """
    with prefix_errors(file), ffmpeg_errors(), closing(_open(file)) as video:
        frames = [*_pictures(video)]
        if not frames or not video.rate:
            raise VideoError("holds no frames")
        if len({frame.shape for frame in frames}) > 1:
            raise VideoError("has frames of different sizes")
        return np.stack(frames), float(video.rate)


def decode_frames(source: BinaryIO) -> Iterator[NDArray[np.uint8]]:
    """The frames (H, W, 3) of an open video file as in `read_video`, one in memory at a time.

    Raises VideoError, whose message does not name the file.
    """
    with ffmpeg_errors(), closing(_open(source)) as video:
        yield from _pictures(video)


def sample_video(
    source: Path | BinaryIO, sampling: Sampling, rng: np.random.Generator | None
) -> NDArray[np.uint8]:
    """A clip as from `sample_clip`, without its frame rate."""
    return sample_clip(source, sampling, rng)[0]


def sample_clip(
    source: Path | BinaryIO, sampling: Sampling, rng: np.random.Generator | None
) -> tuple[NDArray[np.uint8], float]:
    """One clip of a video, uint8 RGB (F, H, W, 3), and its frames a second.

    Frames are scaled as little as the size needs, and the centre is cropped. Decoding begins at the
    keyframe before the clip. Frames are found by their timestamps, so the speed is right for
    variable frame rates. Rotation and pixel aspect ratio are applied, HDR becomes SDR, and white is
    behind what is transparent. Raises VideoError for a file that is no video, is too short, or is
    damaged within the clip; its message does not name the file. Raises OSError for a file that
    cannot be read.
    """
    with ffmpeg_errors(), closing(_open(source)) as video:
        total, rate = _length(video, sampling)
        # The middle of each frame's interval: rounding of timestamps cannot reach the next frame.
        middles = [(index + Fraction(1, 2)) / rate for index in sampling.indices(total, rate, rng)]
        ticks = [video.first + int(time / video.time_base) for time in middles]
        scaler = VideoReformatter()
        size = sampling.size or (sampling.resolution, sampling.resolution)
        frames = np.stack(
            [_fit(frame, size, video.pixel_aspect, scaler) for frame in video.frames_at(ticks)]
        )
        return frames, sampling.clip_rate(total, rate)


def measure_length(source: Path, sampling: Sampling) -> tuple[int, Fraction]:
    """A video's number of frames, and their rate in Hz; nothing is decoded. Raises as `measure`."""
    with ffmpeg_errors(), closing(_open(source)) as video:
        return _length(video, sampling)


def measure(source: Path, sampling: Sampling) -> tuple[float, int, Fraction]:
    """Width / height of a video as it is shown, its number of frames, and their rate in Hz.

    Raises VideoError for a file that is no video, OSError for one that cannot be read.
    """
    with ffmpeg_errors(), closing(_open(source)) as video:
        frame = next(video.frames_at([video.first]))
        aspect = frame.width * video.pixel_aspect / frame.height
        return (1 / aspect if _is_rotated_90(frame) else aspect, *_length(video, sampling))


def _open(source: Path | BinaryIO) -> VideoReader | AnimatedPicture:
    return AnimatedPicture(source) if is_read_by_pillow(source) else VideoReader(source)


def _pictures(video: VideoReader | AnimatedPicture) -> Iterator[NDArray[np.uint8]]:
    """All frames (H, W, 3) as they are shown."""
    scaler = VideoReformatter()  # `to_ndarray` alone would set one up for each frame
    for frame in video.frames():
        yield _upright(scaler.reformat(_opaque(frame), **_RGB).to_ndarray(), frame)


def _length(video: VideoReader | AnimatedPicture, sampling: Sampling) -> tuple[int, Fraction]:
    """The number of frames of a video, and the frame rate in Hz.

    In short and in slow videos, of which a clip may need each frame, frames are counted. Otherwise
    the rate is the one stated by the file.
    """
    seconds = (video.last - video.first) * video.time_base
    rate = video.rate
    if rate and rate >= sampling.fps and seconds * Fraction(sampling.fps) >= sampling.frames:
        return round(seconds * rate) + 1, rate
    total = video.count()
    return total, mean_rate(total, seconds, video.time_base, rate) or Fraction(sampling.fps)


def _fit(
    frame: av.VideoFrame, size: tuple[int, int], pixel: float, scaler: VideoReformatter
) -> NDArray[np.uint8]:
    """The scaled centre of a frame, uint8 (*size, 3); `pixel` is width / height of a pixel."""
    rows, columns = reversed(size) if _is_rotated_90(frame) else size
    aspect = frame.width * pixel / frame.height
    height, width = max(rows, round(columns / aspect)), max(columns, round(rows * aspect))
    scaled = scaler.reformat(_opaque(frame), width, height, **_SCALING)
    top, left = (height - rows) // 2, (width - columns) // 2
    return _upright(scaled.to_ndarray()[top : top + rows, left : left + columns], frame)


def _opaque(frame: av.VideoFrame) -> av.VideoFrame:
    """The frame, with white behind what is transparent."""
    parts = frame.format.components
    if frame.format.name != "pal8" and not any(part.is_alpha for part in parts):
        return frame
    pixels = frame.reformat(**_RGB | {"format": "rgba"}).to_ndarray()
    if pixels[..., 3].min() == 255:
        return frame
    shown = np.asarray(on_white(Image.fromarray(pixels)))
    return av.VideoFrame.from_ndarray(shown, format="rgb24")


def _is_rotated_90(frame: av.VideoFrame) -> bool:
    """Whether a frame is stored on its side."""
    return round(frame.rotation / 90) % 2 == 1


def _upright(picture: NDArray[Any], frame: av.VideoFrame) -> NDArray[np.uint8]:
    """The picture of a frame as it is shown: in SDR, and turned as the file states."""
    curve = getattr(frame, "color_trc", 0)  # PyAV 16 does not tell it
    turned: NDArray[np.uint8] = np.rot90(to_sdr(picture, curve), round(frame.rotation / 90))
    return turned
