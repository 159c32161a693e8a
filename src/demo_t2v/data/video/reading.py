"""Read videos with PyAV, which bundles FFmpeg."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from fractions import Fraction
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final

import av
import numpy as np
from av.sidedata.sidedata import SideDataContainer
from av.video.reformatter import Colorspace, Interpolation, VideoReformatter
from numpy.typing import NDArray
from packaging.version import Version
from PIL import Image

from demo_t2v.core.errors import VideoError, prefix_errors
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.data.video.frame_grids import (
    CutOrigin,
    VideoTiming,
    has_spare_frames,
    make_grid,
    select_times,
)
from demo_t2v.data.video.hdr import to_sdr
from demo_t2v.data.video.images import AnimatedImageReader, composite_on_white, requires_pillow
from demo_t2v.data.video.sampling import ClipSamplingConfig, ConsecutiveSampling
from demo_t2v.data.video.timestamps import TimestampError

_RGB: Final[dict[str, Any]] = {"format": "rgb24", "dst_colorspace": Colorspace.DEFAULT}
# Without ACCURATE_RND and FULL_CHR_H_INT, swscale darkens frames by up to 3/255.
_EXACT_ROUNDING: Final = 0x40000 | 0x2000  # PyAV 17 has no names for these flags
_SCALING: Final = _RGB | {"interpolation": Interpolation.AREA | _EXACT_ROUNDING}
if Version(av.__version__).major > 16:  # PyAV 16 always uses one thread
    _SCALING["threads"] = 1


def read_video(file: str | Path) -> tuple[NDArray[np.uint8], float]:
    """Read all frames of a video file.

    Rotation and mirroring are applied, HDR is converted to SDR, and transparency is composited onto
    white.

    Args:
        file: Path to the video.

    Returns:
        A uint8 RGB array of shape (F, H, W, 3) and the mean frame rate.

    Raises:
        VideoError: If the file is not a video or its frames differ in size.
        OSError: If the file cannot be read.
    """
    file = Path(file) if isinstance(file, str) else file
    with prefix_errors(file), convert_ffmpeg_errors(), closing(open_reader(file)) as video:
        frames = [*iter_rgb_frames(video)]
        if not frames or not video.rate:
            raise VideoError("The video has no frames.")
        if len({frame.shape for frame in frames}) > 1:
            raise VideoError("All frames must have the same size.")
        return np.stack(frames), float(video.rate)


def decode_frames(source: BinaryIO) -> Iterator[NDArray[np.uint8]]:
    """Yield the frames (H, W, 3) of an open file one at a time, processed as in `read_video`.

    Raises VideoError if decoding fails. The message does not name the file.
    """
    with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
        yield from iter_rgb_frames(video)


def sample_video(
    source: str | Path | BinaryIO, sampling: ClipSamplingConfig, rng: np.random.Generator | None
) -> NDArray[np.uint8]:
    """Sample a clip from a video, like `sample_clip`, but return only the frames.

    Args:
        source: Path to the video, or an open binary file.
        sampling: Length, frame rate and size of the clip.
        rng: Generator for a random start frame. If None, the clip starts at the first frame.

    Returns:
        A uint8 RGB array of shape (F, H, W, 3).

    Raises:
        VideoError: If the file is not a video, is too short, or is corrupt within the clip.
        OSError: If the file cannot be read.
    """
    return sample_clip(source, sampling, rng)[0]


def sample_clip(
    source: str | Path | BinaryIO, sampling: ClipSamplingConfig, rng: np.random.Generator | None
) -> tuple[NDArray[np.uint8], float]:
    """Sample a clip from a video and return it with its frame rate.

    Frames are resized to cover the target size and center-cropped. Decoding starts at the keyframe
    before the clip, and frames are selected by timestamp, so variable frame rate videos play at the
    correct speed. Rotation and pixel aspect ratio are applied, HDR is converted to SDR, and
    transparency is composited onto white. If the timestamps are unusable, frames are read in order.

    Args:
        source: Path to the video, or an open binary file.
        sampling: Length, frame rate and size of the clip.
        rng: Generator for a random start frame. If None, the clip starts at the first frame.

    Returns:
        A uint8 RGB array of shape (F, H, W, 3) and the clip's frame rate.

    Raises:
        VideoError: If the file is not a video, is too short, or is corrupt within the clip. The
            message does not name the file.
        OSError: If the file cannot be read.
    """
    with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
        is_from_start = isinstance(sampling, ConsecutiveSampling) and not sampling.time_range
        if is_from_start and isinstance(video, VideoReader):
            return _read_first_frames(video, sampling)
        return _sample_with_retry(video, sampling, rng)


def sample_cut(
    source: BinaryIO, origin: CutOrigin, sampling: ClipSamplingConfig, rng: np.random.Generator
) -> NDArray[np.uint8]:
    """Sample the frames from a cut that `sample_video` would sample from the cut's source.

    The time range of `sampling` refers to the cut.
    """
    with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
        return _sample_with_retry(video, sampling, rng, origin)[0]


def _sample_with_retry(
    video: VideoReader | AnimatedImageReader,
    sampling: ClipSamplingConfig,
    rng: np.random.Generator | None,
    origin: CutOrigin | None = None,
) -> tuple[NDArray[np.uint8], float]:
    retry_rng = deepcopy(rng)  # the segments of a video must get the same random offset
    try:
        return _sample_by_time(video, sampling, rng, origin)
    except TimestampError:
        _repair_timestamps(video)
        return _sample_by_time(video, sampling, retry_rng, origin)


def _repair_timestamps(video: VideoReader | AnimatedImageReader) -> None:
    assert isinstance(video, VideoReader)
    if not video.scan_for_overlaps():
        video.ignore_timestamps()


def _iter_frames_at_times(
    video: VideoReader | AnimatedImageReader, times: Sequence[Fraction]
) -> Iterator[av.VideoFrame]:
    return video.iter_frames_at([video.first + int(time / video.time_base) for time in times])


def _read_first_frames(
    video: VideoReader, sampling: ClipSamplingConfig
) -> tuple[NDArray[np.uint8], float]:
    frames = [frame for _, frame in islice(video.iter_timed_frames(), sampling.frames)]
    rate = video.rate or Fraction(sampling.fps)
    selected = (frames[index] for index in sampling.sample_indices(len(frames), rate, None))
    return _stack_resized(selected, sampling, video), float(rate)


def _sample_by_time(
    video: VideoReader | AnimatedImageReader,
    sampling: ClipSamplingConfig,
    rng: np.random.Generator | None,
    origin: CutOrigin | None,
) -> tuple[NDArray[np.uint8], float]:
    if origin:
        times, fps = origin.select_times(sampling, rng)
    else:
        times, fps = select_times(get_frame_count_and_rate(video, sampling), sampling, rng)
    return _stack_resized(_iter_frames_at_times(video, times), sampling, video), fps


def _stack_resized(
    frames: Iterable[av.VideoFrame],
    sampling: ClipSamplingConfig,
    video: VideoReader | AnimatedImageReader,
) -> NDArray[np.uint8]:
    scaler = VideoReformatter()
    size = sampling.size or (sampling.resolution, sampling.resolution)
    return np.stack([resize_and_crop(frame, size, video, scaler) for frame in frames])


def probe_video_length(source: Path, sampling: ClipSamplingConfig) -> tuple[int, Fraction]:
    """Return a video's frame count and rate without decoding. See `probe_video` for errors."""
    with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
        return get_frame_count_and_rate(video, sampling)


def probe_video(source: Path, sampling: ClipSamplingConfig) -> tuple[float, int, Fraction]:
    """Return a video's display aspect ratio, frame count and frame rate.

    Raises VideoError if the file is not a video, or OSError if it cannot be read.
    """
    with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
        frame = next(video.iter_frames_at([video.first]))
        aspect = frame.width * video.pixel_aspect / frame.height
        return (
            1 / aspect if _is_transposed(frame) else aspect,
            *get_frame_count_and_rate(video, sampling),
        )


def open_reader(source: str | Path | BinaryIO) -> VideoReader | AnimatedImageReader:
    """Open a video or an animated image with the library that can decode it."""
    source = Path(source) if isinstance(source, str) else source
    return AnimatedImageReader(source) if requires_pillow(source) else VideoReader(source)


def iter_rgb_frames(video: VideoReader | AnimatedImageReader) -> Iterator[NDArray[np.uint8]]:
    """Yield every frame as a display-ready RGB array (H, W, 3)."""
    return _convert_to_rgb(video.iter_frames(), video)


def iter_rgb_frames_at(
    video: VideoReader | AnimatedImageReader, times: Sequence[Fraction]
) -> Iterator[NDArray[np.uint8]]:
    """Yield the frames that are shown at increasing times in seconds, like `iter_rgb_frames`."""
    done = 0
    try:
        for frame in _convert_to_rgb(_iter_frames_at_times(video, times), video):
            yield frame
            done += 1
    except TimestampError:
        _repair_timestamps(video)
        yield from _convert_to_rgb(_iter_frames_at_times(video, times[done:]), video)


def _convert_to_rgb(
    frames: Iterable[av.VideoFrame], video: VideoReader | AnimatedImageReader
) -> Iterator[NDArray[np.uint8]]:
    scaler = VideoReformatter()  # reused, since `to_ndarray` would create one per frame
    for frame in frames:
        yield _prepare_for_display(
            scaler.reformat(_flatten_alpha(frame), **_SCALING).to_ndarray(), frame, video
        )


def get_frame_count_and_rate(
    video: VideoReader | AnimatedImageReader, sampling: ClipSamplingConfig
) -> tuple[int, Fraction]:
    """Return a video's frame count and frame rate.

    If a video is short or has a low frame rate, a clip may need all of its frames, so the frames
    are counted exactly. Otherwise, the count is estimated from the container's frame rate. A video
    with pauses is treated as if it kept the rate of its moving parts throughout.
    """
    seconds = (video.last - video.first) * video.time_base
    if video.rate and has_spare_frames(seconds, video.rate, sampling):
        return make_grid(seconds, video.rate)
    timing = VideoTiming.measure(video.list_timestamps(), video.time_base, seconds, video.rate)
    return timing.choose_grid(sampling)


def resize_and_crop(
    frame: av.VideoFrame,
    size: tuple[int, int],
    video: VideoReader | AnimatedImageReader,
    scaler: VideoReformatter,
) -> NDArray[np.uint8]:
    """Resize and center-crop a frame of `video` to uint8 (*size, 3)."""
    rows, columns = reversed(size) if _is_transposed(frame) else size
    aspect = frame.width * video.pixel_aspect / frame.height
    height, width = max(rows, round(columns / aspect)), max(columns, round(rows * aspect))
    image = _flatten_alpha(frame)
    is_resized = (height, width) != (frame.height, frame.width)
    if is_resized and isinstance(video, VideoReader) and video.has_fields(frame):
        image = _extract_top_field(image, width)
    scaled = scaler.reformat(image, width, height, **_SCALING)
    top, left = (height - rows) // 2, (width - columns) // 2
    cropped = scaled.to_ndarray()[top : top + rows, left : left + columns]
    return _prepare_for_display(cropped, frame, video)


def _extract_top_field(frame: av.VideoFrame, width: int) -> av.VideoFrame:
    """Return the even rows of an interlaced frame, resized to `width`.

    The odd rows show another moment, so keeping both fields would give moving edges comb artifacts.
    """
    pixels = frame.reformat(width, frame.height, **_SCALING).to_ndarray()
    return av.VideoFrame.from_ndarray(pixels[::2], format="rgb24")


def _flatten_alpha(frame: av.VideoFrame) -> av.VideoFrame:
    """Composite a transparent frame onto white."""
    parts = frame.format.components
    if frame.format.name != "pal8" and not any(part.is_alpha for part in parts):
        return frame
    pixels = frame.reformat(**_RGB | {"format": "rgba"}).to_ndarray()
    if pixels[..., 3].min() == 255:
        return frame
    flattened = np.asarray(composite_on_white(Image.fromarray(pixels)))
    return av.VideoFrame.from_ndarray(flattened, format="rgb24")


def get_orientation(frame: av.VideoFrame) -> tuple[bool, bool, bool]:
    """Return whether to transpose the frame, and then whether to reverse its columns and rows.

    The display matrix maps the stored position (x, y) to (a x + c y, b x + d y).
    """
    try:  # `frame.side_data` would create a reference cycle that keeps the pixels alive
        matrix = SideDataContainer(frame).get("DISPLAYMATRIX")  # type: ignore[call-arg]
    except ValueError:  # the frame has side data that this version of PyAV does not know
        turns = round(frame.rotation / 90) % 4
        return turns % 2 == 1, turns > 1, turns in (1, 2)
    if matrix is None:
        return False, False, False
    a, b, _, c, d = struct.unpack_from("5i", bytes(matrix))
    if abs(b) + abs(c) > abs(a) + abs(d):
        return True, c < 0, b < 0
    return False, a < 0, d < 0


def _is_transposed(frame: av.VideoFrame) -> bool:
    """Return True if the frame's width and height are swapped for display."""
    return get_orientation(frame)[0]


def get_transfer_function(frame: av.VideoFrame, video: VideoReader | AnimatedImageReader) -> int:
    """Return FFmpeg's ID for the transfer function of a frame of `video`."""
    curve: int | None = getattr(frame, "color_trc", None)
    if curve is None:  # PyAV 16 has it only for the whole stream
        curve = video.stream.codec_context.color_trc if isinstance(video, VideoReader) else 0
    return curve


def _prepare_for_display(
    rgb: NDArray[Any], frame: av.VideoFrame, video: VideoReader | AnimatedImageReader
) -> NDArray[np.uint8]:
    """Convert the pixels to SDR, and rotate or mirror them as the display matrix specifies."""
    pixels: NDArray[np.uint8] = to_sdr(rgb, get_transfer_function(frame, video))
    is_transposed, flips_columns, flips_rows = get_orientation(frame)
    pixels = pixels.swapaxes(0, 1) if is_transposed else pixels
    return pixels[:: -1 if flips_rows else 1, :: -1 if flips_columns else 1]


def has_overlapping_timestamps(source: Path) -> bool:
    """Return True if a few of a video's timestamps overlap, as after joining two files."""
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        if source.is_dir() or requires_pillow(source):
            return False
        with closing(VideoReader(source)) as video:
            return video.scan_for_overlaps()
    return False
