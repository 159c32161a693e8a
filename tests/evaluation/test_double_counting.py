"""Tests for the warnings about videos that count twice."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.core.messages import warn_once
from demo_t2v.data.video import read_video, write_video
from demo_t2v.evaluation.benchmark_config import BenchmarkConfig
from demo_t2v.evaluation.benchmark_run import BenchmarkRun
from helpers import in_process
from helpers.systems import needs_symlinks


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()
    for seed, name in enumerate(("made/a", "made/b", "real/c", "real/d")):
        Path(name).parent.mkdir(exist_ok=True)
        frames = np.random.default_rng(seed).integers(256, size=(2, 16, 16, 3), dtype=np.uint8)
        write_video(frames, Path(f"{name}.mp4"), 8)


def evaluate(options):
    done = in_process.run(Path.cwd(), "evaluate", "videos", *options.split())
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("prompts", "warns"), [((), True), (("x", "x"), True), (("x", "y"), False)]
)
def test_equal_frames_in_other_files_are_copies_unless_their_prompts_differ(prompts, warns, caplog):
    write_video(read_video("made/a.mp4")[0], Path("made/frames"), 8, "png")
    if prompts:
        table = "file_name,prompt\na.mp4,{}\nframes,{}\nb.mp4,z".format(*prompts)
        Path("prompts.csv").write_text(table, "utf-8")
    evaluate("made --prompts prompts.csv" if prompts else "made")
    assert (f"{Path('made/frames')} equals {Path('made/a.mp4')}" in caplog.text) == warns


@pytest.mark.parametrize(("name", "video_format"), [("a.gif", "gif"), ("a", "png")])
def test_a_copy_in_another_format_is_named(name, video_format, caplog):
    write_video(255 - read_video("made/a.mp4")[0], Path("made", name), 8, video_format)
    evaluate("made")
    (warning,) = caplog.messages
    assert " and ".join(sorted([str(Path("made", name)), str(Path("made/a.mp4"))])) in warning
    assert "(1 in all)" in warning


def test_a_lossless_copy_in_another_format_gets_one_warning(caplog):
    write_video(read_video("made/a.mp4")[0], Path("made/a"), 8, "png")
    evaluate("made")
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("name", ["c.gif", "a.2.gif", "other/a.gif"])
def test_different_videos_in_different_formats_are_accepted(name, caplog):
    Path("made/other").mkdir()
    write_video(255 - read_video("made/a.mp4")[0], Path("made", name), 8)
    evaluate("made")
    assert not caplog.text


@pytest.mark.parametrize("options", ["made", "made --real real", "real --real made/../real"])
def test_duplicates_in_a_real_dataset_are_accepted(options, caplog):
    shutil.copy("real/c.mp4", "real/copy.mp4")
    shutil.copy("made/a.mp4", "real/a.mp4")
    evaluate(options)
    assert not caplog.text


@pytest.mark.parametrize(
    ("options", "count"),
    [(". --real real", 2), ("made --real .", 2), ("made/a.mp4 --real made", 1)],
)
def test_nested_folders_are_named(options, count, caplog):
    evaluate(options)
    assert f"both generated and real ({count} in all" in caplog.text


@needs_symlinks
def test_a_linked_real_video_is_named(caplog):
    Path("made/link.mp4").symlink_to(Path("real/c.mp4").resolve())
    evaluate("made --real real")
    assert f"both generated and real (1 in all: {Path('made/link.mp4')})" in caplog.text


def test_a_benchmark_warns_if_its_videos_are_among_the_real_ones(flat_folder, caplog):
    Path("prompts.txt").write_text("a dog", "utf-8")
    config = BenchmarkConfig(name="a", version=1, prompts="prompts.txt", resolution=16, real="real")
    arguments = config, {}, Path("real/out"), (), {"model": str(flat_folder)}
    work = BenchmarkRun.prepare(*arguments).work
    assert not caplog.text
    work.folder.path.mkdir(parents=True, exist_ok=True)
    shutil.copy("made/a.mp4", work.list_files()[work.jobs[0]])
    BenchmarkRun.prepare(*arguments, overwrite=True)
    assert "both generated and real (1 in all" in caplog.text
