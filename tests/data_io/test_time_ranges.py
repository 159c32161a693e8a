"""Tables with start and end times give clips from inside each range."""

import json
import shutil
from contextlib import nullcontext
from fractions import Fraction
from unittest.mock import patch

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.decoded import DecodedClips, decode_videos
from demo_t2v.data.clips.range_cuts import parse_range
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.data.pairing import pair_videos
from demo_t2v.data.video import write_video

SIZE = {"frames": 4, "fps": 8, "resolution": 16}
SCENES = {"night": range(24), "day": range(24, 60)}


@pytest.fixture
def open_table(tmp_path):
    """`film.mp4` lasts 7.5 s at 8 fps, and the brightness of a frame tells its index."""
    frames = np.arange(0, 240, 4, dtype=np.uint8)[:, None, None, None] + np.zeros((16, 16, 3), "u1")
    write_video(frames, tmp_path / "film.mp4", 8)

    def open_text(text, **options):
        (tmp_path / "table.csv").write_text(text.replace(" / ", "\n").replace("@", "film.mp4"))
        return VideoClips(tmp_path / "table.csv", tmp_path, **SIZE, **options)

    return open_text


def find_frames(clips):
    """Return the indices of the frames that the clips of each caption show."""
    found = {}
    for clip in clips:
        found.setdefault(clip.caption, set()).update(round(f.mean() / 4) for f in clip.frames)
    return found


def sample(source, seeds=12):
    return find_frames(source.clip(row, n) for row in range(len(source)) for n in range(seeds))


def assert_own_scenes(found):
    assert found.keys() == SCENES.keys()
    assert all(found[name] <= {*SCENES[name]} for name in found)


TABLES = [
    "file,start_time,end_time,caption / @,0,3,night / @,3,7.5,day",
    "file,Start,End,caption / @,,0:03,night / @,00:00:03.0,,day",
    "file;begin;end;caption / @;0;2,9;night / @;3,1;9;day",
    "file,start,end,caption / @,1e-05,3.0E+00,night / @,3.0E+00,7.5s,day",
    "file,start_frame,end_frame,caption / @,0,24,night / @,24,60,day",
    "file,start_ms,end_ms,caption / @,0,3000,night / @,3000,7500,day",
    "file,Start (ms),End (ms),caption / @,0,3000,night / @,3000,7500,day",
    "file,startMsec,endMsec,caption / @,0,3000,night / @,3000,7500,day",
    "file,STARTFRAME,STOPFRAME,caption / @,0,24,night / @,24,60,day",
    "file,start_frame_idx,end_frame_idx,caption / @,0,24,night / @,24,60,day",
    "file,start (mm:ss),end (mm:ss),caption / @,0:00,0:03,night / @,0:03,0:07,day",
    "file,start_in_seconds,end_in_seconds,caption / @,0,3,night / @,3,7.5,day",
    "file,orig_start_time,orig_end_time,caption / @,0,3,night / @,3,7.5,day",
    "file,clip_start,clip_end,caption / @,0,3,night / @,3,7.5,day",
    "file,narration_start_sec,narration_end_sec,caption / @,0,3,night / @,3,7.5,day",
    "file,timestamp,caption / @,0:00-0:03,night / @,0:03-0:07,day",
    'file,cut,caption / @,"[0, 24]",night / @,"[24, 60]",day',
    'file,duration,ts,caption / @,7.5,"[0.0, 3.0]",night / @,7.5,"[3.0, 7.5]",day',
    "file,start,duration,caption / @,0,3,night / @,0:03,4.5,day",
    "file,start_ms,duration_ms,caption / @,0,3000,night / @,3000,4500,day",
    "file,start,end,duration,caption / @,0,3,7.5,night / @,3,7.5,7.5,day",
    "file,timestamp,caption / @,0 s to 3 s,night / @,3s to 7s,day",
    "file;timestamp;caption / @;0:00:00,000 --> 0:00:02,900;night / @;3,1-7,5;day",
    "file,timestamp,caption / @,['0:00' '0:03'],night / @,3 -7,day",
    "file,timestamp,caption / @,[0. 3.],night / @,[3.  7.5],day",
    """video,timestamp,text / film,"[['0:00', '0:03'], ['0:03', '0:07']]",['night' 'day']""",
    "file,start,end,text / @,\"[0, 3]\",\"[3, 7.5]\",['night' 'day']",
    'file,cut,caption / @,"[0, 24]",night / @,"[24, -1]",day',
    "file,start,end,start_frame,end_frame,caption / @,0,3,,,night / @,,,24,60,day",
]


@pytest.mark.parametrize("table", TABLES)
def test_clips_come_from_their_range(open_table, table):
    assert_own_scenes(sample(open_table(table)))


def test_segments_buckets_decoded_clips_and_shards_keep_the_ranges(open_table, tmp_path):
    found = sample(SegmentedClips(open_table(TABLES[0], split=True, lengths=[2])), 4)
    assert_own_scenes(found)
    assert len(found["day"]) > 30
    videos = open_table(TABLES[0])
    decode_videos(videos, tmp_path / "decoded")
    assert_own_scenes(sample(DecodedClips(tmp_path / "decoded", videos.sampling)))
    write_shards(videos, tmp_path / "shards")
    stream = ShardedClips(tmp_path / "shards", **SIZE)
    assert_own_scenes(find_frames(clip for _ in range(6) for clip in stream))


@pytest.mark.parametrize(
    ("times", "frames"),
    [
        ("2,4", range(16, 32)),
        ("6,8", range(48, 60)),
        ("2,9.5", range(60)),  # the clip is already cut
        ("2,9.3", range(60)),
        ("5,15", range(60)),
        ("600,609", range(60)),  # within 25%
        ("600,606.2", range(60)),
        ("1,7", range(8, 56)),  # within 25%, but inside the video
        ("1.5,7.8", range(12, 60)),  # the end is only rounded up
        ("6,10", range(48, 60)),
        (",", range(60)),
        ("NA,NA", range(60)),
        ("0,-1", range(60)),
        (",3", range(24)),
        ("-0.007,3", range(24)),
        (".5,3", range(4, 24)),
        ("3,nan", range(24, 60)),
        ("3,-1", range(24, 60)),
    ],
)
def test_single_range_applies_unless_the_clip_is_already_cut(open_table, times, frames):
    videos = open_table(f"file,start,end,caption / @,{times},day")
    assert videos.read_metadata(0).frames == len(frames)
    assert sample(videos)["day"] <= {*frames}


@pytest.mark.parametrize("times", ["600,603", "600,611", "100,132", "600,", "0,0"])
def test_range_outside_its_video_is_no_evidence_of_a_cut(open_table, times):
    with pytest.raises(ClipError, match="empty or outside"):
        open_table(f"file,start,end,caption / @,{times},day").check_videos()


@pytest.mark.parametrize(
    ("others", "option", "frames"),
    [
        (["600,607.5"] * 4, None, [60, 60, 16]),
        (["600,607.5"] * 4, "start,end:s", [None, 12, 16]),
        (["600,607.5"] * 3, None, [None, 12, 16]),  # only half are cut
        (["600,607.5", "600,609", "1,8.5", "30,36.5", "0,7.5"], None, [60, 60, 16]),
        (["0,7.5"] * 4, None, [None, 12, 16]),  # uncut videos have such ranges too
    ],
)
def test_range_past_its_video_counts_as_cut_if_most_videos_are(
    open_table, tmp_path, others, option, frames
):
    rows = ["600,630", "6,9", "2,4", *others]
    for number in range(len(rows)):
        shutil.copy(tmp_path / "film.mp4", tmp_path / f"{number}.mp4")
    lines = [f"{number}.mp4,{times},clip {number}" for number, times in enumerate(rows)]
    table = " / ".join(["file,start,end,caption", *lines, "gone.mp4,1,2,a"])
    videos = open_table(table, time_columns=option, max_bad_share=1)
    for row, count in enumerate(frames):
        with pytest.raises(VideoError) if count is None else nullcontext():
            assert videos.read_metadata(row).frames == count
    write_shards(videos, tmp_path / "shards")
    packed = find_frames(ShardedClips(tmp_path / "shards", **SIZE))
    assert ("clip 0" in packed) == (frames[0] is not None)
    assert packed["clip 2"] <= {*range(16, 32)}


@pytest.mark.parametrize(
    ("stored", "frames"),
    [
        ("[600, 603, false, false]", range(60)),
        ("[5, 8.5, false, false]", range(40, 60)),
        ("[5, 15, false, false, true]", range(40, 60)),
    ],
)
def test_samples_of_older_shards_keep_their_frames(stored, frames):
    assert parse_range(stored).locate(60, Fraction(8)) == frames


@pytest.mark.parametrize("times", ["20,30", "5,4", "soon,4"])
def test_row_with_an_impossible_range_is_a_bad_clip(open_table, times):
    videos = open_table(f"file,start,end,caption / @,{times},day / @,0,3,night", max_bad_share=0.5)
    assert videos.clip(0, 0).caption == "night"
    ((name, reason),) = videos.bad.reasons.items()
    assert name.startswith("film.mp4")
    assert "time range" in reason


@pytest.mark.parametrize("default", [None, "x"])
@pytest.mark.parametrize(
    ("columns", "cells"),
    [
        *(
            ("start;end", cells)
            for cells in ("00:00:02:00;00:00:04:00", "0m2s;0m4s", "2 sec;4 sec")
        ),
        *(
            ("start;end", cells)
            for cells in ("2;#REF!", "#N/A;#N/A", "-1;-1", "2;-10", "-2;4", "1m;2m")
        ),
        ("start;end", "2000ms;4000ms"),
        ("start;end", "2;2"),
        ("start;duration", "2;PT2S"),
        ("start_ms;end_ms", "2,000;4,000"),
        ("start_frame;end_frame", "0:02;0:30"),
        *(("timestamp", cell) for cell in ("0m2s-0m4s", "00:00:02:00-00:00:04:00", "from 2 to 4")),
        *(("cut", cell) for cell in ("[-8, 30]", "[8 -30]", "{'start': 8, 'end': 30}")),
    ],
)
def test_only_range_of_a_video_is_not_ignored_if_unreadable(open_table, columns, cells, default):
    videos = open_table(f"file;{columns};caption / @;{cells};day", default_caption=default)
    with pytest.raises(ClipError, match=r"film\.mp4.*time range"):
        videos.clip(0, 0)


@pytest.mark.parametrize("cell", ["[0, -1]", "[ 0 -1]", "(0.0,-1.0)", "['0', '-1']"])
@pytest.mark.parametrize("column", ["scene_cut", "cut"])
def test_zero_to_minus_one_is_the_whole_video(open_table, column, cell):
    videos = open_table(f"file;{column};caption / @;{cell};all / @;[0, 4];night")
    assert videos.read_metadata(0).frames == 60
    assert videos.read_metadata(1).frames < 60


@pytest.mark.parametrize(
    ("columns", "cells", "frames"),
    [
        ("start,duration", "2,2", 16),
        ("start_time,duration", "2,7.5", 60),  # the clip is already cut
        ("start_time,duration", "600,7", 60),
        ("start_time,duration", "2024-05-01 10:00,3", 60),
        ("start_time,duration", ",3", 60),
        ("duration", "3", 60),
        ("start_time,duration", "-0.007000,7.5", 60),  # as ffprobe reports them
        ("start_time,duration", "0.000000,N/A", 60),
        ("start,duration", "2,-1", 44),
    ],
)
def test_duration_needs_a_start_column_and_no_end_column(open_table, columns, cells, frames):
    assert open_table(f"file,{columns},caption / @,{cells},day").read_metadata(0).frames == frames


@pytest.mark.parametrize(
    "date",
    [
        *("2024-05-01T10:00:00Z", "5/1/2024 10:00", "01.05.24", "May 1 2024", "1714557600"),
        *("9:30 AM", "2019-03", "14:32:10Z", "14:32:10+02:00"),
    ],
)
def test_rows_with_dates_are_used_whole_unless_other_rows_have_ranges(open_table, date):
    dated = f"file,start,end,caption / @,{date},{date},day"
    assert open_table(dated).read_metadata(0).frames == 60
    assert open_table(f"{dated} / @,0,3,night").has_unreadable_range(0)


@pytest.mark.parametrize(
    "table",
    [
        "timestamp / @,a,20-24 / @,b,9-Apr",
        "timestamp / @,a,20-24 / @,b,2027-04-09 00:00:00",
        f"timestamp{' / @,a,' * 1000} / @,a,20-24 / @,b,4/9/2027",
        "start,end / @,a,1900-01-01 00:00:02,1900-01-01 00:00:04",
        "start,end / @,a,1/0/1900 0:00:02,1/0/1900 0:00:04",
        "start,duration / @,a,30.12.1899 00:00:02,2",
        "timestamp / @,a,1899-12-31T00:00:02",
    ],
    ids=lambda table: table[-40:],
)
def test_time_that_became_a_date_makes_its_row_unusable(open_table, table):
    videos = open_table(f"file,caption,{table}")
    with pytest.raises(ClipError, match="format the column as text"):
        videos.get_video(len(videos) - 1)


@pytest.mark.parametrize(
    ("columns", "blank", "cells"),
    [
        ("start,end", ",", "0,3"),
        ("start_time,end_time", "NA,NA", "0,3"),
        ("start_time,duration", ",2", "0,3"),
        ("timestamp", "", "0-3"),
        ("segment", "whole", "0-3"),
    ],
)
def test_times_after_the_sampled_rows_are_read(open_table, columns, blank, cells):
    videos = open_table(f"file,{columns},caption{f' / @,{blank},all' * 1000} / @,{cells},night")
    assert [videos.read_metadata(row).frames for row in (0, 1000)] == [60, 24]


@pytest.mark.parametrize("option", [None, "start,end:s"])
def test_keys_after_the_sampled_records_are_read(open_table, option):
    records = [{"file": "@", "caption": "all"}] * 1000
    records.append(records[0] | {"start": 0, "end": 3})
    videos = open_table("\n".join(map(json.dumps, records)), time_columns=option)
    assert [videos.read_metadata(row).frames for row in (0, 1000)] == [60, 24]


@pytest.mark.parametrize("cell", ["0m2s-0m4s", "2", "[-8, 30]", "soon", "[1, 2, 4, 6]"])
def test_faulty_cell_in_a_column_of_ranges_makes_its_row_unusable(open_table, cell):
    videos = open_table(f"file;timestamp;caption / @;{cell};day / @;0-3;night")
    assert [videos.has_unreadable_range(row) for row in (0, 1)] == [True, False]


@pytest.mark.parametrize(("unreadable", "is_refused"), [(1, False), (3, True)])
def test_each_range_of_a_video_counts_separately(open_table, unreadable, is_refused):
    rows = [f"@,0,{2 + n / 10}{' sec' * (n < unreadable)},day" for n in range(20)]
    videos = open_table(" / ".join(["file,start,end,caption", *rows]))
    message = r"3 of 20 .*film\.mp4 in row 2 .*'2\.1 sec' in `end`"
    with pytest.raises(ClipError, match=message) if is_refused else nullcontext():
        videos.check_videos()


def test_unreadable_range_of_a_missing_video_does_not_count(open_table):
    videos = open_table("file,start,end,caption / @,0,3,night / gone.mp4,soon,4,day")
    assert len(videos.check_videos()) == 1
    assert videos.clip(1, 0).caption == "night"


@pytest.mark.parametrize(
    ("option", "columns", "night", "day"),
    [
        ("a,b:s", "a;b", "0;3", "0:03;-1"),
        ("In Point, Out Point:ms", "in_point;out-point", "0;3000", "3000;7500"),
        ("a,b:us", "a;b", "0;3000000", "3000000;7500000000"),
        ("a+b:frames", "a;b", "0;24", "24;12"),
        ("a,frames:frames", "a;frames", "0;24", "24;60"),
        ("a:frames", "a", "0:24", "24:-1"),
        ("a:s", "a", "0:3", "3:07"),
        ("a:s", "a", "['0:00', '0:03']", "0:03-0:07"),
        ("a:s", "a", "{'start_sec': 0, 'end_sec': 3}", "{'end': '0:07', 'start': '0:03'}"),
        ("a:s", "start;end;a", "3;7;0-3", "0;3;3-7"),
    ],
)
def test_declared_columns_are_read(open_table, option, columns, night, day):
    table = f"file;{columns};caption / @;{night};night / @;{day};day"
    assert_own_scenes(sample(open_table(table, time_columns=option), 3))


@pytest.mark.parametrize(
    ("unit", "ranges"),
    [("s", [[0, 3], [3, 7]]), ("frames", ["0:24", "24:60"]), ("s", ["0:3", "3:7"])],
)
def test_declared_list_has_one_range_per_caption(open_table, unit, ranges):
    record = json.dumps({"file": "@", "clips": ranges, "caption": [*SCENES]})
    assert_own_scenes(sample(open_table(record, time_columns=f"clips:{unit}"), 3))


@pytest.mark.parametrize(
    ("times", "frames"), [("600,607.4", 60), ("5,15", 20), ("600,603", None), ("0,0", None)]
)
def test_declared_range_counts_as_cut_only_if_as_long_as_the_video(
    open_table, tmp_path, times, frames
):
    videos = open_table(f"file,start,end,caption / @,{times},day", time_columns="start,end:s")
    if frames is None:
        with pytest.raises(ClipError, match="empty or outside"):
            videos.check_videos()
        return
    assert videos.read_metadata(0).frames == frames
    with patch("demo_t2v.data.clips.range_cuts.cut_video", return_value=()):  # stored whole
        write_shards(videos, tmp_path / "shards")
    stream = ShardedClips(tmp_path / "shards", **SIZE)
    assert min(find_frames(clip for _ in range(4) for clip in stream)["day"]) >= 60 - frames


def test_none_also_turns_off_the_known_names(open_table):
    assert not open_table(TABLES[0], time_columns="none").has_time_ranges


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("start_time,stop:s", "no `stop` column.*file, start_time, end_time, caption"),
        *((option, "s, ms, us, frames") for option in ("start_time,end_time:min", "timestamp")),
        *((option, "Expected START,END:UNIT") for option in ("a,b,c:s", "a,:s", "")),
    ],
)
def test_invalid_option_names_the_valid_choices(open_table, option, message):
    with pytest.raises(ClipError, match=message):
        open_table(TABLES[0], time_columns=option)


def test_declared_columns_select_the_table_instead_of_caption_files(open_table, tmp_path):
    (tmp_path / "film.txt").write_text("all")
    with pytest.raises(ClipError, match="no table with time ranges"):
        VideoClips(tmp_path, tmp_path, time_columns="start_time,end_time:s")
    open_table(TABLES[0])
    assert len(VideoClips(tmp_path, tmp_path, time_columns="start_time,end_time:s")) == 2


def test_table_without_a_path_column_keeps_its_ranges(open_table):
    assert open_table("prompt,start,end / film,0,3").read_metadata(0).frames == 24
    with pytest.raises(ClipError, match="--time-columns a,b:s"):
        open_table("prompt,a,b / film,0,3")
    with pytest.raises(ClipError, match="several time ranges"):
        open_table('prompt,timestamp / film,"[[0, 3], [3, 7]]"')


@pytest.mark.parametrize("times", ["20,30", "5,4", "4,4"])
def test_shards_refuse_or_skip_an_impossible_range_as_training_does(open_table, tmp_path, times):
    table = f"file,start,end,caption / @,{times},day / @,0,3,night"
    with pytest.raises(ClipError, match=r"1 of 2 time ranges.*empty or outside"):
        write_shards(open_table(table), tmp_path / "shards")
    assert write_shards(open_table(table, max_bad_share=0.5), tmp_path / "shards") == 1
    assert [clip.caption for clip in ShardedClips(tmp_path / "shards", **SIZE)] == ["night"]


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        (TABLES[-1], [(1, "start,end:s"), (2, "start_frame,end_frame:frames")]),
        ("file,start,duration,text / @,,,a / @,1,soon,b", [(1, None), (2, "start+duration:s")]),
        ("@,a dog,x / @,a cat,y / @,a cow,z", [(1, None), (2, None), (3, None)]),
    ],
)
def test_pairs_tell_their_row_and_time_columns(open_table, tmp_path, table, expected):
    open_table(table)
    pairs = pair_videos(tmp_path, tmp_path / "table.csv").pairs
    assert [(p.row, p.time_columns and p.time_columns.option) for p in pairs] == expected


@pytest.mark.usefixtures("open_table")
@pytest.mark.parametrize("table", ["metadata.csv", "cuts.csv"])
def test_default_caption_keeps_the_ranges_of_a_table_without_captions(tmp_path, table):
    def open_folder(header, **options):
        (tmp_path / table).write_text(f"file_name,{header}\nfilm.mp4,3,7\n")
        return VideoClips(tmp_path, tmp_path, default_caption="day", **SIZE, **options)

    assert sample(open_folder("start,end"))["day"] <= {*SCENES["day"]}
    with pytest.raises(ClipError, match="from,to:s"):
        open_folder("from,to")
    assert sample(open_folder("from,to", time_columns="from,to:s"))["day"] <= {*SCENES["day"]}
    assert sample(open_folder("width,height"))["day"] & {*SCENES["night"]}


@pytest.mark.usefixtures("open_table")
def test_table_without_captions_does_not_replace_caption_files(tmp_path):
    shutil.copy(tmp_path / "film.mp4", tmp_path / "other.mp4")
    (tmp_path / "film.txt").write_text("day")
    (tmp_path / "metadata.csv").write_text("file_name,start,end\nfilm.mp4,3,7\nother.mp4,0,3\n")
    found = sample(VideoClips(tmp_path, tmp_path, default_caption="night", **SIZE))
    assert_own_scenes(found)
