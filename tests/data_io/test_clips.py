"""Tests for `VideoClips`, using real videos with numbered frames."""

import csv
import json
import os
import re
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.bad_videos import BadVideoTracker
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.data.video import ClipSamplingConfig, read_video, sample_video
from demo_t2v.data.video.paths import find_video
from demo_t2v.synthetic.sprites.export import write_sprite_dataset
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip
from helpers.numbered_videos import damage, numbers, write_numbered
from helpers.program import ROOT
from helpers.run_files import refused
from helpers.systems import needs_linux

DOC = ROOT / "docs/datasets.md"
SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}


def read_captions(source, path_column="videoid", caption_column="name"):
    """Yield a (path, caption) pair for each caption of a table or folder."""
    folder, table = (source, None) if source.is_dir() else (None, source)
    for pair in pair_videos(folder, table, PairingOptions(path_column, caption_column)).pairs:
        yield from ((pair.key, caption) for caption in pair.captions or ("",))


def write_csv(file: Path, rows: Sequence[Sequence[str]]) -> Path:
    with file.open("w", encoding="utf-8", newline="") as stream:
        csv.writer(stream).writerows(rows)
    return file


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Four good 60-frame videos at 30 fps, and three bad ones."""
    folder = tmp_path_factory.mktemp("videos")
    for name in ("1", "2", "3", "4"):
        write_numbered(folder / f"{name}.mp4", 60)
    damage(write_numbered(folder / "damaged.mp4", 60), 0, 59)
    (folder / "text.mp4").write_text("no video at all\n" * 20)
    write_numbered(folder / "short.mp4", 3)
    return folder


@pytest.fixture
def webvid(tmp_path: Path, videos: Path) -> VideoClips:
    rows = [(name, f"caption {name}", "page") for name in "1234"]
    captions = write_csv(tmp_path / "a.csv", [("videoid", "name", "page_dir"), *rows])
    return VideoClips(captions, videos, **SMALL)


def test_clip_is_determined_by_index_and_seed(webvid: VideoClips, videos: Path) -> None:
    assert len(webvid) == 4
    starts = set()
    for seed in range(10):
        clip = webvid.clip(2, seed)
        assert (clip.key, clip.caption, clip.skipped) == ("3", "caption 3", ())
        assert clip.frames.dtype == np.uint8
        assert clip.frames.shape == (4, 32, 32, 3)
        rng = np.random.default_rng([seed, 2])
        frames = sample_video(videos / "3.mp4", ClipSamplingConfig(**SMALL), rng)
        np.testing.assert_array_equal(clip.frames, frames)
        start, *_ = seen = numbers(clip.frames)
        assert seen == [start, start + 3, start + 6, start + 9]
        starts.add(start)
    assert len(starts) > 5
    assert numbers(webvid.clip(0, 0).frames) != numbers(webvid.clip(1, 0).frames)


def test_custom_columns_extensions_and_unicode_captions(tmp_path: Path, videos: Path) -> None:
    (tmp_path / "page").mkdir()
    for name in ("1.mp4", "2.mp4"):
        os.link(videos / name, tmp_path / "page" / name)
    # The content determines the format, not the extension.
    os.link(videos / "3.mp4", tmp_path / "page/3.part.webm")
    rows = [
        ("page/1.mp4", "a dog, running"),
        ("page/2", "ein Bär\nim Schnee"),
        ("page/3.part.webm", "猫"),
    ]
    captions = write_csv(tmp_path / "a.csv", [("file", "text"), *rows])
    captions.write_bytes(b"\xef\xbb\xbf" + captions.read_bytes())  # Excel writes a BOM
    clips = VideoClips(captions, tmp_path, path_column="file", caption_column="text", **SMALL)
    assert [(c.key, c.caption) for c in (clips.clip(row, 0) for row in range(3))] == rows
    joined = write_csv(tmp_path / "b.csv", [("name", "page_dir", "videoid"), ("x", "page", "1")])
    clips = VideoClips(joined, tmp_path, path_column="page_dir/videoid", **SMALL)
    assert clips.clip(0, 0).key == "page/1"


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("c", "c.MP4"),
        ("c.mp4", "c.MP4"),
        ("c.MP4", "c.mp4"),
        ("c.mov", "c.MOV"),
        ("v1.5", "v1.5.MP4"),
        ("f\u00fcr", "fu\u0308r.mp4"),  # NFC in the table, NFD on disk
        ("fu\u0308r.mp4", "f\u00fcr.mp4"),
        ("f\u00fcr", "fu\u0308r.MP4"),
        ("caf\u00e9/\u00fcber", "cafe\u0301/\u00fcber.mp4"),
        ("\uac00", "\u1100\u1161.mp4"),
        ("clips\\3.mp4", "clips/3.mp4"),  # as written on Windows
    ],
)
def test_find_video_matches_name_variants(tmp_path: Path, key: str, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).touch()
    assert find_video(tmp_path, key) == tmp_path / name


@needs_linux("case-sensitive file names")
def test_find_video_prefers_the_exact_name(tmp_path: Path) -> None:
    for name in ("c", "c.mp4", "c.MP4"):
        (tmp_path / name).touch()
    names = [find_video(tmp_path, key).name for key in ("c", "c.mp4", "c.MP4", "C", "d")]
    assert names == ["c", "c.mp4", "c.MP4", "C.mp4", "d.mp4"]


@pytest.fixture
def clips(tmp_path: Path, videos: Path) -> Path:
    """A folder with two videos, one of them in a subfolder."""
    (tmp_path / "clips/day").mkdir(parents=True)
    os.link(videos / "1.mp4", tmp_path / "clips/b.MP4")
    os.link(videos / "2.mp4", tmp_path / "clips/day/a.mov")
    return tmp_path / "clips"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("", ""),
        ("metadata.csv", "file_name,text\nb.MP4,ein Hund\nday/a.mov,a cat\n"),
        ("all.jsonl", """{"video_path": "FOLDER/b.MP4", "caption": "ein Hund"}
            {"video_path": "FOLDER/day/a.mov", "caption": "a cat"}"""),
    ],
    ids=["texts", "videofolder", "musubi-tuner"],
)  # fmt: skip
def test_a_folder_of_videos_with_captions(clips: Path, name: str, text: str) -> None:
    if name:
        (clips / name).write_text(text.replace("FOLDER", clips.as_posix()))
    else:
        (clips / "b.txt").write_text("ein Hund\n")
        (clips / "day/a.txt").write_text("a cat")
    source = VideoClips(clips, clips, **SMALL)
    found = [
        (clip.key.removeprefix(f"{clips.as_posix()}/"), clip.caption)
        for clip in map(source.clip, (0, 1), (0, 0))
    ]
    assert found == [("b.MP4", "ein Hund"), ("day/a.mov", "a cat")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", "path,name,caption\na.mp4,a.mp4,a cat\n"),
        ("a.csv", "videoid,caption,name\na.mp4,a house,a cat\n"),  # WebVid's
        ("a.csv", "video,name\na.mp4,a cat\n"),
        ("a.jsonl", '{\n  "video_path": "a.mp4",\n  "caption": "a cat"\n}'),
        ("a.json", '{"file_name": "a.mp4",\n"text": "a cat"},'),
        ("a.csv", "a.mp4,a cat"),  # without a header
        ("a.txt", "a.mp4|a cat"),
    ],
)
def test_caption_column_is_detected_by_name(tmp_path: Path, name: str, text: str) -> None:
    """Also covers JSON objects that span several lines."""
    (tmp_path / name).write_text(f"{text}\n{text}" if "{" in text else text)
    assert {*read_captions(tmp_path / name)} == {("a.mp4", "a cat")}


def test_content_and_motion_columns_reach_the_clip(clips: Path) -> None:
    table = "video,caption,motion,content\nb.MP4,a dog runs,runs,a dog\nday/a.mov,a cat,,\n"
    (clips / "captions.csv").write_text(table)
    source = VideoClips(clips, clips, **SMALL)
    found = [(clip.caption, clip.content, clip.motion) for clip in map(source.clip, (0, 1), (0, 0))]
    assert found == [("a dog runs", "a dog", "runs"), ("a cat", "", "")]
    (clips / "captions.csv").write_text(table.replace(",runs,", ",sprints,"))
    assert VideoClips(clips, clips, **SMALL).compute_checksum(range(2)) != source.compute_checksum(
        range(2)
    )


def test_a_table_in_each_folder_of_videos(clips: Path) -> None:
    """Hugging Face datasets store their splits this way."""
    (clips / "test").mkdir()
    (clips / "b.MP4").rename(clips / "test/a.mov")
    (clips / "dataset_info.json").write_text("{}")
    for name in ("day", "test"):
        (clips / name / "metadata.csv").write_text(f"file_name,text\na.mov,a {name}\n")
    assert [*read_captions(clips)] == [("day/a.mov", "a day"), ("test/a.mov", "a test")]


def test_table_paths_may_be_relative_to_the_only_video_subfolder(clips: Path) -> None:
    (clips / "b.MP4").rename(clips / "day/b.MP4")
    (clips / "captions.csv").write_text("videoid,name\nb,ein Hund\nday/a.mov,a cat\ngone,none\n")
    found = [*read_captions(clips)]
    assert found == [("day/b.MP4", "ein Hund"), ("day/a.mov", "a cat"), ("gone", "none")]


@needs_linux("case-sensitive file names")
@pytest.mark.parametrize(
    ("keys", "found"),
    [
        (("B.mp4", "Day\\A"), ("b.MP4", "day/a.mov")),
        (("C:\\Ann\\clips\\b.mp4", "C:\\Ann\\clips\\day\\a.mov"), ("b.MP4", "day/a.mov")),
        (("/home/ann/b", "/home/ann/gone"), ("b.MP4", "/home/ann/gone")),
        (("data/clips/b.MP4",), ("b.MP4",)),  # from the working directory
        (("7", "8"), ("007.mp4", "8")),  # spreadsheets turn 007 into 7
        # Missing videos must not match other files with the same name.
        (("test/b.MP4", "train/b.MP4"), ("test/b.MP4", "train/b.MP4")),
        (("b.MP4", "night/a.mov"), ("b.MP4", "night/a.mov")),
    ],
)
def test_table_paths_from_another_machine_are_resolved(
    clips: Path, keys: tuple[str, ...], found: tuple[str, ...]
) -> None:
    os.link(clips / "b.MP4", clips / "007.mp4")
    rows = [{"video": key, "caption": "a dog"} for key in keys]
    (clips / "captions.json").write_text(json.dumps(rows))
    assert [*read_captions(clips)] == [(key, "a dog") for key in found]


@pytest.mark.parametrize("name", ["b.MP4.txt", "b.txt.txt", "B .txt", "b.caption"])
def test_caption_file_name_variants(clips: Path, name: str) -> None:
    (clips / "day/a.txt").write_text("a cat")
    (clips / name).write_text("ein Hund")
    assert [*read_captions(clips)] == [("b.MP4", "ein Hund"), ("day/a.mov", "a cat")]


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({}, r"2 of 2 .*\(b\.MP4, day/a\.mov\).* b\.txt "),
        ({"b.txt": "a dog", "day/a.txt": " "}, r"1 of 2 .*\(day/a\.mov\).* day/a\.txt"),
        ({f"{n}.csv": f"video,caption\nb.MP4,dog {n}" for n in "ab"}, r"a\.csv, b\.csv"),
    ],
)
def test_folder_without_clear_captions_is_refused(
    clips: Path, files: dict[str, str], named: str
) -> None:
    for name, text in files.items():
        (clips / name).write_text(text)
    with pytest.raises(ClipError, match=named):
        VideoClips(clips, clips)


def test_folder_without_videos_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ClipError, match=r"no videos .*mp4"):
        VideoClips(tmp_path, tmp_path)


def test_bad_videos_are_skipped_and_recorded(tmp_path: Path, videos: Path) -> None:
    names = ["damaged", "1", "text", "short", "missing", "", "2", "3"]
    rows = [(name, "" if name == "3" else f"caption {name}") for name in names]
    captions = write_csv(tmp_path / "a.csv", [("videoid", "name"), *rows])
    options = SMALL | {"max_bad_share": 1}
    clips = VideoClips(captions, videos, **options)
    for row in range(len(names)):
        clip, same = clips.clip(row, 5), VideoClips(captions, videos, **options).clip(row, 5)
        assert clip.key in ("1", "2")
        assert clip.caption == f"caption {clip.key}"
        np.testing.assert_array_equal(clip.frames, same.frames)
        assert (clip.key, clip.skipped) == (same.key, same.skipped)
        assert len(clip.skipped) > 0 or row in (1, 6)
    assert clips.clip(3, 5).skipped[0] == f"short: {clips.bad.reasons['short']}"
    reasons = {
        "text": "FFmpeg",
        "damaged": "decodable",
        "short": "3 frames.* 4",
        "row 6": "path",
        "3": "caption",
    }
    assert clips.bad.reasons.keys() == reasons.keys()
    for key, reason in reasons.items():
        assert re.search(reason, clips.bad.reasons[key])
    # Different seeds pick different replacements.
    assert len({clips.clip(0, seed).key for seed in range(12)}) == 2


def test_missing_videos_are_counted_and_skipped(
    tmp_path: Path, videos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [("1", "a"), *((f"gone{n}", "a") for n in range(399))]
    captions = write_csv(tmp_path / "a.csv", [("videoid", "name"), *rows])
    clips = VideoClips(captions, videos, max_bad_share=0, **SMALL)
    for part in (captions, "399 of 400", "gone2", videos / "gone0.mp4", "--path-column"):
        assert str(part) in clips.describe_missing()
    assert {clips.clip(row, 0).key for row in range(0, 400, 40)} == {"1"}
    assert clips.bad.reasons == {}
    monkeypatch.setattr("demo_t2v.data.clips.video_clips.MAX_COUNTED_VIDEOS", 100)
    clips = VideoClips(captions, videos, **SMALL)
    assert "99 of 100 sampled videos are missing" in (clips.describe_missing() or "")
    with pytest.raises(ClipError, match=r"a\.csv: 100 of 100 .* are missing in .*Check the video"):
        VideoClips(captions, tmp_path, **SMALL).describe_missing()


def test_too_many_bad_videos_raise(tmp_path: Path, videos: Path) -> None:
    rows = [(f"good{n}" if n % 5 else f"bad{n}", "a") for n in range(200)]
    captions = write_csv(tmp_path / "a.csv", [("videoid", "name"), *rows])
    for name, _ in rows:
        os.link(videos / ("1.mp4" if "good" in name else "text.mp4"), tmp_path / f"{name}.mp4")
    clips = VideoClips(captions, tmp_path, **SMALL)
    with pytest.raises(ClipError, match=r"a\.csv: .* 0\.1\b.* bad0 \(FFmpeg.* bad5 .* bad10 "):
        [clips.clip(row, 0) for row in range(200)]
    assert clips.bad.num_failed == 40


@pytest.mark.parametrize(("bad", "ends"), [(1, False), (2, True)])
def test_a_bad_video_counts_once(tmp_path: Path, videos: Path, bad: int, ends: bool) -> None:
    names = [f"{n}" for n in range(10)]
    for n, name in enumerate(names):
        os.link(videos / ("short.mp4" if n < bad else "1.mp4"), tmp_path / f"{name}.mp4")
    captions = write_csv(tmp_path / "a.csv", [("videoid", "name"), *((n, "a") for n in names)])
    clips = VideoClips(captions, tmp_path, **SMALL)
    with pytest.raises(ClipError, match="2 of 10 videos") if ends else nullcontext():
        [clips.clip(0, seed) for seed in range(120)]
    assert (clips.bad.tried, clips.bad.num_failed) == (10, bad)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "empty.*`name`"),
        ("videoid,name\n", "no videos"),
        ("videoid,size\n1,a\n", "caption column.*videoid, size"),
        (
            "videoid,name\n1,a dog, running\n",
            r"row 1 \(line 2\).* 2 columns.* 3.*Quote",
        ),
    ],
)
def test_invalid_csv_raises(tmp_path: Path, content: str, message: str) -> None:
    captions = tmp_path / "captions.csv"
    captions.write_text(content)
    with pytest.raises(ClipError, match=r"captions\.csv.*" + message):
        VideoClips(captions, tmp_path)


def test_invalid_arguments_raise(tmp_path: Path, webvid: VideoClips) -> None:
    with pytest.raises(ClipError, match=r"Cannot read .*none\.csv: No such file"):
        VideoClips(tmp_path / "none.csv", tmp_path)
    with pytest.raises(ClipError, match=r"nowhere.* folder"):
        VideoClips(tmp_path / "a.csv", tmp_path / "nowhere")
    with pytest.raises(IndexError, match=r"Row 4.* 4 rows"):
        webvid.clip(4, 0)
    with pytest.raises(ClipError, match="between 0 and 1, but got 10"):
        BadVideoTracker("x", 10)
    with pytest.raises(VideoError, match="must be positive"):
        VideoClips(tmp_path / "a.csv", tmp_path, fps=0)


@needs_linux("/proc")
def test_reading_leaves_no_file_open(webvid: VideoClips) -> None:
    if not Path("/proc/self/fd").exists():
        pytest.skip("requires /proc")
    kept = [webvid.clip(index, 0) for index in range(4)]
    assert len(kept) == 4
    links = [file for file in Path("/proc/self/fd").iterdir() if file.is_symlink()]
    assert [file for file in map(os.path.realpath, links) if file.endswith(".mp4")] == []


def test_documented_custom_dataset_works(tmp_path: Path, videos: Path) -> None:
    *_, example = re.findall(r"```python\n(.*?)```", DOC.read_text(encoding="utf-8"), re.DOTALL)
    for name in ("1", "2"):
        os.link(videos / f"{name}.mp4", tmp_path / f"{name}.mp4")
        (tmp_path / f"{name}.json").write_text(f'["caption {name}", "another"]', encoding="utf-8")
    names: dict[str, type] = {}
    exec(compile(example, DOC, "exec"), names)
    source = names["SeveralCaptions"](tmp_path, ClipSamplingConfig(**SMALL))
    assert len(source) == 2
    clip = source.clip(1, 7)
    assert clip.key == "2"
    assert {source.clip(1, seed).caption for seed in range(9)} == {"caption 2", "another"}
    assert np.diff(numbers(clip.frames)).tolist() == [3] * 3


def test_sprite_dataset_is_exported_as_videos(tmp_path: Path) -> None:
    calls: list[None] = []
    captions = write_sprite_dataset(tmp_path, 3, seed=4, on_clip=lambda: calls.append(None))
    assert len(calls) == 3
    clips = VideoClips(captions, tmp_path / "videos", resolution=64)
    assert len(clips) == 3
    for index in range(3):
        truth = sample_sprite_clip(np.random.default_rng([4, index]), 64, 16)
        clip = clips.clip(index, seed=0)
        assert clip.caption == truth.caption
        # 16 frames at 3 fps cover the whole video, so the seed does not matter.
        assert np.abs(clip.frames.astype(float) - truth.frames).mean() < 4
    # A second run keeps existing files and writes only the missing ones.
    first, *others = (tmp_path / "videos").iterdir()
    shown, before = read_video(first)[0], captions.read_bytes()
    times = [file.stat().st_mtime_ns for file in others]
    first.unlink()
    write_sprite_dataset(tmp_path, 3, seed=4)
    assert [file.stat().st_mtime_ns for file in others] == times
    assert np.abs(read_video(first)[0].astype(float) - shown).mean() < 1
    assert captions.read_bytes() == before
    # A run with different settings reuses none of them.
    write_sprite_dataset(tmp_path, 1, seed=4, resolution=48, frames=6, fps=8)
    ((name, _),) = read_captions(captions, "videoid", "name")
    frames, fps = read_video(tmp_path / "videos" / f"{name}.mp4")
    assert (frames.shape, fps) == ((6, 48, 48, 3), 8)
    assert len(list((tmp_path / "videos").iterdir())) == 4


def test_sprite_export_keeps_edited_rows(tmp_path: Path) -> None:
    options = {"resolution": 16, "frames": 2}
    file = write_sprite_dataset(tmp_path, 5, **options)
    generated = file.read_bytes().splitlines()
    write_sprite_dataset(tmp_path, 3, **options)
    assert file.read_bytes().splitlines() == generated[:4]
    first = generated[1].partition(b",")[0] + b',"a caf\xe9, edited",5'
    edited = [b"\xef\xbb\xbfvideoid,name,score", first, generated[3] + b",4"]  # without row 2
    file.write_bytes(b"\n".join(edited))
    write_sprite_dataset(tmp_path, 5, **options)
    expected = [*edited, *(row + b"," for row in generated[4:])]
    assert file.read_bytes().splitlines() == expected
    for clips, seed in ((1, 0), (5, 1)):
        with pytest.raises(ClipError, match="edited"):
            write_sprite_dataset(tmp_path, clips, seed=seed, **options)
    assert file.read_bytes().splitlines() == expected


def test_sprite_export_rejects_invalid_input(tmp_path: Path) -> None:
    with pytest.raises(ClipError, match=r"clips.* 1.* 0"):
        write_sprite_dataset(tmp_path, 0)
    with pytest.raises(VideoError, match="even width and height"):
        write_sprite_dataset(tmp_path, 1, resolution=33)
    assert not (tmp_path / "captions.csv").exists()
    assert list((tmp_path / "videos").iterdir()) == []
    (tmp_path / "captions.csv").write_text("videoid,name\nmy-dog,a dog runs\n")
    with refused(tmp_path, "captions.csv", error=ClipError):
        write_sprite_dataset(tmp_path, 1)
