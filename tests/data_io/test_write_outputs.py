"""`write_video` accepts the frames of every pipeline output type."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video import read_video, write_video

PIXELS = np.random.default_rng(0).integers(0, 256, (3, 16, 32, 3), dtype=np.uint8)
FLOATS = PIXELS.astype(np.float32) / 255
OUTPUTS = {
    "np": FLOATS,
    "list": list(FLOATS),
    "pt": torch.tensor(FLOATS, requires_grad=True),
    "channels first": torch.tensor(FLOATS).movedim(-1, 1).bfloat16(),
    "pil": [Image.fromarray(frame) for frame in PIXELS],
}


@pytest.mark.parametrize("kind", OUTPUTS)
def test_every_output_type_gives_the_same_file(tmp_path: Path, kind: str) -> None:
    write_video(PIXELS, tmp_path / "expected", 8, "mp4")
    write_video(OUTPUTS[kind], str(tmp_path / "dog.mp4"))
    assert (tmp_path / "dog.mp4").read_bytes() == (tmp_path / "expected").read_bytes()


def test_format_follows_the_extension(tmp_path: Path) -> None:
    write_video(FLOATS, tmp_path / "dog.GIF")
    assert (tmp_path / "dog.GIF").read_bytes().startswith(b"GIF")
    assert read_video(str(tmp_path / "dog.GIF"))[0].shape == PIXELS.shape
    with pytest.raises(VideoError, match=r"Use the extension \.mp4"):
        write_video(FLOATS, tmp_path / "dog.avi")
    with pytest.raises(VideoError, match="greater than 0"):
        write_video(FLOATS, tmp_path / "dog.mp4", fps=0)
    with pytest.raises(FileNotFoundError, match="missing"):
        write_video(FLOATS, tmp_path / "missing/dog.mp4")


@pytest.mark.parametrize(
    ("frames", "hint"),
    [
        (FLOATS[None], "Pass one decoded video"),
        ([OUTPUTS["pil"]], "Pass one decoded video"),
        ([], "Pass one decoded video"),
        ({"frames": FLOATS}, "but got dict"),
        (FLOATS * 2 - 1, "range from -1 to 1"),
        (FLOATS * np.nan, "range from nan"),
        ([FLOATS[0], FLOATS[0, :8]], "same size"),
    ],
)
def test_invalid_frames_are_refused(tmp_path: Path, frames: Any, hint: str) -> None:
    with pytest.raises(VideoError, match=hint):
        write_video(frames, tmp_path / "dog.mp4")
    assert not list(tmp_path.iterdir())
