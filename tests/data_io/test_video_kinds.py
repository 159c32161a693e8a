"""Tests that clips contain the correct frames in files that other programs wrote."""

from bisect import bisect_right
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import av
import numpy as np
import pytest
from av.video.reformatter import Interpolation, VideoReformatter
from numpy.typing import NDArray

from demo_t2v.data.video import ClipSamplingConfig, sample_video
from demo_t2v.data.video.decoding import VideoReader

CASES = Path(__file__).parents[1] / "data" / "videos"
EXACT = Interpolation.AREA | Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INT
"""Chroma upsampling flags for reference frames. Other methods differ at colored edges."""


def decoded(file: Path) -> tuple[list[Fraction], NDArray[np.uint8]]:
    """Decode the whole file with plain FFmpeg and return frame times and center crops."""
    times: list[Fraction] = []
    pictures, scaler = [], VideoReformatter()
    with av.open(str(file)) as container:
        container.streams.video[0].codec_context.thread_count = 1
        for packet in container.demux(video=0):
            for frame in [] if packet.is_corrupt else packet.decode():
                times.append(frame.pts * frame.time_base)
                rgb = scaler.reformat(frame, format="rgb24", interpolation=EXACT, threads=1)
                pictures.append(rgb.to_ndarray())
    side = min(pictures[0].shape[:2])
    top, left = ((length - side) // 2 for length in pictures[0].shape[:2])
    return times, np.stack(pictures)[:, top : top + side, left : left + side]


def check_clips(file: Path) -> None:
    """Check the frames of the earliest clip, the latest clip and two in between."""
    times, pictures = decoded(file)
    with closing(VideoReader(file)) as video:
        seconds, rate = (video.last - video.first) * video.time_base, video.rate
        assert type(rate) is type(video.time_base) is Fraction  # not PyAV 19's AVRational
    assert rate is not None
    assert seconds == times[-1] - times[0]
    sampling = ClipSamplingConfig(8, 6.0, pictures.shape[1])
    for share in (0, 0.3, 0.7, 1):
        rng: Any = SimpleNamespace(integers=lambda count, share=share: round(share * (count - 1)))
        middles = [
            times[0] + (index + Fraction(1, 2)) / rate
            for index in sampling.sample_indices(round(seconds * rate) + 1, rate, rng)
        ]
        expected = pictures[[bisect_right(times, middle) - 1 for middle in middles]]
        clip = sample_video(file, sampling, rng)
        np.testing.assert_allclose(clip.astype(float), expected, atol=3)


@pytest.mark.parametrize("name", ["edit_list.mp4", "longer_audio.mkv", "offset_start.mkv"])
def test_files_from_other_tools(name: str) -> None:
    """These files were cut, muxed or recorded by other programs."""
    check_clips(CASES / name)
