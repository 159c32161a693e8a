"""Tables with start and end times give clips from inside each range."""

import re
import shutil
from contextlib import nullcontext

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.decoded import DecodedClips, decode_videos
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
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
    "file,timestamp,caption / @,[0. 3.],night / @,[3.  7.5],day",
    """video,timestamp,text / film,"[['0:00', '0:03'], ['0:03', '0:07']]",['night' 'day']""",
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
        ("600,603", range(60)),
        ("0,0", range(60)),
        (",", range(60)),
        ("NA,NA", range(60)),
        ("0,-1", range(60)),
        (",3", range(24)),
        ("-0.007,3", range(24)),
        (".5,3", range(4, 24)),
        ("3,nan", range(24, 60)),
    ],
)
def test_single_range_applies_unless_the_clip_is_already_cut(open_table, times, frames):
    videos = open_table(f"file,start,end,caption / @,{times},day")
    assert videos.read_metadata(0).frames == len(frames)
    assert sample(videos)["day"] <= {*frames}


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
        *(("start;end", cells) for cells in ("2;#REF!", "#N/A;#N/A", "2;-1", "-2;4", "1m;2m")),
        ("start;end", "2000ms;4000ms"),
        ("start;end", "2;2"),
        ("start;duration", "2;PT2S"),
        ("start_ms;end_ms", "2,000;4,000"),
        ("start_frame;end_frame", "0:02;0:30"),
        *(
            ("timestamp", cell)
            for cell in ("0m2s-0m4s", "00:00:02:00-00:00:04:00", "2 sec - 4 sec")
        ),
        *(("timestamp", cell) for cell in ("from 2 to 4", "2-", "[2, None]")),
        ("timestamp", "[np.float64(2.0), np.float64(4.0)]"),
        *(("cut", cell) for cell in ("[8, -1]", "[-8, 30]", "[8 -30]", "{'start': 8, 'end': 30}")),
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
        ("start_time,duration", "600,3", 60),
        ("start_time,duration", "2024-05-01 10:00,3", 60),
        ("start_time,duration", ",3", 60),
        ("duration", "3", 60),
        ("start_time,duration", "-0.007000,7.5", 60),  # as ffprobe reports them
        ("start_time,duration", "0.000000,N/A", 60),
        ("start,video_duration", "20,2", 60),
    ],
)
def test_duration_needs_a_start_column_and_no_end_column(open_table, columns, cells, frames):
    assert open_table(f"file,{columns},caption / @,{cells},day").read_metadata(0).frames == frames


@pytest.mark.parametrize(
    ("start", "end", "renamed"),
    [("start_time", "end", "end_time"), ("start", "stop_time", "end")],
)
def test_start_and_end_with_unlike_names_are_refused(open_table, start, end, renamed):
    table = "file,{},{},duration,caption / @,2,6,2,day"
    with pytest.raises(ClipError, match=f"rename `{end}` to `{renamed}`"):
        open_table(table.format(start, end))
    assert open_table(table.format(start, renamed)).read_metadata(0).frames == 32
    assert open_table(table.format(f"ignored_{start}", end)).read_metadata(0).frames == 60


def test_duration_in_an_unclear_unit_is_refused(open_table):
    table = "file,start_frame,duration,caption / @,8,16,day"
    with pytest.raises(ClipError, match="rename `duration` to `duration_frames`"):
        open_table(table)
    assert open_table(table.replace("duration", "duration_frames")).read_metadata(0).frames == 16


@pytest.mark.parametrize(
    "date",
    [
        *("2024-05-01T10:00:00Z", "5/1/2024 10:00", "01.05.24", "May 1 2024", "1714557600"),
        *("9:30 AM", "2019-03", "14:32:10Z", "14:32:10+02:00"),
    ],
)
def test_rows_with_dates_are_used_whole(open_table, date):
    dated = f"file,start,end,caption / @,{date},{date},day"
    for table in (dated, f"{dated} / @,0,3,night"):
        assert open_table(table).read_metadata(0).frames == 60


def test_times_after_the_sampled_rows_are_read(open_table):
    videos = open_table("file,start,end,caption" + " / @,,,all" * 1000 + " / @,0,3,night")
    assert videos.read_metadata(1000).frames == 24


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
    "table",
    [
        "file,start_time,caption / @,0,night / @,3,day",
        "file,start_idx,end_idx,caption / @,0,3,night / @,3,6,day",
    ],
)
def test_times_without_an_end_or_a_unit_are_refused(open_table, table):
    with pytest.raises(ClipError, match="`end_time`"):
        open_table(table)


@pytest.mark.parametrize(
    ("column", "first", "second"),
    [
        ("start_time", "30", "30"),
        ("ts", "1714557600", "1714557700"),
        ("ts", '"[1714557600, 1714557610]"', '"[1714557700, 1714557710]"'),
        ("ts", '"2,5"', '"2,5"'),
        ("recorded", "2024-05", "2024-06"),
        ("crop", '"[480, 640]"', '"[480, 640]"'),
        ("frame_size", '"[480, 640]"', '"[720, 1280]"'),
        ("bucket", "480x640", "720x1280"),
        ("box", '"[1, 2, 3, 4]"', '"[2, 3, 4, 5]"'),
        ("point", '"[1, 5]"', '"[6, 2]"'),
        ("score", '"0,5"', '"0,75"'),
        ("clip_id", "1-2", "1-3"),
        ("relevant_clip_ids", '"[1, 2]"', '"[3, 4]"'),
        ("timezone_offset", "2", "2"),
        pytest.param("track", *(f'"{[[0, end]] * 200}"' for end in (1, 2)), id="keypoints"),
        ("start_image", "1.png", "2.png"),
        ("timestamp", "2024-05-01 10:00", "2024-05-02 11:00"),
        ("timestamp", "20240501-100000", "20240502-110000"),
        ("timestamp", "01.05.2024", "02.05.2024"),
        ("timestamp", "01-05-2024 10:00", "02-05-2024 11:00"),
        ("timestamp", "2024:05:01 10:00:00", "2024:05:02 11:00:00"),
        ("timestamp", "01.05.24", "01.05.24"),
        ("age_range", "2-5", "2-5"),
        ("start_x,end_x", "2,5", "2,5"),
        ("rating", "1", "2"),
        ("start,end", "Paris,Rome", "Rome,Oslo"),
        ("start_frame,end_frame", "1.png,2.png", "3.png,4.png"),
        ("segment", "s01e02", "s01e03"),
    ],
)
def test_other_columns_are_not_ranges(open_table, column, first, second):
    videos = open_table(f"file,{column},caption / @,{first},night / @,{second},day")
    assert videos.get_time_range(0) is None


@pytest.mark.parametrize(
    ("columns", "cells"),
    [
        *((f"start_time,{name}", "2,3") for name in ("length", "clip_duration")),
        *((f"{name},num_frames", "16,24") for name in ("start_frame", "start_idx")),
        *(("start_ms,len", "2000,3000"), ("clipStart,clipEnd", "0:02,0:05")),
        ("offset,duration", "2,3"),
        ("start_time,length", '"2,5",3'),
    ],
)
def test_start_without_a_partner_is_refused_with_advice_that_works(open_table, columns, cells):
    table = "file,{},caption / gone.mp4,{cells},night / @,{cells},day".replace("{cells}", cells)
    with pytest.raises(ClipError, match="no matching end") as error:
        open_table(table.format(columns))
    start, _, duration, _, ignored = re.findall(r"`(\w+)`", str(error.value))[1:]
    if "End" not in columns:
        assert open_table(table.format(f"{start},{duration}")).read_metadata(1).frames == 24
    assert not open_table(table.format(f"{ignored},{columns.split(',')[1]}")).has_time_ranges


@pytest.mark.parametrize(
    ("column", "starts"),
    [
        ("start_time", ["0", "5", "30", "130"]),  # as in AudioCaps
        ("start_time", ["0", "0.023", "", "N/A"]),  # as ffprobe reports them
        ("start_time", ["2024-05-01 10:00", "1714557600"]),
        ("start_frame", ["0", "1"]),
        ("start_x", ["2", "3"]),
        ("shape", ['"[480, 640]"', '"[720, 1280]"']),
        ("other", ['"[480, 640]"', '"[720, 1280]"']),
        ("labels", ['"[1, 2]"', '"[3, 4]"']),
        ("sentiment", ['"[0.2, 0.8]"', '"[0.4, 0.6]"']),
        ("window", ['"[2, 9.5]"', '"[30, 37.5]"']),  # clips that are already cut
        ("window", ['"[0, 7.5]"', '"[0, 7.5]"']),
        ("window", ['"[2, 12]"', '"[5, 15]"']),
        ("confidence_interval", ['"[0.6, 0.9]"', '"[0.7, 0.8]"']),
        ("token_spans", ['"[[2, 5]]"', '"[[1, 3]]"']),
        ("from", ["1", "2"]),
        ("t0", ["0.3", "0.5"]),
        ("from,to", ["Paris,Rome", "Oslo,Bern"]),
        ("from,to", ["2019,2020", "2021,2023"]),
        ("in,out", ["1,0", "0,1"]),
        ("duration_in_seconds", ["7", "7"]),
    ],
)
def test_videos_with_one_row_and_no_range_are_used_whole(open_table, tmp_path, column, starts):
    rows = [f"file,{column},caption"]
    for number, start in enumerate(starts):
        shutil.copy(tmp_path / "film.mp4", tmp_path / f"clip{number}.mp4")
        rows.append(f"clip{number}.mp4,{start},day")
    assert not open_table(" / ".join(rows)).has_time_ranges


@pytest.mark.parametrize(
    ("first", "second"), [("[0, 3]", "[3, 7.5]"), ("[[0, 3]]", "[[3, 7]]"), ("0:00-0:03", "3 to 7")]
)
def test_unknown_column_of_ranges_is_refused_with_advice_that_works(open_table, first, second):
    table = f"file;{{}};caption / @;{first};night / @;{second};day"
    with pytest.raises(ClipError, match=r"`window` to `timestamp`.*`window` to `ignored_window`"):
        open_table(table.format("window"))
    assert_own_scenes(sample(open_table(table.format("timestamp"))))
    assert not open_table(table.format("ignored_window")).has_time_ranges


@pytest.mark.parametrize(
    ("columns", "cells"),
    [
        ("relevant_windows", "[[3, 7]]"),
        ("moment", "0:03-0:07"),
        ("from;to", "3;7"),
        ("time_from;time_to", "0:03;0:07"),
        ("from_frame;to_frame", "24;56"),
        ("t0;t1", "3;7"),
        ("t1;t2", "3;8"),
        ("window_frames", "[24, 56]"),
        ("window_ms", "[3000, 7000]"),
        ("frame_0;frame_1", "24;56"),
        ("In;Out", "3;7"),
    ],
)
def test_range_under_another_name_is_refused_with_one_row_per_video(open_table, columns, cells):
    table = f"file;{{}};caption / @;{cells};day"
    with pytest.raises(ClipError, match=f"`ignored_{columns.split(';')[0].lower()}`"):
        open_table(table.format(columns))
    assert not open_table(table.format(f"ignored_{columns}")).has_time_ranges


def test_ranges_in_milliseconds_are_refused_with_advice_that_works(open_table):
    table = "file;{};caption / @;[0, 3000];night / @;[3000, 7500];day"
    with pytest.raises(ClipError, match="`timestamp_ms` for milliseconds"):
        open_table(table.format("window_ms"))
    assert_own_scenes(sample(open_table(table.format("timestamp_ms"))))


def test_column_is_refused_only_if_most_filled_cells_are_pairs(open_table):
    table = "file;labels;caption / @;[1, 2];a / @;[3, 4];b / @;{0};c / @;{0};d / @;{0};e"
    assert not open_table(table.format("[1, 2, 3]")).has_time_ranges
    with pytest.raises(ClipError, match="pairs of numbers in `labels`"):
        open_table(table.format("[]"))


@pytest.mark.parametrize("times", ["20,30", "5,4", "4,4"])
def test_shards_refuse_or_skip_an_impossible_range_as_training_does(open_table, tmp_path, times):
    table = f"file,start,end,caption / @,{times},day / @,0,3,night"
    with pytest.raises(ClipError, match=r"1 of 2 videos.*empty or outside"):
        write_shards(open_table(table), tmp_path / "shards")
    assert write_shards(open_table(table, max_bad_share=0.5), tmp_path / "shards") == 1
    assert [clip.caption for clip in ShardedClips(tmp_path / "shards", **SIZE)] == ["night"]
