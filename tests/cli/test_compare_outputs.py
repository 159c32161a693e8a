"""The files that `demo-t2v compare` writes for people to look at."""

import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from demo_t2v.data.folder import list_dataset_files
from demo_t2v.data.video import read_video, write_video
from helpers import in_process
from helpers.quick_models import cached_loading, quick_models  # noqa: F401
from helpers.systems import link_or_copy

pytestmark = pytest.mark.usefixtures("quick_models")


@pytest.fixture
def compare(tmp_path, flat_folder):
    link_or_copy(tmp_path / "model", flat_folder)

    def run(*words):
        common = ("--model", str(tmp_path / "model"), "--steps", "1", "--frames", "4")
        done = in_process.run(tmp_path, "compare", *common, "--out", "out", *words)
        assert done.returncode == 0, done.stderr
        return done

    return run


def test_command_ends_with_three_files_whose_rows_follow_the_prompts(compare, tmp_path):
    prompts = [f"car {letter}" for letter in "kjihgfedcba"]
    (tmp_path / "prompts.txt").write_text("\n".join(prompts))
    done = compare("--prompts", "prompts.txt", "--vary", "seed=1,2", "--batch-size", "11")
    files = [Path("out", name) for name in ("report.html", "side-by-side.mp4", "figure.png")]
    assert done.stdout.splitlines()[-3:] == [*map(str, files)]
    assert not re.search(r"\.(json|csv|tex|md)", done.stdout)
    assert re.findall("<h3>(car .)</h3>", (tmp_path / files[0]).read_text("utf-8")) == prompts


def test_own_figure_is_kept_and_the_drawn_one_is_no_training_image(compare, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/figure.png").write_bytes(b"mine")
    for _ in range(2):
        compare("a car", "--vary", "seed=1,2")
    assert [file.read_bytes() for file in tmp_path.glob("out/.changed/*/*")] == [b"mine"]
    assert tmp_path / "out/figure.png" not in list_dataset_files(tmp_path / "out")


def test_reports_hold_no_local_path_and_no_frame_of_the_references(compare, tmp_path):
    clips, out, green = tmp_path / "clips", tmp_path / "out", (0, 255, 0)
    clips.mkdir()
    for number in range(2):
        frames = np.full((4, 32, 32, 3), green, np.uint8)
        for index, frame in enumerate(frames):
            frame[:8, index + number : index + 8] = 0
        write_video(frames, clips / f"{number}.mp4", 8)
    compare("a car", "--vary", "seed=1,2", "--real", str(clips))
    for name in ("report.html", "report.md", "report.tex", "scores.csv", "figure.png"):
        assert tmp_path.parent.name.encode() not in (out / name).read_bytes()
    page = (out / "report.html").read_text("utf-8")
    assert "motion similarity" in page
    assert (page.count("data:video"), page.count("<canvas"), page.count("data:image")) == (1, 2, 0)
    for pixels in (Image.open(out / "figure.png"), read_video(out / "side-by-side.mp4")[0]):
        assert (np.abs(np.asarray(pixels, int) - green).max(-1) < 10).mean() < 0.01
