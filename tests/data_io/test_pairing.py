"""Tests for pairing videos with texts, on small copies of public dataset layouts.

Pairing does not decode videos, so most of them are empty files.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pyarrow
import pytest
from PIL import Image
from pyarrow import parquet

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.pairing import AmbiguityError, PairingOptions, pair_videos
from demo_t2v.data.pairing import VideoCaptionPair as Pair
from demo_t2v.data.pairing.pairs import parse_captions
from demo_t2v.data.pairing.tables import SAMPLE_ROWS
from demo_t2v.data.video import write_video
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.motion_clips import resolve_motion_clips
from helpers.numbered_videos import write_numbered

SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}
DOG, CAT = "a dog runs, slowly", "a cat jumps"


def build(folder: Path, videos: str, files: Mapping[str, object]) -> Path:
    """Create the space-separated `videos` as empty files, and write `files` as text or JSON."""
    for name, content in {**dict.fromkeys(videos.split(), ""), **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        text = content if isinstance(content, str) else json.dumps(content)
        (folder / name).write_bytes(text.encode())
    return folder


def read(folder: Path, table: str | None = None, **options: str) -> list[tuple[str, ...]]:
    pairing = pair_videos(folder, folder / table if table else None, PairingOptions(**options))
    return [(pair.key, *pair.captions) for pair in pairing.pairs]


def csv(header: str, dog: str, cat: str) -> str:
    """Build a table from a header and two rows, in which `@` stands for the caption."""
    return "\n".join((header, dog.replace("@", f'"{DOG}"'), cat.replace("@", CAT))).lstrip()


LAYOUTS = {
    "WebVid": (
        "videos/001_050/11.mp4 videos/051_100/12.mp4",
        {
            "results.csv": csv(
                "videoid,contentUrl,duration,page_dir,name",
                "11,https://a.org/x.mp4,PT1S,001_050,@",
                "12,https://a.org/y.mp4,PT1S,051_100,@",
            )
        },
    ),
    "Panda-70M": (
        "00000/000_00000.mp4 00000/000_00001.mp4",
        {
            "00000/000_00000.txt": DOG,
            "00000/000_00001.txt": CAT,
            "00000/000_00000.json": {"caption": "x"},
            "00000_stats.json": {"count": 2},
        },
    ),
    "OpenVid": (
        "video/part0/a.mp4 video/part1/b.mp4",
        {
            "data/train/OpenVid-1M.csv": csv(
                "video,caption,aesthetic score,motion score,camera motion",
                "a.mp4,@,5.1,3,static",
                "b.mp4,@,4,2,pan_left",
            )
        },
    ),
    "MiraData": (
        "clips/000/1.0.mp4 clips/000/1.1.mp4",
        {
            "miradata.csv": csv(
                "clip_id,source,video_id,file_path,short_caption,dense_caption,style_caption",
                "1.0,youtube,xY,000/1.0.mp4,@,a red dog,film grain",
                "1.1,youtube,xY,000/1.1.mp4,@,a gray cat,cartoon",
            )
        },
    ),
    "finetrainers": (
        "videos/b.mp4 videos/a.mp4",
        {
            "videos.txt": "videos/b.mp4\nvideos/a.mp4\n",
            "prompt.txt": f"{DOG}\n{CAT}\n",
            "README.txt": "my\nclips",
        },
    ),
    "finetrainers with images": (
        "videos/b.mp4 videos/a.mp4",
        {
            "videos.txt": "videos/b.mp4\nvideos/a.mp4",
            "images.txt": "images/1.png\nimages/2.png",
            "images/1.png": "",
            "images/2.png": "",
            "prompts.txt": f"{DOG}\n{CAT}",
        },
    ),
    "diffusion-pipe": ("a.mp4 b.mp4", {"captions.json": {"a.mp4": [DOG], "b.mp4": [CAT]}}),
    "JSON by name": ("a.mp4 b.mp4", {"captions.json": {"a": DOG, "b": [CAT]}}),
    "musubi-tuner": (
        "a.mp4 b.jpg",
        {
            "all.jsonl": f'{{"video_path": "/mnt/x/a.mp4", "caption": "{DOG}"}}\n'
            f'{{"image_path": "/mnt/x/b.jpg", "caption": "{CAT}"}}'
        },
    ),
    "VGen": (
        "videos/a.mp4 videos/b.mp4",
        {
            "vid_list.txt": f"a.mp4|||{DOG}\nb.mp4|||{CAT}",
            "img_list.txt": "c.jpg|||a fish",
            "images/c.jpg": "",
        },
    ),
    "VBench": (
        "a_dog_runs_slowly-0.mp4 a_cat_jumps-0.mp4",
        {
            "VBench_full_info.json": [
                {"prompt_en": text, "dimension": ["color"]} for text in (DOG, CAT)
            ]
        },
    ),
    "LTX-Video-Trainer": (
        "scenes/0.mp4 scenes/1.mp4",
        {
            "dataset.json": [
                {"caption": DOG, "media_path": "scenes/0.mp4"},
                {"caption": CAT, "media_path": "scenes/1.mp4"},
            ]
        },
    ),
    "MSR-VTT": (
        "all/video0.mp4 all/video1.mp4",
        {
            "info.json": {
                "videos": [{"video_id": "video0"}],
                "sentences": [
                    {"caption": DOG, "video_id": "video0"},
                    {"caption": CAT, "video_id": "video1"},
                ],
            }
        },
    ),
    "caption folder": (
        "videos/a.mp4 videos/b.mp4",
        {"captions/a.txt": DOG, "captions/b.txt": CAT, "first/a.png": ""},
    ),
    "nested caption folder": (
        "videos/x/a.mp4 videos/y/a.mp4",
        {"texts/x/a.txt": DOG, "texts/y/a.txt": CAT},
    ),
    "JSON per clip": (
        "a.mp4 b.mp4",
        {"a.json": {"fps": 8, "prompt": DOG}, "b.json": {"prompt": CAT}},
    ),
    "folder per clip": ("x/video.mp4 y/video.mp4", {"x/caption.txt": DOG, "y/caption.txt": CAT}),
    "table per archive": (
        "one/videos/a.mp4 two/videos/a.mp4",
        {"one/list.csv": f'clip,text\na,"{DOG}"', "two/list.csv": f"clip,text\na,{CAT}"},
    ),
    "ID next to path": (
        "2.mp4 1.mp4",
        {"a.csv": csv("id,file_path,caption", "0,2.mp4,@", "1,1.mp4,@")},
    ),
    "name next to caption": ("a.mp4 b.mp4", {"a.csv": csv("name,caption", "a,@", "b,@")}),
    "subfolder column": ("x/1.mp4 y/1.mp4", {"a.csv": csv("split,id,text", "x,1,@", "y,1,@")}),
    "IDs as floats": ("011.mp4 012.mp4", {"a.csv": csv("videoid,name", "11.0,@", "12.0,@")}),
    "unknown column names": ("a.mp4 b.mp4", {"a.csv": f"Nr;Datei;Inhalt\n1;a;{DOG}\n2;b;{CAT}"}),
    "no header": ("a.mp4 b.mp4", {"a.csv": csv("", "a,@,16", "b,@,32")}),
    "unquoted commas": ("a.mp4 b.mp4", {"a.csv": f"a.mp4,{DOG}\nb.mp4,{CAT}"}),
    "title without header": ("a.mp4 b.mp4", {"a.csv": csv("My clips", "a.mp4,@", "b.mp4,@")}),
    "pandas index": ("1.mp4 0.mp4", {"a.csv": csv(",caption", "1,@", "0,@")}),
    "pandas index with named files": (
        "clip_1.mp4 clip_2.mp4",
        {"a.csv": csv(",caption", "0,@", "1,@")},
    ),
    "IDs from 1": ("1.mp4 2.mp4", {"a.csv": csv("id,caption", "1,@", "2,@")}),
    "IDs in names": ("video_1.mp4 video_2.mp4", {"a.csv": csv("id,caption", "1,@", "2,@")}),
    "IDs in padded names, in another order": (
        "x/take-007.webm x/take-003.mp4",
        {"a.csv": csv("video_id,caption", "7.0,@", "3.0,@")},
    ),
    "JSON per clip and of a failed download": (
        "1.mp4 8.mp4",
        {
            "1.json": {"caption": DOG, "fps": 8},
            "2.json": {"caption": "a fish", "fps": 8},
            "8.json": {"caption": CAT, "fps": 8},
        },
    ),
    "EvalCrafter": ("0000.mp4 0001.mp4", {"prompts.txt": f"{DOG}\n{CAT}"}),
    "UCF-101": (
        "Biking/v_Biking_g01_c01.avi Diving/v_Diving_g01_c01.avi",
        {"metadata.csv": csv("video,caption", "v_Biking_g01_c01,@", "v_Diving_g01_c01,@")},
    ),
    "numbered list": ("0.mp4 1.mp4", {"prompts.txt": f"{DOG}\n{CAT}"}),
    "one of two tables fits": (
        "a.mp4 b.mp4",
        {"val.csv": csv("file,text", "a.mp4,@", "b.mp4,@"), "train.csv": "file,text\nc.mp4,a fish"},
    ),
}


@pytest.mark.parametrize(("videos", "files"), LAYOUTS.values(), ids=LAYOUTS)
def test_layout_is_detected(tmp_path: Path, videos: str, files: Mapping[str, object]) -> None:
    dog, cat = videos.split()
    pairs = read(build(tmp_path, videos, files))
    found = {(find_video(tmp_path, key), *captions) for key, *captions in pairs}
    assert found == {(tmp_path / dog, DOG), (tmp_path / cat, CAT)}


def test_decision_is_described_with_an_example(tmp_path: Path) -> None:
    line = pair_videos(build(tmp_path, *LAYOUTS["MiraData"])).describe()
    chosen = r"miradata\.csv.*`file_path`.*`short_caption`"
    assert re.search(rf"{chosen}.*--caption-column.*`dense_caption`.*000/1\.0\.mp4.*{DOG}", line)
    assert read(tmp_path, caption_column="Dense Caption")[0] == ("clips/000/1.0.mp4", "a red dog")
    with pytest.raises(ClipError, match=r"`dense`.*clip_id, source"):
        read(tmp_path, caption_column="dense")


def test_valid_paths_need_no_folder_listing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """WebVid has 10 million files."""
    build(tmp_path, *LAYOUTS["WebVid"])
    monkeypatch.delattr("demo_t2v.data.pairing.finder.list_dataset_files")
    pairs = pair_videos(tmp_path / "videos", tmp_path / "results.csv").pairs
    assert [pair.key for pair in pairs] == ["001_050/11", "051_100/12"]


@pytest.mark.parametrize(
    ("videos", "options", "keys"),
    [
        ("v1.mp4 v2.mp4 v9.mp4", {}, ["v1.mp4", "v1.mp4", "v2.mp4"]),
        ("v2.mp4", {}, ["1", "1", "v2.mp4"]),
        ("v0.mp4 v1.mp4", {"path_column": "id"}, ["v1.mp4", "v1.mp4", "2"]),
        ("v7.mp4 v8.mp4", {}, ["1", "1", "2"]),
        ("x/v1.mp4 y/v1.mp4 y/v2.mp4", {}, ["1", "1", "2"]),
        ("v1_2.mp4 v2_1.mp4", {}, ["1", "1", "2"]),
    ],
)
def test_ids_find_the_number_in_a_name_and_keep_their_times(tmp_path, videos, options, keys):
    build(tmp_path, videos, {"a.csv": "id,text,start,end\n1,a dog,0,1\n1,a cat,1,2\n2,a car,2,3"})
    pairs = pair_videos(tmp_path, options=PairingOptions(**options)).pairs
    found = [(pair.key, *pair.captions, pair.time_range.start) for pair in pairs]
    assert found == [*zip(keys, ("a dog", "a cat", "a car"), range(3), strict=True)]


def test_partial_download_may_start_late_in_the_table(tmp_path: Path) -> None:
    rows = "".join(f"{n},v{n}.mp4,a dog\n" for n in range(1200))
    build(tmp_path, "part9/v1100.mp4", {"a.csv": f"video_id,clip,caption\n{rows}"})
    assert read(tmp_path)[1099:1101] == [("v1099.mp4", "a dog"), ("part9/v1100.mp4", "a dog")]


@pytest.mark.parametrize(
    ("videos", "files", "message", "options"),
    [
        (
            "a.mp4 b.mp4",
            {"a.csv": "source,target,text\na.mp4,b.mp4,x"},
            r"\(`source`, `target`\).*--path-column",
            {"path_column": "target"},
        ),
        (
            "1.mp4 2.mp4",
            {"a.csv": "id,clip,text\n1,2.mp4,x\n2,1.mp4,y"},
            r"\(`id`, `clip`\).*--path-column",
            {"path_column": "clip"},
        ),
        (
            "0.mp4 1.mp4 2.mp4",
            {"a.csv": "id,text\n1,a dog\n2,a cat\n3,a car"},
            "--path-column",
            {"path_column": "id"},
        ),
        (
            "video_0.mp4 video_1.mp4",
            {"a.csv": "id,text\n1,a dog\n2,a cat"},
            r"video_0\.mp4.*--path-column",
            {"path_column": "id"},
        ),
        (
            "001.mp4 002.mp4",
            {"a.csv": "videoid,text\n0,a dog\n1,a cat"},
            "--path-column",
            {"path_column": "videoid"},
        ),
        (
            "a.mp4",
            {"a.csv": "video,en,de\na.mp4,a dog,ein Hund"},
            r"\(`en`, `de`\).*--caption-column",
            {"caption_column": "de"},
        ),
        (
            "a.mp4 b.mp4",
            {"a.csv": "file,text\na,x", "b.csv": "file,text\nb,y"},
            r"tables \(a.csv, b.csv\).*--captions",
            {"table": "b.csv"},
        ),
        (
            "x/a.mp4 y/a.mp4",
            {"a.csv": "file,text\na.mp4,x"},
            r"a\.csv: `a.mp4` .*x/a.mp4, y/a.mp4",
            None,
        ),
        (
            "x/a.mp4 y/a.mp4",
            {"captions/a.txt": "x"},
            "captions/a.txt .*x/a.mp4 .*y/a.mp4",
            None,
        ),
        (
            "videos/a.mp4",
            {"en/a.txt": "x", "de/a.txt": "y"},
            "videos/a.mp4 .*de/a.txt, en/a.txt",
            None,
        ),
    ],
)
def test_ambiguous_layout_names_the_fix(
    tmp_path: Path, videos: str, files: Mapping[str, str], message: str, options: dict | None
) -> None:
    with pytest.raises(AmbiguityError, match=message):
        read(build(tmp_path, videos, files))
    assert options is None or read(tmp_path, **options)


@pytest.mark.parametrize("videos", ["1.mp4 2.mp4", "0.mp4 1.mp4 2.mp4 3.mp4", "1.mp4 2.mp4 9.mp4"])
def test_ids_decide_if_the_row_positions_do_not_fit(tmp_path: Path, videos: str) -> None:
    build(tmp_path, videos, {"a.csv": "id,text\n1,a dog\n2,a cat\n3,a car"})
    assert read(tmp_path) == [("1", "a dog"), ("2", "a cat"), ("3", "a car")]


def test_conventional_columns_keep_their_precedence(tmp_path: Path) -> None:
    """These tables loaded in version 0.5, and must give the same clips."""
    table = csv(",video,control,caption,motion", "0,a.mp4,c.mp4,@,0.5", "1,b.mp4,d.mp4,@,1.5")
    build(tmp_path, "a.mp4 rejected/b.mp4 c.mp4 d.mp4 0.mp4 1.mp4", {"a.csv": table})
    pairs = [pair.drop_origin() for pair in pair_videos(tmp_path).pairs]
    assert pairs == [Pair("a.mp4", (DOG,)), Pair("b.mp4", (CAT,))]
    assert "--path-column selects `control`" in pair_videos(tmp_path).describe()


def test_first_caption_may_span_lines(tmp_path: Path) -> None:
    build(tmp_path, "a.mp4", {"a.csv": 'clip,text,fps\na.mp4,"a dog\nruns, slowly",8\nb.mp4,x,8'})
    assert read(tmp_path)[0] == ("a.mp4", "a dog\nruns, slowly")


def test_lists_of_different_lengths_are_rejected(tmp_path: Path) -> None:
    build(tmp_path, "a.mp4 b.mp4", {"videos.txt": "a.mp4\nb.mp4", "prompt.txt": f"{DOG}\n\n"})
    with pytest.raises(ClipError, match=r"videos\.txt .* 2 .*prompt\.txt .* 1 "):
        read(tmp_path)


def test_video_lists_of_equal_length_are_chosen_by_name(tmp_path: Path) -> None:
    files = {"train_videos.txt": "b.mp4\na.mp4", "val_videos.txt": "c.mp4\nd.mp4"}
    files |= {f"{split}prompts.txt": f"{DOG}\n{CAT}" for split in ("train_", "val_", "")}
    build(tmp_path, "a.mp4 b.mp4 c.mp4 d.mp4", files)
    assert read(tmp_path, "train_prompts.txt") == [("b.mp4", DOG), ("a.mp4", CAT)]
    assert read(tmp_path, "val_prompts.txt") == [("c.mp4", DOG), ("d.mp4", CAT)]
    with pytest.raises(AmbiguityError, match=r"train_videos.txt and .*val_videos.txt\. Move"):
        read(tmp_path, "prompts.txt")
    (tmp_path / "unused").mkdir()
    (tmp_path / "train_videos.txt").rename(tmp_path / "unused/train_videos.txt")
    assert read(tmp_path, "prompts.txt") == [("c.mp4", DOG), ("d.mp4", CAT)]


def test_table_that_names_few_files_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    read(build(tmp_path, "a.mp4 b.mp4 c.mp4", {"a.csv": "file,text\na.mp4,a dog"}))
    assert re.search(r"a\.csv .* 1 of the 3 .*--captions", caplog.text)


def test_table_that_names_no_file_fails_at_once(tmp_path: Path) -> None:
    build(tmp_path, "other.mp4", {"metadata.csv": csv("file_name,text", "a.mp4,@", "b.mp4,@")})
    clips = VideoClips(tmp_path, tmp_path)
    for use in (clips.describe_missing, lambda: clips.clip(0, 0)):
        with pytest.raises(
            ClipError, match=rf"2 of 2 videos are missing .*tried {re.escape(str(tmp_path))}.a.mp4"
        ):
            use()


@pytest.mark.parametrize(
    ("cell", "captions"),
    [
        ("""['a dog', "it's red"]""", ("a dog", "it's red")),
        ("['a dog'\n 'a cat']", ("a dog", "a cat")),  # printed by NumPy
        (r'["\ud83d\udc36 \"runs\"", " "]', ('\U0001f436 "runs"',)),
        ([{"caption": "a dog"}, None], ("a dog",)),
        ("[]", ()),
        ("[slow motion] a dog [4K]", ("[slow motion] a dog [4K]",)),
    ],
)
def test_caption_lists_are_parsed(cell: object, captions: tuple[str, ...]) -> None:
    assert parse_captions(cell) == captions


def test_one_caption_is_sampled_per_epoch(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in "ab":
        write_numbered(tmp_path / f"{name}.mp4", 4, 10)
    rows = {"video": ["a.mp4", "b.mp4"], "caption": [[DOG, CAT], []]}
    parquet.write_table(pyarrow.table(rows), tmp_path / "metadata.parquet")
    first, second = (VideoClips(tmp_path, tmp_path, **SMALL) for _ in range(2))
    captions = [first.clip(0, seed).caption for seed in range(8)]
    assert {*captions} == {DOG, CAT}
    assert captions == [second.clip(0, seed).caption for seed in range(8)]
    assert re.search(r"metadata\.parquet: .*empty .*b\.mp4", caplog.text)


@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.parametrize(
    "caption", ["It reads@ “Open”\n\nA pan", 'A "sign"\n«Open»\nor@ “Shut”@ red']
)
def test_curly_quotes_inside_a_quoted_cell_are_text(
    tmp_path: Path, delimiter: str, caption: str
) -> None:
    escaped = caption.replace('"', '""')
    table = f'file@tag@caption@note\na.mp4@“x@y”@"{escaped}"@“x@y”\nb.mp4@@“{DOG}”@\n'
    build(tmp_path, "a.mp4 b.mp4", {"captions.csv": table.replace("@", delimiter)})
    assert read(tmp_path) == [("a.mp4", caption.replace("@", delimiter)), ("b.mp4", DOG)]


def build_long_table(folder: Path, videos: str, prefix: str, last: str) -> None:
    """Write a table whose sampled rows are all in the folder `prefix`, followed by `last`."""
    rows = [f"{prefix}/{number}.mp4,a bird" for number in range(SAMPLE_ROWS)]
    build(folder, videos, {"captions.csv": "\n".join(["file,caption", *rows, f"{last},{CAT}"])})


@pytest.mark.parametrize(
    ("video", "prefix", "last"),
    [
        ("val/0.mp4", "train", "val/0.mp4"),
        ("val/0.mp4", "D:/data/train", "D:/data/val/0.mp4"),
        ("more/val/0.mp4", "train", "more/val/0.mp4"),
    ],
)
def test_rows_of_two_folders_cannot_share_a_video(
    tmp_path: Path, video: str, prefix: str, last: str
) -> None:
    build_long_table(tmp_path, video, prefix, last)
    with pytest.raises(AmbiguityError, match=r"train` and in `.*val` match the same videos"):
        read(tmp_path)
    with pytest.raises(AmbiguityError):  # in evaluation
        list(pair_videos(tmp_path, clips=[video]).pairs)
    build(tmp_path, "", {"captions.csv": f"file,caption\n{last},{CAT}"})
    assert read(tmp_path) == [(video, CAT)]


@pytest.mark.parametrize(
    ("last", "video"), [("other/a.mp4", "a.mp4"), ("train\\0", "0.mp4"), ("val/0.mp4", "val/0.mp4")]
)
def test_long_table_may_come_from_another_machine(tmp_path: Path, last: str, video: str) -> None:
    build_long_table(tmp_path, f"0.mp4 {video}", "train", last)
    pairs = read(tmp_path)
    assert (pairs[0], pairs[-1]) == (("0.mp4", "a bird"), (video, CAT))


@pytest.mark.parametrize("names", [("0", "1"), ("clip_01", "clip_02")])
def test_numbers_that_restart_in_each_folder_are_rejected(
    tmp_path: Path, names: tuple[str, str]
) -> None:
    videos = " ".join(f"{folder}/{name}.mp4" for folder in "xy" for name in names)
    build(tmp_path, videos, {"captions.txt": f"{DOG}\n{CAT}\na bird sings\na fish swims"})
    with pytest.raises(ClipError, match="Add a column of paths"):
        read(tmp_path)


def test_numbers_may_restart_if_the_captions_do(tmp_path: Path) -> None:
    build(tmp_path, "x/0.mp4 x/1.mp4 y/0.mp4 y/1.mp4", {"captions.txt": f"{DOG}\n{CAT}\n" * 2})
    assert [caption for _, caption in read(tmp_path)] == [DOG, CAT] * 2


def test_folders_of_different_sizes_may_share_one_caption(tmp_path: Path) -> None:
    build(tmp_path, "x/0.mp4 x/1.mp4 y/0.mp4", {"captions.txt": f"{DOG}\n" * 3})
    assert [caption for _, caption in read(tmp_path)] == [DOG] * 3


def test_content_and_motion_make_up_a_missing_caption(tmp_path: Path) -> None:
    build(tmp_path, "a.mp4", {"a.csv": "file,content,motion\na.mp4,a dog,runs"})
    pairs = [pair.drop_origin() for pair in pair_videos(tmp_path).pairs]
    assert pairs == [Pair("a.mp4", ("a dog runs",), "a dog", "runs")]


@pytest.mark.parametrize(
    "files",
    [
        {"shot.1.txt": DOG},
        {"shot.1/caption.txt": DOG},
        {"captions/shot.1.txt": DOG},
        {"manifest.jsonl": {"id": "1", "prompt": DOG, "motion": "runs", "file": "shot.1"}},
    ],
)
def test_captioned_folder_of_frames_is_one_clip(tmp_path: Path, files: Mapping[str, str]) -> None:
    frames = np.arange(0, 240, 20, dtype=np.uint8)[:, None, None, None] + np.zeros(
        (32, 64, 3), "u1"
    )
    write_video(frames, tmp_path / "shot.1", 8, "png")
    clips = VideoClips(build(tmp_path, "", files), tmp_path, **SMALL, multiple=8, split=True)
    assert (len(clips), clips.describe_missing(), clips.count_segments(0)) == (1, None, 4)
    clip = clips.clip(0, 0, 1)
    assert (clip.key, clip.caption, clip.frames.shape) == ("shot.1", DOG, (4, 24, 40, 3))
    assert np.diff(clip.frames[:, 0, 0, 0]).tolist() == [20] * 3


def test_images_with_their_own_captions_stay_images(tmp_path: Path) -> None:
    build(tmp_path, "x/1.jpg x/2.jpg", {})
    with pytest.raises(ClipError, match=r" x\.txt"):
        read(tmp_path)
    assert read(build(tmp_path, "", {"x.txt": "a film"})) == [("x", "a film")]
    with pytest.raises(ClipError, match=r"1 of 2 .*x/2\.jpg"):
        read(build(tmp_path, "", {"x/1.txt": DOG}))
    assert read(build(tmp_path, "", {"x/2.txt": CAT})) == [("x/1.jpg", DOG), ("x/2.jpg", CAT)]


def test_replaced_jpeg_frame_changes_the_clip_version(tmp_path: Path) -> None:
    build(tmp_path, "x/1.jpg x/2.jpg", {"x.txt": DOG})
    before = VideoClips(tmp_path, tmp_path).get_file_stats(range(1)), hash_clip(tmp_path / "x")
    Image.new("RGB", (8, 8)).save(tmp_path / "x/2.jpg")
    assert VideoClips(tmp_path, tmp_path).get_file_stats(range(1)) != before[0]
    assert hash_clip(tmp_path / "x") != before[1]


def test_learn_motion_accepts_a_dataset_folder(tmp_path: Path) -> None:
    table = "file,content,motion\na.mp4,a dog,runs\nb,a dog,runs fast"
    build(tmp_path, "a.mp4 a.png b/0.png b/1.png", {"a.csv": table})
    clips = [tmp_path / "a.mp4", tmp_path / "b"]
    whole = [(clip, None) for clip in clips]
    assert resolve_motion_clips([tmp_path], None) == (whole, "a dog")
    assert resolve_motion_clips([tmp_path], "a cat") == (whole, "a cat")
    assert resolve_motion_clips(clips, None) == (whole, None)


def test_shards_keep_caption_lists_and_motion_captions(tmp_path: Path) -> None:
    write_numbered(tmp_path / "a.mp4", 4, 10)
    build(tmp_path, "", {"a.json": {"caption": [DOG, CAT], "content": "a pet", "motion": "moves"}})
    write_shards(VideoClips(tmp_path, tmp_path), tmp_path / "shards")
    stream = ShardedClips(tmp_path / "shards", **SMALL)
    found = {(clip.caption, clip.content, clip.motion) for _ in range(6) for clip in stream}
    assert found == {(DOG, "a pet", "moves"), (CAT, "a pet", "moves")}


def write_code_page(folder: Path, name: str, text: str) -> None:
    (folder / name).write_bytes(text.encode("cp1252"))


@pytest.mark.parametrize("options", [{}, {"default_caption": "x"}])
@pytest.mark.parametrize(
    ("name", "text", "files"),
    [
        ("train.csv", "file,text\na.mp4,un café", {"val.csv": "file,text\nb.mp4,x"}),
        ("list.txt", "a.mp4|||x\nb.mp4|||un café", {}),
        ("videos.txt", "b.mp4\né.mp4", {"prompts.txt": "a\nb"}),
    ],
)
def test_table_in_a_code_page_is_not_passed_over(tmp_path, name, text, files, options):
    write_code_page(build(tmp_path, "a.mp4 b.mp4", files), name, text)
    with pytest.raises(AmbiguityError, match=rf"{name}, line 2: .*UTF-8"):
        read(tmp_path, **options)


def test_other_text_in_a_code_page_is_ignored(tmp_path):
    build(tmp_path, "0.mp4", {"texts/prompts.txt": DOG})
    for name in ("README.txt", "texts/README.txt"):
        write_code_page(tmp_path, name, "Mes vidéos")
    assert read(tmp_path) == [("0.mp4", DOG)]


@pytest.mark.parametrize("default", [None, "x"])
@pytest.mark.parametrize(("extension", "template"), [("txt", "{}"), ("json", '{{"text": "{}"}}')])
@pytest.mark.parametrize("others", ["", "d.mp4", "labels/train.csv"])
def test_undecodable_caption_files_stop_training(tmp_path, extension, template, default, others):
    build(tmp_path, "a.mp4 b.mp4 c.mp4", {others: "file,text\na.mp4,x"} if others else {})
    for name, text in zip("abc", ("é", "dog", "è"), strict=True):
        write_code_page(tmp_path, f"{name}.{extension}", template.format(text))
    message = rf"2 of 3 caption files \(a.{extension}, c.{extension}\).*line 1.*UTF-8"
    with pytest.raises(ClipError, match=message):
        VideoClips(tmp_path, tmp_path, default_caption=default, max_bad_share=1)


def test_table_does_not_replace_undecodable_caption_files(tmp_path):
    build(tmp_path, "a.mp4", {"metadata.csv": "file,text\na.mp4,old"})
    write_code_page(tmp_path, "a.txt", "un café")
    with pytest.raises(ClipError, match="UTF-8"):
        read(tmp_path)
    assert read(tmp_path, "metadata.csv") == [("a.mp4", "old")]


def test_evaluation_skips_undecodable_caption_files(tmp_path, caplog):
    write_code_page(build(tmp_path, "a.mp4 b.mp4", {"b.txt": DOG}), "a.txt", "un café")
    pairing = pair_videos(tmp_path, clips=["a.mp4", "b.mp4"])
    assert [(pair.key, *pair.captions) for pair in pairing.pairs] == [("b.mp4", DOG)]
    assert "Skipping 1 of 2 caption files (a.txt)" in caplog.text


SHOT = {"shot_type": "wide shot", "content": DOG}


@pytest.mark.parametrize("options", [{}, {"default_caption": "x"}])
@pytest.mark.parametrize(
    ("files", "captions"),
    [
        ({"t.jsonl": {"clip_id": "a.mp4", "caption": SHOT, "voiceover": "Hi all"}}, [DOG]),
        ({"t.json": [{"video": "a.mp4", "captions": [SHOT, {"content": CAT}]}]}, [DOG, CAT]),
        ({"a.json": {"caption": {"text": ""} | SHOT}}, [DOG]),
        ({"t.csv": f'file,caption\na.mp4,"{SHOT}"'}, [DOG]),
        ({"t.csv": f'file,caption\na.mp4,"{[SHOT]}"'}, [DOG]),
        ({"a.txt": "{style} a content cat"}, ["{style} a content cat"]),
        ({"t.csv": "video,caption\na.mp4,{'caption': 'a dog'}"}, ["a dog"]),
        ({"a.txt": '{"mood": "content"}'}, ['{"mood": "content"}']),
        (
            {
                "t.json": [
                    {"file": "a.mp4", "about": DOG, "chat": [{"role": "user", "content": CAT}]}
                ]
            },
            [DOG],
        ),
    ],
)
def test_caption_objects_give_their_content(tmp_path, files, captions, options):
    assert read(build(tmp_path, "a.mp4", files), **options) == [("a.mp4", *captions)]


def test_first_row_with_a_list_of_caption_objects_is_kept(tmp_path):
    """ShareGPT4Video has such rows."""
    rows = [{"video_id": key, "captions": [{"idx": "1", "content": DOG}]} for key in "ab"]
    folder = build(tmp_path, "a.mp4 b.mp4", {"t.jsonl": "\n".join(map(json.dumps, rows))})
    assert read(folder) == [("a", DOG), ("b", DOG)]


def test_class_numbers_of_a_split_are_never_captions(tmp_path):
    split = "Biking/v_1.avi 11\nDiving/v_2.avi 26\n"
    build(tmp_path, "Biking/v_1.avi Diving/v_2.avi", {"trainlist01.txt": split})
    with pytest.raises(ClipError, match="2 of 2 clips have no caption"):
        VideoClips(tmp_path, tmp_path)
    (tmp_path / "trainlist01.txt").write_text(split.replace(" ", " route "), encoding="utf-8")
    assert VideoClips(tmp_path, tmp_path).get_video(0)[2] == "route 11"


@pytest.mark.parametrize(
    ("files", "key", "found"),
    [
        ("3.webm", "3", "3.webm"),
        ("3.MOV 3.gif", "3", "3.MOV"),
        ("3.webm 3.mp4", "3", "3.mp4"),
        ("3.jpg 3.mp4.part", "3", None),
        ("3.gif", "3.mp4", None),
    ],
)
def test_bare_id_finds_any_video_format(tmp_path, files, key, found):
    build(tmp_path, f"1.mp4 {files}", {"a.csv": csv("videoid,name", "1,@", f"{key},@")})
    clips = VideoClips(tmp_path / "a.csv", tmp_path)
    assert clips.is_missing(1) == (found is None)
    assert found is None or clips.get_video(1)[1].samefile(tmp_path / found)
