"""Videos are read as players show them. The reference is FFmpeg's own filter graph."""

import shutil
import subprocess
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.errors import VideoError
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.video import ClipSamplingConfig, read_video, sample_video
from demo_t2v.data.video.reading import probe_video
from demo_t2v.training.data.upgrades import was_misread_before_0_7
from helpers import in_process
from helpers.orientation import write_oriented

# The display matrix (a, b, c, d), and where the stored corners [[0, 1], [2, 3]] are shown.
ORIENTATIONS = {
    (1, 0, 0, 1): [[0, 1], [2, 3]],
    (-1, 0, 0, 1): [[1, 0], [3, 2]],
    (1, 0, 0, -1): [[2, 3], [0, 1]],
    (-1, 0, 0, -1): [[3, 2], [1, 0]],
    (0, 1, -1, 0): [[2, 0], [3, 1]],
    (0, -1, 1, 0): [[1, 3], [0, 2]],
    (0, 1, 1, 0): [[0, 2], [1, 3]],
    (0, -1, -1, 0): [[3, 1], [2, 0]],
}
RECORDINGS = {
    "pauses.mov": [0, *(10 + n / 30 for n in range(30)), 25],
    "two-bursts.mp4": [*(n / 20 for n in range(10)), *(6 + n / 20 for n in range(10)), 9],
    "long-end.mp4": [*(n / 10 for n in range(20)), 12],
}


def write_recording(file: Path, times: list[float]) -> Path:
    """Write one frame per timestamp. Frame n has the gray level 20 + 6 n."""
    with av.open(str(file), "w") as container:
        stream = container.add_stream("libx264", rate=60, options={"bf": "0", "crf": "4"})
        stream.height, stream.width, stream.pix_fmt = 16, 16, "yuv420p"
        stream.codec_context.time_base = Fraction(1, 600)
        for number, time in enumerate(times):
            frame = av.VideoFrame.from_ndarray(np.full((16, 16, 3), 20 + 6 * number, "u1"), "rgb24")
            frame.pts, frame.time_base = round(time * 600), Fraction(1, 600)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return file


def run_ffmpeg(file: Path, *options: str) -> np.ndarray:
    command = ["ffmpeg", "-i", file, *options, "-f", "rawvideo", "-pix_fmt", "rgb24", "-"]
    return np.frombuffer(subprocess.run(command, capture_output=True, check=True).stdout, np.uint8)


def get_corners(frame: np.ndarray) -> list[list[int]]:
    return np.rint((frame[[2, -3]][:, [2, -3], 0] - 30.0) / 60).astype(int).tolist()


def get_frame_numbers(frames: np.ndarray) -> list[int]:
    return np.rint((frames.reshape(-1, 16 * 16 * 3).mean(1) - 20) / 6).astype(int).tolist()


@pytest.mark.parametrize("matrix", ORIENTATIONS, ids=str)
def test_all_eight_orientations(tmp_path: Path, matrix: tuple[int, ...]) -> None:
    file, sampling = write_oriented(tmp_path / "a.mp4", matrix), ClipSamplingConfig(2, 8, 16)
    frames = read_video(file)[0]
    assert get_corners(frames[0]) == ORIENTATIONS[matrix]
    assert get_corners(sample_video(file, sampling, None)[0]) == ORIENTATIONS[matrix]
    assert probe_video(file, sampling)[0] == (2 if matrix[0] else 0.5)
    is_mirrored = matrix[0] * matrix[3] - matrix[1] * matrix[2] < 0
    assert was_misread_before_0_7(file, sampling) == is_mirrored
    if shutil.which("ffmpeg"):
        assert np.abs(run_ffmpeg(file).astype(int) - frames.flatten()).max() <= 2


@pytest.mark.parametrize("name", RECORDINGS)
def test_variable_rate_is_sampled_by_timestamp(tmp_path: Path, name: str) -> None:
    times = RECORDINGS[name]
    file, sampling = (
        write_recording(tmp_path / name, times),
        ClipSamplingConfig(5 * times[-1], 5, 16),
    )
    found = get_frame_numbers(sample_video(file, sampling, None))
    assert found == [np.searchsorted(times, n / 5 + 1e-6) - 1 for n in range(sampling.frames)]
    assert was_misread_before_0_7(file, sampling)
    if shutil.which("ffmpeg"):
        assert found == get_frame_numbers(run_ffmpeg(file, "-vf", "fps=5:round=up"))[: len(found)]


def test_slow_video_with_jitter_keeps_every_frame(tmp_path: Path) -> None:
    file = write_recording(tmp_path / "a.mp4", [0, 0.52, 0.98, 1.5, 2.03, 2.5])
    sampling = ClipSamplingConfig(6, 8, 16)
    assert get_frame_numbers(sample_video(file, sampling, None)) == [*range(6)]
    assert not was_misread_before_0_7(file, sampling)


@pytest.mark.parametrize("name", ["a.avi", "a.mkv", "a.mp4", "a.unknown"])
def test_title_need_not_be_utf8(tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    with av.open(str(file), "w", format="avi" if name == "a.unknown" else None) as container:
        container.metadata["title"] = "Caf#"
        stream = container.add_stream("mpeg4", rate=8, width=16, height=16)
        stream.metadata["title"] = "Caf#"
        for _ in range(2):
            container.mux(stream.encode(av.VideoFrame(16, 16, "yuv420p")))
        container.mux(stream.encode())
    file.write_bytes(file.read_bytes().replace(b"Caf#", b"Caf\xe9"))
    assert get_media_type(file) == "video"
    assert len(read_video(file)[0]) == 2


@pytest.mark.parametrize("length", [12, 16, 20, 21, 30])
def test_truncated_webp_is_a_video_error(tmp_path: Path, length: int) -> None:
    file = tmp_path / "a.webp"
    file.write_bytes(b"RIFF\xff\0\0\0WEBPVP8X\n\0\0\0\2\0\0\0\17\0\0\17\0\0"[:length])
    assert get_media_type(file) == ("video" if length > 20 else "picture")
    with pytest.raises(VideoError, match=r"a\.webp.*truncated"):
        read_video(file)


@pytest.mark.parametrize("kind", ["mp4", "webm"])
def test_fractional_frame_rate(tmp_path: Path, flat_folder: Path, kind: str) -> None:
    words = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--frames", 4)
    done = in_process.run(tmp_path, *words, "--fps", 23.976, "--format", kind)
    assert done.returncode == 0, done.stderr
    assert read_video(tmp_path / done.stdout.strip())[1] == pytest.approx(24000 / 1001, abs=1e-4)
    assert repr(get_video_settings(InferenceConfig(fps="24.0"))["fps"]) == "24"
