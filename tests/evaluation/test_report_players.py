"""The videos of the HTML report."""

import shutil
from dataclasses import replace

import numpy as np
import pytest

from demo_t2v.data.video import write_video
from demo_t2v.evaluation.report import players
from demo_t2v.evaluation.report.files import write_report
from demo_t2v.evaluation.report.sections import compare_with_baseline
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.visualization.video_grid import MAX_SHOWN_ROWS, TimedVideo, align_videos
from helpers.browser import chromium, needs_chromium
from helpers.report_results import make_results

READ_TILES = """canvases => canvases.map(canvas =>
    canvas.getContext('2d').getImageData(canvas.width / 2, canvas.height / 2, 1, 1).data[0])"""
# Simulates the heaviest load: each read of the video gets another frame, which is one flat color.
ADVANCE_ON_EVERY_READ = """{
    const { drawImage } = CanvasRenderingContext2D.prototype;
    let reads = 0;
    CanvasRenderingContext2D.prototype.drawImage = function (source, ...position) {
        if (!(source instanceof HTMLVideoElement)) return drawImage.call(this, source, ...position);
        this.fillStyle = `rgb(${1 + (reads++ % 255)} 0 0)`;
        this.fillRect(0, 0, this.canvas.width, this.canvas.height);
    };
}"""


def write_ramp(file, length=8, fps=8, width=32):
    """Write a video whose frame n has the gray level 30 * n."""
    file.parent.mkdir(exist_ok=True)
    frames = np.stack([np.full((32, width, 3), 30 * n, np.uint8) for n in range(length)])
    write_video(frames, file, fps)
    return file


def make_column(folder, num_videos=1, **ramp):
    file = write_ramp(folder / "ramp.mp4", **ramp)
    video = {"name": file.name, "sha256": VideoSource(file.name, file).sha256}
    results = make_results(folder.name, "mine", num_videos=num_videos)
    return replace(results, folder=str(folder), videos=[row | video for row in results.videos])


def test_videos_keep_their_speed_and_hold_their_last_frame(tmp_path):
    files = [
        write_ramp(tmp_path / "long.mp4"),
        write_ramp(tmp_path / "slow.mp4", length=3, fps=4, width=64),
    ]
    videos = [np.stack([*item]) for item in align_videos([TimedVideo.probe(f, 8) for f in files])]
    assert [video.shape for video in videos] == [(8, 32, 64, 3)] * 2
    shown = [np.rint(video[:, 16, 32, 0] / 30).tolist() for video in videos]
    assert shown == [[0, 1, 2, 3, 4, 5, 6, 7], [0, 0, 1, 1, 2, 2, 2, 2]]
    assert not videos[0][:, :, :16].any()  # black bars instead of stretching


def test_page_for_many_prompts_shows_a_stated_selection(tmp_path):
    columns = [make_column(tmp_path / name, num_videos=2990) for name in "ab"]
    write_report([compare_with_baseline(columns)], tmp_path)
    page = (tmp_path / "report.html").read_text("utf-8")
    assert page.count("<video") == MAX_SHOWN_ROWS
    assert "Showing 12 of 2,990 rows" in page
    assert "<h3>prompt 2989</h3>" in page
    assert len(page) < 200_000


def test_large_videos_shorten_the_selection(tmp_path, monkeypatch):
    columns = [make_column(tmp_path / "a", num_videos=5)]
    size = len(players.build_gallery(columns).players[0].source)
    monkeypatch.setattr(players, "MAX_EMBEDDED_BYTES", 2 * size)
    assert [item.title for item in players.build_gallery(columns).players] == [
        "prompt 0",
        "prompt 4",
    ]


@pytest.mark.slow
@needs_chromium
def test_moved_page_plays_the_columns_in_step(tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    columns = [make_column(out / "a", 2), make_column(out / "b", 2, length=4, width=64)]
    write_report([compare_with_baseline(columns)], out)
    file = shutil.move(out, tmp_path / "moved") / "report.html"
    with chromium() as browser:
        page, problems = browser.new_page(viewport={"width": 390, "height": 800}, offline=True), []
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.goto(file.as_uri())
        player = page.locator(".player").first
        player.locator("output").filter(has_not_text="1 / 8").wait_for()  # plays by itself
        for frame, expected in ((2, [60, 60]), (6, [180, 90])):
            player.get_by_label("Frame").fill(str(frame))
            player.locator("video").evaluate(
                "v => v.seeking && new Promise(done => v.addEventListener('seeked', done))"
            )
            assert player.locator("canvas").evaluate_all(READ_TILES) == pytest.approx(
                expected, abs=6
            )
        player.get_by_role("button", name="Play").click()
        assert not player.locator("video").evaluate("video => video.paused")
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
        assert not problems


@pytest.mark.slow
@needs_chromium
def test_tiles_show_the_same_frame_if_the_video_advances_during_a_draw(tmp_path):
    write_report([compare_with_baseline([make_column(tmp_path / n) for n in "abcde"])], tmp_path)
    with chromium() as browser:
        page = browser.new_page()
        page.add_init_script(ADVANCE_ON_EVERY_READ)
        page.goto((tmp_path / "report.html").as_uri())
        page.locator("output").filter(has_not_text="1 / 8").wait_for()
        tiles = page.locator("canvas").evaluate_all(READ_TILES)
    assert tiles[0] > 0
    assert tiles == [tiles[0]] * 5
