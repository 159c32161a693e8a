"""Tests for videos that cannot be read at the requested frame rate."""

import numpy as np
import pytest

from demo_t2v.data.video import ClipSamplingConfig, write_video
from demo_t2v.evaluation.folder_scores import warn_about_other_rates
from helpers.in_process import run
from helpers.tiny_i3d import write_tiny_i3d


@pytest.mark.parametrize("fps", [8, 10])
def test_advice_for_another_rate_leads_to_a_report(tmp_path, caplog, fps):
    """Six frames at 10 fps span 0.5 s, which gives five frames at 8 fps."""
    image = np.random.default_rng(0).integers(0, 255, (16, 16, 3), np.uint8)
    for name, rate in (("a", 8), ("b", 10)):
        (tmp_path / name).mkdir()
        write_video([np.roll(image, n, 1) for n in range(6)], tmp_path / name / "1.mp4", rate)

    def compare(options):
        caplog.clear()
        commands = [f"videos {name} {options} --resolution 16 --out {name}.json" for name in "ab"]
        commands.append("report a.json b.json")
        results = [run(tmp_path, "evaluate", *command.split()) for command in commands]
        return results[-1].returncode, caplog.text + results[-1].stderr

    code, messages = compare(f"--frames 6 --fps {fps}")
    assert code == 2
    assert messages.count(f"not read at {fps} fps") == 1
    assert messages.count("`--frames 5 --fps 8`") == 2
    code, messages = compare("--frames 5 --fps 8")
    assert code == 0
    assert "not read at" not in messages


def test_warning_suggests_no_other_frame_count_for_fvd(caplog):
    warn_about_other_rates({"a.mp4": 4}, ClipSamplingConfig(frames=16, fps=8), has_fvd=True)
    assert "a.mp4" in caplog.text
    assert "keep --frames" in caplog.text


@pytest.mark.slow
def test_advice_keeps_the_frame_count_of_fvd(tmp_path, caplog):
    frames = np.random.default_rng(0).integers(0, 255, (20, 16, 16, 3), np.uint8)
    for name, rate in (("a", 8), ("b", 10)):
        (tmp_path / name).mkdir()
        for number in range(2):
            write_video(frames >> number, tmp_path / name / f"{number}.mp4", rate)
    write_tiny_i3d(tmp_path / "i3d.pt")

    def score(name, fps):
        caplog.clear()
        options = f"--frames 10 --fps {fps} --resolution 16 --real b --i3d i3d.pt --out {name}.json"
        done = run(tmp_path, "evaluate", "videos", name, *options.split())
        assert done.returncode == 0, done.stderr
        return caplog.text + done.stderr

    assert "keep --frames" in score("a", 10)
    score("b", 10)
    assert "keep --frames" in run(tmp_path, "evaluate", "report", "a.json", "b.json").stderr
    assert "not read at" not in score("a", 8)
