"""Tests for tables of images and videos with missing, corrupt and uncaptioned rows."""

import random
import shutil

import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips, video_clips
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import picture, write_numbered
from helpers.stages import prepared_task

pytestmark = pytest.mark.usefixtures("cached_loading")

BAD_ROWS = (
    *("missing.png,bad", "missing.jpg,bad", "missing.mp4,bad", "missing,bad", ",bad"),
    *("corrupt.png,bad", "corrupt.jpg,bad", "corrupt.mp4,bad", "short.mp4,short"),
    *("a.png,", "a.mp4,"),
)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    write_numbered(folder / "a.mp4", 4, 3, (16, 16))
    write_numbered(folder / "short.mp4", 2, 3, (16, 16))
    shutil.copy(folder / "short.mp4", folder / "short2.mp4")
    for name in ("a.png", "b.jpg"):
        Image.fromarray(picture(0)).save(folder / name)
    for extension in ("png", "jpg", "mp4"):
        (folder / f"corrupt.{extension}").write_bytes(b"corrupt")
    return folder


def write_table(file, rows):
    file.write_text("\n".join(["videoid,name", *rows]), "utf-8")
    return file


@pytest.mark.parametrize("with_videos", [False, True])
@pytest.mark.parametrize(
    "seeds",
    [range(6), pytest.param(range(6, 60), marks=pytest.mark.extended)],
    ids=["few", "many"],
)
def test_bad_rows_are_skipped_and_batches_have_one_shape(
    world, files, tmp_path, seeds, with_videos
):
    for seed in seeds:
        rng = random.Random(seed)
        rows = ["a.png,good", "b.jpg,good"] * 2 + ["a.mp4,good"] * rng.choice([0, 0, 1])
        rows += rng.choices(BAD_ROWS, k=rng.randint(1, 4))
        rng.shuffle(rows)
        tables = [write_table(tmp_path / "images.csv", rows)]
        if with_videos:
            tables.append(write_table(tmp_path / "videos.csv", ["a.mp4,good"] * 3))
        common = {"type": "webvid", "video_dir": str(files), "max_bad_share": 0.9}
        datasets = [common | {"csv_path": str(table)} for table in tables]
        keys = (
            "latents=null",
            "encode_in_step=true",
            "resolution=16",
            "num_frames=4",
            "batch_size=2",
        )
        task = prepared_task(configure(world, tmp_path, datasets, *LATENTS, *keys))
        for start in range(0, 16, 2):
            numbers = range(start, start + 2)
            samples = [task.samples.sample(number) for number in numbers]
            assert "bad" not in {sample.caption for sample in samples}, rows
            length = max(len(sample.frames) for sample in samples)
            frames = task.batch(numbers).frames
            assert frames.shape == (2, length, 16, 16, 3), rows
            for sample, clip in zip(samples, frames, strict=True):
                assert len(sample.frames) < length or clip.equal(sample.frames), rows


def open_table(tmp_path, files, names, **options):
    table = write_table(tmp_path / "table.csv", [f"{name},a car" for name in names])
    return VideoClips(table, files, frames=4, resolution=16, **options)


@pytest.mark.parametrize("last", ["a.png", "a.mp4"])
def test_hundreds_of_missing_images_are_skipped(tmp_path, files, last):
    clips = open_table(tmp_path, files, ["a.png", *(f"p{n}.png" for n in range(150)), last])
    assert {clips.clip(row, 0).key for row in (1, 75, 150)} == {last}


@pytest.mark.parametrize("multiple", [0, 8])
def test_image_replaces_videos_that_are_all_too_short(tmp_path, files, multiple):
    names = ["short.mp4", "short2.mp4", "a.png"]
    clips = open_table(tmp_path, files, names, max_bad_share=0.7, multiple=multiple)
    assert clips.clip(0, 0).key == "a.png"
    assert "short.mp4" in clips.bad.reasons


def test_too_many_corrupt_rows_are_refused(tmp_path, files):
    clips = open_table(tmp_path, files, ["corrupt.mp4", "a.png"])
    with pytest.raises(ClipError, match=r"max_bad_share.*corrupt\.mp4"):
        [clips.clip(0, seed) for seed in range(100)]


def test_search_for_a_usable_video_is_limited(tmp_path, files, monkeypatch):
    clips = open_table(tmp_path, files, ["missing.mp4", "b.jpg"] * 500)
    opened = []
    monkeypatch.setattr(video_clips, "_MAX_ATTEMPTS", 200)
    monkeypatch.setattr(clips, "_can_open", opened.append)
    assert [clips.clip(0, seed).key for seed in range(3)] == ["b.jpg"] * 3
    assert 0 < len(opened) < 200
