"""`data shards` packs a partly downloaded dataset, which training also accepts."""

import tarfile

import pytest

from helpers.in_process import run
from helpers.numbered_videos import write_numbered
from helpers.systems import needs_posix


def pack(folder, present, uncaptioned=0):
    video = write_numbered(folder / "clip.mp4", 2).read_bytes()
    (folder / "videos").mkdir()
    for row in range(present):
        (folder / f"videos/v{row}.mp4").write_bytes(video)
    empty = {*range(1, uncaptioned + 1), *range(340, 400)}
    rows = [f"v{row},{'' if row in empty else 'a red car'}" for row in range(400)]
    (folder / "a.csv").write_text("\n".join(["videoid,name", *rows]), encoding="utf-8")
    return run(folder, "data", "shards", "--csv", "a.csv", "--videos", "videos", "--out", "out")


@pytest.mark.parametrize(
    ("present", "report"), [(320, "Skipped v399"), (150, "Skipped 250 missing videos")]
)
def test_missing_videos_are_reported_but_not_counted(tmp_path, present, report):
    done = pack(tmp_path, present, uncaptioned=5)
    assert done.returncode == 0, done.stderr
    assert report in done.stderr
    assert done.stderr.count("The caption is empty") == 5
    with tarfile.open(tmp_path / "out/00000.tar") as tar:
        assert len(tar.getnames()) == 2 * (present - 5)


@pytest.mark.parametrize(("present", "uncaptioned"), [(0, 0), (150, 90)])
def test_dataset_without_enough_usable_rows_is_refused(tmp_path, present, uncaptioned):
    assert pack(tmp_path, present, uncaptioned).returncode == 2
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    "first",
    [
        "v0",
        pytest.param("v" * 300, id="name too long", marks=needs_posix("an error for long names")),
    ],
)
def test_table_without_sampled_videos_warns_and_is_still_packed(
    tmp_path, monkeypatch, caplog, first
):
    monkeypatch.setattr("demo_t2v.data.clips.video_clips.MAX_COUNTED_VIDEOS", 2)
    (tmp_path / "videos").mkdir()
    write_numbered(tmp_path / "videos/v1.mp4", 2)
    (tmp_path / "a.csv").write_text(f"videoid,name\n{first},a\nv1,b\nv2,c\n", encoding="utf-8")
    done = run(tmp_path, "data", "shards", "--csv", "a.csv", "--videos", "videos", "--out", "out")
    assert done.returncode == 0, done.stderr
    assert first in caplog.text
    assert "2 of 2 sampled" in caplog.text
    with tarfile.open(tmp_path / "out/00000.tar") as tar:
        assert len(tar.getnames()) == 2
