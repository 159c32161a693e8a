"""`cut_weizmann_clips.py` on image strips in MoCoGAN's layout."""

import sys

import cut_weizmann_clips
import numpy as np
import pytest
from PIL import Image

from demo_t2v.data.video import read_video


@pytest.fixture
def strips(tmp_path, monkeypatch):
    """Write clips of three frames whose gray levels are N, N + 80 and N + 160."""
    folder = tmp_path / "mocogan/data/actions/0"
    folder.mkdir(parents=True)
    for number in range(72):
        levels = np.uint8([[0, 80, 160]]) + number
        image = Image.fromarray(levels.repeat(64, 0).repeat(64, 1)).convert("RGBA")
        image.save(folder / f"{number:08d}.jpg", "PNG")  # as in MoCoGAN
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["cut_weizmann_clips.py", "mocogan", "out"])
    return folder


@pytest.mark.usefixtures("strips")
def test_each_strip_becomes_a_clip_of_one_split(tmp_path):
    cut_weizmann_clips.main()
    assert sorted(int(file.stem) for file in tmp_path.glob("out/*/*.mp4")) == list(range(72))
    assert len(list(tmp_path.glob("out/held-out/*.mp4"))) == 18
    assert "\n46.mp4,a man" in (tmp_path / "out/held-out/metadata.csv").read_text("utf-8")
    frames, fps = read_video(tmp_path / "out/held-out/46.mp4")
    assert (frames.shape, fps) == ((3, 64, 64, 3), 25)
    assert frames.mean((1, 2, 3)) == pytest.approx([46, 126, 206], abs=2)


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_missing_or_corrupt_strip_gets_the_clone_command(strips, is_corrupt, tmp_path, capsys):
    (strips / "00000003.jpg").unlink()
    if is_corrupt:
        (strips / "00000003.jpg").write_bytes(b"not an image")
    with pytest.raises(SystemExit, match="2"):
        cut_weizmann_clips.main()
    error = capsys.readouterr().err
    assert "00000003.jpg" in error
    assert "git clone" in error
    assert not (tmp_path / "out").exists()
