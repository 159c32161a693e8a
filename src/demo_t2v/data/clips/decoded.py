"""A cache of raw frames, decoded once at the training resolution.

Decoding a clip from a large video can take longer than a training step of a small model. A decoded
dataset is a folder with two files:

    frames.bin    uint8 RGB frames of all segments, one after another
    index.json    the resolution, and the position, frame rate and captions of each segment
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.text_files import read_json
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import sample_images
from demo_t2v.data.video.images import read_image_as_clip
from demo_t2v.data.video.reading import sample_clip
from demo_t2v.data.video.sampling import ClipSamplingConfig

OVERSAMPLING: Final = 3
"""Maximum ratio of the stored frame rate to the clip frame rate.

Storing the extra frames gives each clip more possible start positions.
"""
CLIPS_PER_SEGMENT: Final = 4
"""Long videos are decoded in segments of this many clip lengths."""
MAX_BYTES: Final = 8 * 10**9
"""Maximum size of a decoded dataset."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Segment:
    """A contiguous part of a video, or a still image."""

    key: str
    """Identifier of the source video."""
    captions: list[str]
    """The video's captions. Each clip uses one of these captions."""
    content: str
    motion: str
    start: int
    """Index of the first frame in `frames.bin`."""
    length: int
    """Number of frames."""
    fps: float


class DecodedClips:
    """A clip source that reads a folder written by `decode_videos`.

    Each segment contributes enough clips to cover its full length. Still images are used only when
    sampling single-frame clips. Frames are read on demand, so memory usage does not grow with the
    size of the dataset.

    Raises:
        UserError: If the folder is not a decoded dataset or is incompatible with `sampling`.
    """

    def __init__(self, folder: Path, sampling: ClipSamplingConfig) -> None:
        self.folder = folder
        self._file, self._sampling = folder / "frames.bin", sampling
        resolution, segments = read_index(folder)
        if resolution != sampling.resolution:
            raise ClipError(
                f"{folder} was decoded at {resolution} pixels, but `resolution` is "
                f"{sampling.resolution}. Set `resolution: {resolution}`."
            )
        self.segments = [item for item in segments if item.length > 1 or sampling.frames == 1]
        if not self.segments:
            raise ClipError(
                f"{folder} contains only still images. Add videos or set `num_frames: 1`."
            )
        counts = [
            math.ceil(item.length * min(1, sampling.fps / item.fps) / sampling.frames)
            for item in self.segments
        ]
        self._ends = np.cumsum(counts)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def iter_clip_segments(self) -> Iterator[Segment]:
        """Yield the segment of each clip."""
        for segment, count in zip(self.segments, np.diff(self._ends, prepend=0), strict=True):
            yield from [segment] * int(count)

    def iter_keys(self) -> Iterator[str]:
        """Yield the key of each clip's source video."""
        return (segment.key for segment in self.iter_clip_segments())

    def clip(self, index: int, seed: int) -> CaptionedClip:
        """Sample a clip from the segment that `index` refers to, starting at a random frame."""
        segment = self.segments[int(np.searchsorted(self._ends, index, side="right"))]
        rng = np.random.default_rng([seed, index])
        indices = self._sampling.sample_indices(segment.length, Fraction(segment.fps), rng)
        side = self._sampling.resolution
        frames = np.empty((len(indices), side, side, 3), dtype=np.uint8)
        with self._file.open("rb", buffering=0) as stream:
            for frame, position in zip(frames, indices, strict=True):
                stream.seek((segment.start + position) * frame.nbytes)
                if stream.readinto(frame.data) != frame.nbytes:
                    raise ClipError(f"{self._file} is truncated. Decode the videos again.")
        caption = segment.captions[rng.integers(len(segment.captions))]
        return CaptionedClip(
            frames, caption, segment.key, content=segment.content, motion=segment.motion
        )


def read_index(folder: Path) -> tuple[int, list[Segment]]:
    """Return the resolution and the segments of a decoded dataset."""
    index = read_json(folder / "index.json")
    return index["resolution"], [Segment(**segment) for segment in index["segments"]]


def list_decoding_order(videos: VideoClips) -> list[int]:
    """Return the rows in the order in which `decode_videos` stores their first segments."""
    rows: list[int] = np.random.default_rng(0).permutation(len(videos)).tolist()
    return rows


def decode_videos(videos: VideoClips, folder: Path, max_seconds: float = math.inf) -> None:
    """Decode a dataset at the resolution of `videos.sampling` and write it to `folder` atomically.

    If decoding exceeds `max_seconds` or `MAX_BYTES`, the remaining segments are skipped with a
    warning. Segments are taken round-robin, so every video contributes one segment before any video
    contributes a second.

    Raises:
        ClipError: If no video is usable or too many are unusable.
    """
    deadline, side = time.monotonic() + max_seconds, videos.sampling.resolution
    unopened, opened = deque(list_decoding_order(videos)), deque[tuple[int, _Segments]]()
    segments: list[Segment] = []
    count, has_video = 0, False
    with atomic_write(folder) as partial:
        partial.mkdir()
        with (partial / "frames.bin").open("wb") as stream:
            while unopened or opened:
                if has_video and (time.monotonic() > deadline or stream.tell() > MAX_BYTES):
                    _warn_about_incomplete_decoding(videos, segments, stream.tell() > MAX_BYTES)
                    break
                if unopened:
                    row = unopened.popleft()
                    opened.appendleft((row, _iter_segments(videos, row)))
                row, remaining = opened.popleft()
                for frames, fps, is_last in remaining:
                    captions = videos.get_captions(row)
                    content, motion = videos.get_prompts(row)
                    key = videos.get_display_name(row)
                    segments.append(
                        Segment(key, captions, content, motion, count, len(frames), fps)
                    )
                    stream.write(frames.tobytes())
                    count, has_video = count + len(frames), has_video or len(frames) > 1
                    if not is_last:
                        opened.append((row, remaining))
                    break
        if not segments:
            raise ClipError(
                f"{videos.bad.where}: None of the videos could be used: "
                f"{videos.bad.format_examples()}"
            )
        index = {"resolution": side, "segments": [asdict(segment) for segment in segments]}
        (partial / "index.json").write_text(json.dumps(index), encoding="utf-8")


_Segments = Iterator[tuple[NDArray[np.uint8], float, bool]]


def _iter_segments(videos: VideoClips, row: int) -> _Segments:
    """Yield `(frames, fps, is_last)` for the segments of one video, in random order."""
    sampling = replace(videos.sampling, time_range=videos.get_time_range(row))
    name = videos.get_clip_name(row)
    try:
        file = videos.get_video(row)[1]
        _, total, rate = videos.read_metadata(row)
        videos.bad.record_attempt(name)
        if not rate:
            yield read_image_as_clip(file, (sampling.resolution,) * 2)[:1], sampling.fps, True
            return
        stride = max(1, round(rate / (OVERSAMPLING * sampling.fps)))
        fps = rate / stride
        length = math.ceil(CLIPS_PER_SEGMENT * sampling.frames * max(1, fps / sampling.fps))
        segment = replace(sampling, frames=length, fps=float(fps))
        # Skip segment 0: without a random offset, it is identical to segment 1 in a long video.
        pieces = np.random.default_rng(row).permutation(
            range(1, segment.count_segments(total, rate))
        )
        if not len(pieces):
            yield *_read_frames(videos, file, replace(segment, frames=-(-total // stride))), True
        for piece in pieces:
            part = replace(segment, piece=int(piece))
            yield *_read_frames(videos, file, part), piece == pieces[-1]
    except FileNotFoundError as error:
        videos.record_missing(row, error)
    except (ClipError, VideoError, OSError) as error:
        videos.bad.record_failure(name, error)


def _read_frames(
    videos: VideoClips, file: Path, sampling: ClipSamplingConfig
) -> tuple[NDArray[np.uint8], float]:
    """Read a segment of a video or of a folder of frames, and return it with its frame rate."""
    if file.is_dir():
        images = videos.buckets.frame_folders.list_frames(file)
        return sample_images(images, sampling, Fraction(sampling.fps), None)[0], sampling.fps
    return sample_clip(file, sampling, None)


def _warn_about_incomplete_decoding(
    videos: VideoClips, segments: list[Segment], is_full: bool
) -> None:
    limit = f"the size limit of {MAX_BYTES / 1e9:g} GB" if is_full else "its time limit"
    advice = (
        " To use all footage, increase --minutes or downscale the videos, and start a new run with "
        "another --name. A resumed run keeps its footage."
    )
    _log.warning(
        "%s: Decoding reached %s, so training uses only %.0f s of footage from %d of %d files.%s",
        videos.bad.where,
        limit,
        sum(segment.length / segment.fps for segment in segments),
        len({segment.key for segment in segments}),
        videos.count_files(),
        "" if is_full else advice,
    )
