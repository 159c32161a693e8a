"""The example dataset in `tools/datasets/video_datasets.py`, which users copy."""

import runpy

import numpy as np
import pytest

from demo_t2v.data.video import ClipSamplingConfig, write_video
from helpers.program import ROOT


@pytest.mark.parametrize(
    ("caption", "mirrored"),
    [
        ("a bright upright leftover by a cleft", "a bright upright leftover by a cleft"),
        ("Left to right. RIGHT-to-LEFT", "Right to left. LEFT-to-RIGHT"),
        ("the leftmost car drifts Rightwards", "the rightmost car drifts Leftwards"),
        ("pan_left at a café", "pan_right at a café"),
    ],
)
def test_caption_is_mirrored_with_the_frames(tmp_path, caption, mirrored):
    frames = np.zeros((2, 16, 16, 3), np.uint8)
    frames[:, :, :8] = 255
    write_video(frames, tmp_path / "1.mp4")
    (tmp_path / "a.csv").write_text(f"videoid,name\n1,{caption}\n", "utf-8-sig")  # as Excel does
    kind = runpy.run_path(str(ROOT / "tools/datasets/video_datasets.py"))["MirroredVideos"]
    dataset = kind(tmp_path / "a.csv", tmp_path, ClipSamplingConfig(2, 8, 16))
    clips = [dataset.clip(0, seed) for seed in range(8)]
    seen = {(clip.frames[0, 0, 0, 0] > 127, clip.caption) for clip in clips}
    assert seen == {(True, caption), (False, mirrored)}
