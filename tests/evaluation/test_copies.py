"""Each video counts once, and a real video never counts as generated."""

import cProfile
import pstats
import shutil
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.data.clips.table_clips import ClipTable
from demo_t2v.data.video import read_video, write_video
from demo_t2v.evaluation.benchmark_config import BenchmarkConfig
from demo_t2v.evaluation.benchmark_run import BenchmarkRun
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.video_selection import CopyFinder, LabeledFolder, select_videos
from demo_t2v.evaluation.videos import list_videos
from helpers.recorded_videos import record, write_folder
from helpers.systems import needs_symlinks


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(("made/a", "made/b", "real/c", "real/d")):
        Path(name).parent.mkdir(exist_ok=True)
        frames = np.random.default_rng(seed).integers(256, size=(2, 16, 16, 3), dtype=np.uint8)
        write_video(frames, Path(f"{name}.mp4"), 8)


def select(folder, real=None, prompts=None):
    """Return the names of the generated and of the real videos."""
    labeled = LabeledFolder("", Path(folder), prompts=prompts and Path(prompts))
    (found,) = select_videos([labeled], real and RealVideos(ClipTable(Path(real))))
    return tuple(" ".join(video.name for video in side) for side in (found.videos, found.real))


@pytest.mark.parametrize(
    ("prompts", "kept"), [("", "a.mp4 b.mp4"), ("xx", "a.mp4 b.mp4"), ("xy", "a.mp4 b.mp4 frames")]
)
def test_equal_frames_are_copies_unless_their_prompts_differ(prompts, kept):
    write_video(read_video("made/a.mp4")[0], Path("made/frames"), 8, "png")
    if prompts:
        table = "file_name,prompt\na.mp4,{}\nframes,{}\nb.mp4,z".format(*prompts)
        Path("prompts.csv").write_text(table, "utf-8")
    assert select("made", prompts="prompts.csv" if prompts else None)[0] == kept


@pytest.mark.parametrize(("name", "video_format"), [("a.gif", "gif"), ("a", "png")])
def test_the_mp4_wins_over_other_formats(name, video_format, caplog):
    write_video(255 - read_video("made/a.mp4")[0], Path("made", name), 8, video_format)
    assert select("made")[0] == "a.mp4 b.mp4"
    (notice,) = caplog.records
    assert notice.levelname == "INFO"
    assert str(Path("made", name)) in notice.message


@pytest.mark.parametrize("name", ["c.gif", "a.2.gif", "other/a.gif"])
def test_different_videos_in_different_formats_all_count(name):
    Path("made/other").mkdir()
    write_video(255 - read_video("made/a.mp4")[0], Path("made", name), 8)
    assert {*select("made")[0].split()} == {"a.mp4", "b.mp4", name}


def test_formats_and_copies_of_generated_videos_count_once():
    gif = record(settings={"format": "gif"}, file="0.gif", seed=0)
    write_folder(Path("out"), record(), record(), gif)
    Path("out/best").mkdir()
    shutil.copy("out/1.mp4", "out/best/favorite.mp4")
    assert select("out")[0] == "0.mp4 1.mp4"


def test_equal_videos_of_different_seeds_all_count():
    write_folder(Path("out"), record(), record())
    shutil.copy("out/0.mp4", "out/1.mp4")
    assert select("out")[0] == "0.mp4 1.mp4"


def test_work_is_linear_if_all_videos_share_their_first_frame():
    """Image-to-video models start every video with the input image."""
    Path("same").mkdir()
    for number in range(120):
        frames = np.zeros((2, 4, 4, 3), np.uint8)
        frames[1] = number % 100
        write_video(frames, Path(f"same/{number:03d}"), 8, "png")
    videos = list_videos(Path("same"))

    def count_calls(count):
        profile = cProfile.Profile()
        kept = profile.runcall(CopyFinder().drop_copies, videos[:count])
        assert kept == videos[: min(count, 100)]
        calls = pstats.Stats(profile).stats
        return sum(row[0] for key, row in calls.items() if key[0].endswith("video_selection.py"))

    assert count_calls(120) < 5 * count_calls(30)


def test_a_real_dataset_keeps_its_duplicates():
    shutil.copy("real/c.mp4", "real/copy.mp4")
    names = "c.mp4 copy.mp4 d.mp4"
    assert select("made", "real") == ("a.mp4 b.mp4", names)
    assert select("real", "made/../real") == (names, names)


@pytest.mark.parametrize(
    ("folder", "real", "expected"),
    [
        (".", "real", ("made/a.mp4 made/b.mp4", "c.mp4 d.mp4")),
        ("made", ".", ("a.mp4 b.mp4", "real/c.mp4 real/d.mp4")),
        ("made/a.mp4", "made", ("a.mp4", "b.mp4")),
    ],
)
def test_nested_folders_share_no_video(folder, real, expected):
    assert select(folder, real) == expected


@pytest.mark.parametrize("link", [False, pytest.param(True, marks=needs_symlinks)])
def test_a_copied_or_linked_real_video_is_not_generated(link):
    source, target = Path("real/c.mp4").resolve(), Path("made/e.mp4")
    target.symlink_to(source) if link else shutil.copy(source, target)
    assert select("made", "real") == ("a.mp4 b.mp4", "c.mp4 d.mp4")


def test_a_benchmark_does_not_use_its_own_videos_as_real_ones(flat_folder):
    Path("prompts.txt").write_text("a dog", "utf-8")
    write_folder(Path("real/out/earlier-model"), record())
    config = BenchmarkConfig(name="a", version=1, prompts="prompts.txt", resolution=16, real="real")
    prepared = BenchmarkRun.prepare(config, {}, Path("real/out"), (), {"model": str(flat_folder)})
    assert [video.name for video in prepared.real] == ["c.mp4", "d.mp4"]
