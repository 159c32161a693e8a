"""`max_bad_share` applies to datasets of every size and type, with or without a feature cache."""

from types import SimpleNamespace

import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips, video_clips
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.data.feature_cache import open_cache, prepare_feature_cache
from demo_t2v.training.data.samples import open_samples
from helpers import in_process
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import damage, write_numbered
from helpers.program import assert_one_line

pytestmark = pytest.mark.usefixtures("cached_loading")
LENIENT = "train_dataset.max_bad_share=1"


def write_dataset(tmp_path, kind, total, broken, missing=0):
    """Write `total` videos, of which those with the numbers in `broken` are truncated."""
    folder = tmp_path / "clips"
    folder.mkdir()
    video = write_numbered(tmp_path / "a.mp4", 4, 3, (16, 16)).read_bytes()
    for number in range(total):
        (folder / f"{number:02}.mp4").write_bytes(video[:60] if number in broken else video)
    rows = [f"{number:02}.mp4,a frog falls" for number in range(total + missing)]
    table = folder / "metadata.csv"
    table.write_text("\n".join(["file,text", *rows]))
    if kind == "shards":
        write_shards(VideoClips(folder, folder), tmp_path / "shards", megabytes=0.003)
        return {"type": kind, "folder": str(tmp_path / "shards")}
    if kind == "webvid":
        return {"type": kind, "csv_path": str(table), "video_dir": str(folder)}
    if kind == "custom":
        return {"type": kind, "class": f"{__name__}:open_own", "args": {"folder": str(folder)}}
    return {"type": kind, "folder": str(folder)}


def open_own(sampling, folder):
    return VideoClips(folder, folder, frames=sampling.frames, resolution=sampling.resolution)


@pytest.fixture
def start(world, tmp_path):
    """Open the data as a run does before its first step, and return the config."""

    def open_data(data, *overrides, is_cached=True):
        cache = f"latents={tmp_path / 'cache' if is_cached else 'null'}"
        config = configure(world, tmp_path, data, *LATENTS, cache, *overrides)
        prepare_feature_cache(config)
        open_samples(config)
        return config

    return open_data


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("kind", ["folder", "webvid", "shards", "custom"])
def test_one_broken_clip_of_six_stops_the_run(start, tmp_path, kind, is_cached):
    data = write_dataset(tmp_path, kind, 6, {5}, missing=20)
    with pytest.raises(ClipError, match=r"1 of 6 videos.*`max_bad_share`") as caught:
        start(data, is_cached=is_cached)
    assert "05.mp4" in str(caught.value)
    if kind != "custom":
        assert LENIENT in str(caught.value)
        start(data, LENIENT, is_cached=is_cached)


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("kind", ["folder", "shards"])
def test_one_broken_clip_of_twenty_is_skipped(start, tmp_path, caplog, kind, is_cached):
    data = write_dataset(tmp_path, kind, 20, {0})
    for _ in range(1 + is_cached):
        start(data, is_cached=is_cached)
    assert caplog.text.count("Skipped") == 1


@pytest.mark.parametrize("kind", ["folder", "shards"])
def test_existing_cache_does_not_hide_broken_clips(start, tmp_path, kind):
    data = write_dataset(tmp_path, kind, 6, {2})
    start(data, LENIENT)
    with pytest.raises(ClipError, match="1 of 6 videos"):
        start(data)


def test_video_that_opens_but_does_not_decode_counts(start, tmp_path):
    data = write_dataset(tmp_path, "folder", 6, ())
    damage(tmp_path / "clips/03.mp4", 0, 3, rate=3)
    for _ in range(2):  # while encoding, and with a complete cache
        with pytest.raises(ClipError, match=r"1 of 6 videos.*03\.mp4"):
            start(data)
        start(data, LENIENT)


def test_deleted_videos_of_a_cache_still_count_as_usable(start, tmp_path):
    data = write_dataset(tmp_path, "webvid", 10, {0})
    start(data)
    for number in range(1, 10):
        (tmp_path / f"clips/{number:02}.mp4").unlink()
    start(data)


def test_existing_cache_follows_a_range_that_became_unreadable(start, tmp_path):
    data = write_dataset(tmp_path, "folder", 2, ())
    table = tmp_path / "clips/metadata.csv"
    text = "file,text,start,end\n00.mp4,a frog,,\n01.mp4,a car,{}"
    table.write_text(text.format(","))
    start(data)
    table.write_text(text.format("0 sec,1 sec"))
    with pytest.raises(ClipError, match=r"1 of 2 videos.*01\.mp4"):
        start(data)
    assert {*open_cache(start(data, LENIENT)).iter_video_keys()} == {"00.mp4"}


def test_rows_with_spreadsheet_errors_count(start, tmp_path):
    data = write_dataset(tmp_path, "folder", 3, ())
    (tmp_path / "clips/metadata.csv").write_text("file,text\n00.mp4,a frog\n01.mp4,#REF!\n#N/A,a")
    with pytest.raises(ClipError, match=r"2 of 3 videos.*01\.mp4 .*line 3.*#REF!"):
        start(data, is_cached=False)


@pytest.mark.parametrize(("step", "is_refused"), [(7, True), (11, False)])
def test_all_videos_are_opened_if_a_sample_is_near_the_limit(
    start, tmp_path, monkeypatch, step, is_refused
):
    monkeypatch.setattr(video_clips, "MAX_INSPECTED_VIDEOS", 10)
    data = write_dataset(tmp_path, "webvid", 60, range(0, 60, step))
    if is_refused:
        with pytest.raises(ClipError, match="7 of 60 videos"):
            start(data, is_cached=False)
    else:
        start(data, is_cached=False)


def test_commands_name_the_files_and_their_advice_works(tmp_path):
    write_dataset(tmp_path, "folder", 6, {1, 4})
    train = ("train", "--clips", "clips", "--model", "tiny", "--steps", 1, "num_frames=2")
    done = in_process.run(tmp_path, *train)
    assert done.returncode == 2
    assert all(fact in done.stderr for fact in ("2 of 6", "01.mp4", "04.mp4", LENIENT))
    assert not (tmp_path / "runs/clips/final").exists()
    done = in_process.run(tmp_path, *train, "resolution=32", "preview_prompts=[]", LENIENT)
    assert done.returncode == 0, done.stderr


def test_undecodable_caption_stops_data_shards(tmp_path):
    write_dataset(tmp_path, "folder", 20, ())
    (tmp_path / "clips/metadata.csv").unlink()
    for video in sorted((tmp_path / "clips").iterdir()):
        video.with_suffix(".txt").write_text("é" if video.stem == "07" else "a frog", "cp1252")
    done = in_process.run(tmp_path, "data", "shards", "--videos", "clips", "--out", "out")
    assert_one_line(done, 2, "1 of 20 caption files (07.txt)")
    assert not (tmp_path / "out").exists()


def test_vanished_video_counts_as_unusable_but_a_missing_one_does_not(tmp_path):
    write_dataset(tmp_path, "folder", 12, (), missing=5)
    folder, logged = tmp_path / "clips", []
    clips = open_own(SimpleNamespace(frames=2, resolution=16), folder)
    clips.bad.on_bad = logged.append
    assert clips.clip(15, 0).skipped
    (folder / "03.mp4").unlink()
    assert clips.clip(3, 0).key != "03.mp4"
    assert [line.partition(":")[0] for line in logged] == [*clips.bad.reasons] == ["03.mp4"]
    (folder / "04.mp4").write_bytes(b"")
    with pytest.raises(ClipError, match="2 of 12 videos could not be used"):
        clips.clip(4, 0)


@pytest.mark.parametrize(("counted", "message"), [(20, "11 of 12 videos"), (4, "3 of 4 sampled")])
def test_many_vanished_videos_stop_the_run_at_once(tmp_path, monkeypatch, counted, message):
    monkeypatch.setattr(video_clips, "MAX_COUNTED_VIDEOS", counted)
    write_dataset(tmp_path, "folder", 12, ())
    clips = open_own(SimpleNamespace(frames=2, resolution=16), tmp_path / "clips")
    assert clips.describe_missing() is None
    for number in range(1, 12):
        (tmp_path / f"clips/{number:02}.mp4").unlink()
    with pytest.raises(ClipError, match=f"{message}.* disappeared"):
        clips.clip(3, 0)


def open_long_table(tmp_path, monkeypatch, missing=()):
    """Open 12 rows, of which only 0, 3, 6 and 9 are checked at the start."""
    monkeypatch.setattr(video_clips, "MAX_COUNTED_VIDEOS", 4)
    write_dataset(tmp_path, "folder", 12, ())
    clips = open_own(SimpleNamespace(frames=2, resolution=16), tmp_path / "clips")
    remove_videos(tmp_path, missing)
    clips.describe_missing()
    return clips


def remove_videos(tmp_path, numbers):
    for number in numbers:
        (tmp_path / f"clips/{number:02}.mp4").unlink()


@pytest.mark.parametrize("missing", [(), (0, 1)])
def test_unsampled_row_reveals_that_videos_have_vanished(tmp_path, monkeypatch, missing):
    clips = open_long_table(tmp_path, monkeypatch, missing)
    remove_videos(tmp_path, range(6, 12))
    with pytest.raises(ClipError, match=r"2 of \d sampled videos have disappeared"):
        clips.record_missing(7, FileNotFoundError())


def test_unsampled_row_is_unusable_only_if_it_has_probably_vanished(tmp_path, monkeypatch):
    clips = open_long_table(tmp_path, monkeypatch, missing=(1, 2))
    clips.bad.max_share = 0.5
    clips.record_missing(1, FileNotFoundError())
    assert not clips.bad.reasons
    remove_videos(tmp_path, (3, 7))
    for row in (3, 7):
        clips.record_missing(row, FileNotFoundError())
    assert [*clips.bad.reasons] == ["03.mp4", "07.mp4"]


def test_missing_video_keeps_its_file_extension(tmp_path):
    assert {find_video(tmp_path, key).name for key in ("a", "a.mp4")} == {"a.mp4"}
    assert find_video(tmp_path, "a.mov").name == "a.mov"
