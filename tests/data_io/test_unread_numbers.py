"""A table whose numbers could be time ranges asks for `time_columns`."""

import csv
import json
import re
import shlex
from contextlib import nullcontext
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError
from demo_t2v.core.shell import join_command
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.pairing import pair_videos, unread_numbers, video_samples
from demo_t2v.data.pairing.row_numbers import UnreadColumns
from demo_t2v.data.pairing.unread_numbers import UnreadNumberCheck
from helpers.in_process import run
from helpers.numbered_videos import write_numbered
from helpers.program import assert_one_line

URL = "https://example.org/v/12/34.mp4"
CLOCK = "0:00:08.000", "0:00:12.000"
WHOLE, READ = "whole", "read"
DATASETS = {  # each header with invented cells, whose range is 8 to 12 s, and the outcome or answer
    "WebVid": (
        "videoid,name,page_idx,page_dir,duration,contentUrl",
        ["long", "a boat", 277, "027701_027750", "PT00H00M20S", URL],
        WHOLE,
    ),
    "WebVid on the Hub": (
        "videoid,contentUrl,duration,page_dir,name",
        ["long", URL, "PT00H00M20S", "027701_027750", "a boat"],
        WHOLE,
    ),
    "OpenVid": (
        "video,caption,aesthetic score,motion score,temporal consistency score,camera motion,frame,"
        "fps,seconds",
        ["long.mp4", "a boat", 5.4, 3.1, 0.99, "static", 40, 2, 20.0],
        WHOLE,
    ),
    "MSR-VTT": ("caption,video_id,sen_id", ["a boat", "long", 7], WHOLE),
    "MSR-VTT 1k-A": ("key,vid_key,video_id,sentence", ["ret3", "msr12", "long", "a boat"], WHOLE),
    "VATEX": ("videoID,enCap,chCap", ["long", ["a boat"], ["2个人数1，2，3"]], WHOLE),  # noqa: RUF001
    "Open-Sora": (
        "path,text,num_frames,height,width,aspect_ratio,resolution,fps",
        ["long.mp4", "a boat", 40, 16, 16, 1.0, 256, 2.0],
        WHOLE,
    ),
    "AudioCaps": ("audiocap_id,youtube_id,start_time,caption", [91, "long", 130, "a boat"], "none"),
    "Panda-70M": (
        "videoID,url,timestamp,caption,matching_score,desirable_filtering,shot_boundary_detection",
        ["long", URL, [[*CLOCK]], ["a boat"], [0.47], ["desirable"], [[[*CLOCK]]]],
        READ,
    ),
    "Koala-36M": (
        "videoID,url,timestamp,caption,clarity_score,aesthetic_score,motion_score,"
        "video_training_suitability_score",
        ["long", URL, [*CLOCK], "a boat", 0.9, 4.5, 12.0, 3.3],
        READ,
    ),
    "Kinetics": (
        "label,youtube_id,time_start,time_end,split",
        ["rowing", "long", 8, 12, "val"],
        READ,
    ),
    "MSVD": (
        "VideoID,Start,End,WorkerID,Source,AnnotationTime,Language,Description",
        ["long", 8, 12, 55, "clean", 31, "English", "a boat"],
        READ,
    ),
    "EPIC-KITCHENS-100": (
        "narration_id,participant_id,video_id,narration_timestamp,start_timestamp,stop_timestamp,"
        "start_frame,stop_frame,narration,verb,verb_class,noun,noun_class,all_nouns,all_noun_classes",
        [
            "P1_3",
            "P1",
            "long",
            CLOCK[0],
            *CLOCK,
            16,
            24,
            "cut it",
            "cut",
            7,
            "pie",
            9,
            ["pie"],
            [9],
        ],
        READ,
    ),
    "ActivityNet Captions": (
        "id,duration,timestamps,sentences",
        ["long", 20, [[8, 12]], ["a boat"]],
        READ,
    ),
    "TVR": (
        "vid_name,duration,ts,desc,type,desc_id",
        ["long", 20, [8, 12], "a boat", "v", 5],
        READ,
    ),
    "WLASL": (
        "gloss,bbox,fps,frame_end,frame_start,instance_id,signer_id,source,split,url,variation_id,"
        "video_id",
        ["a boat", [3, 4, 12, 16], 2, 24, 16, 0, 11, "web", "train", URL, 0, "long"],
        READ,
    ),
    "Open-Sora-Plan 1.1": (
        "path,frame_idx,cap",
        ["long.mp4", "16:24", "a boat"],
        "frame_idx:frames",
    ),
    "VideoCC": (
        "Video URL,Start timestamp (microseconds),End timestamp(microseconds),Caption",
        ["long", 8_000_000, 12_000_000, "a boat"],
        "start_timestamp_(microseconds),end_timestamp(microseconds):us",
    ),
    "video2dataset": ("url,clips,caption", ["long.mp4", [[8, 12]], ["a boat"]], "clips:s"),
    "CelebV-HQ": (
        "ytb_id,duration,bbox,caption",
        ["long", {"start_sec": 8, "end_sec": 12}, {"top": 0.1, "bottom": 0.8}, "a face"],
        "duration:s",
    ),
    "QVHighlights": (
        "qid,query,duration,vid,relevant_clip_ids,relevant_windows,saliency_scores",
        [7, "a boat", 20, "long", [4, 5], [[8, 12]], [[2, 3, 4], [1, 2, 2]]],
        "relevant_windows:s",
    ),
    "How2Sign": (
        "VIDEO_ID,VIDEO_NAME,SENTENCE_ID,SENTENCE_NAME,START_REALIGNED,END_REALIGNED,SENTENCE",
        ["long", "long-5-rgb_front", "long_3", "long_3-5-rgb_front", 8, 12, "a boat"],
        "start_realigned,end_realigned:s",
    ),
    "Charades": (
        "id,subject,scene,quality,relevance,verified,script,objects,descriptions,actions,length",
        ["long", "HR43", "Hall", 6, 7, "Yes", "x", "cup", "a boat", "c092 8.0 12.0;c147 0 9", 20],
        "none",
    ),
}
CAPTION_COLUMNS = {"VATEX": "enCap", "EPIC-KITCHENS-100": "narration"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Videos at 2 fps: `long` lasts 20 s, `limit` 5 s and `short` 2 s."""
    folder = tmp_path_factory.mktemp("videos")
    for name, frames in (("long", 40), ("limit", 10), ("short", 4)):
        write_numbered(folder / f"{name}.mp4", frames, 2, (16, 16))
    return folder


def write_table(file, header, rows):
    """Write a CSV or JSON Lines file."""
    with file.open("w", encoding="utf-8", newline="") as stream:
        if file.suffix == ".csv":
            csv.writer(stream).writerows([header, *rows])
        else:
            stream.writelines(
                json.dumps(dict(zip(header, row, strict=True))) + "\n" for row in rows
            )
    return file


def list_answers(error):
    """Return the values of `--time-columns` that an error offers."""
    return [shlex.split(flag)[1] for flag in re.findall(r"`(--time-columns .*?)`", str(error))]


@pytest.fixture
def open_rows(folder, tmp_path):
    def open_table(columns, *rows, video="long", **options):
        header = ["file", "caption", *columns.split(",")]
        rows = [[f"{video}.mp4", f"a boat {'x' * n}", *row] for n, row in enumerate(rows)]
        table = write_table(tmp_path / "table.csv", header, rows)
        return VideoClips(table, folder, **options)

    return open_table


@pytest.mark.parametrize("extension", ["csv", "jsonl"])
@pytest.mark.parametrize("name", DATASETS)
def test_public_dataset_with_long_videos(folder, tmp_path, name, extension):
    header, row, outcome = DATASETS[name]
    table = write_table(tmp_path / f"table.{extension}", header.split(","), [row])
    options = {"caption_column": CAPTION_COLUMNS.get(name)}
    if outcome not in (WHOLE, READ):
        with pytest.raises(ClipError) as error:
            VideoClips(table, folder, **options)
        assert outcome in (list_answers(error.value)[0], "none")
        options["time_columns"] = outcome
    frames = VideoClips(table, folder, **options).read_metadata(0).frames
    assert frames == (40 if outcome in (WHOLE, "none") else 8)


@pytest.mark.parametrize(
    ("columns", "cells", "answer"),
    [
        *((names, [8, 12], f"{names}:s") for names in ("a,b", "from_s,to_s", "start_time,end")),
        ("take,to,from", [1, 12, 8], "from,to:s"),
        ("start,take,length", [8, 1, 4], "start+length:s"),
        ("length,offset", [4, 8], "offset+length:s"),
        ("from,to", ["0:08", "0:12"], "from,to:s"),
        *((f"{name},duration", [8, 4], f"{name}+duration:s") for name in ("position", "inpoint")),
        ("relative_start,relative_end", [8, 12], "relative_start,relative_end:s"),
        ("time_text", ["0:08-0:12"], "time_text:s"),
        ("candidate", [[8, 12]], "candidate:s"),
        ("first_frame,last_frame", [16, 24], "first_frame,last_frame:frames"),
        ("from_frame_id,to_frame_id", [16, 24], "from_frame_id,to_frame_id:frames"),
        ("start_us,end_us", [8 * 10**6, 12 * 10**6], "start_us,end_us:us"),
        ("window_ms", [[8000, 12000]], "window_ms:ms"),
        ("onset,offset", [8, 12], "onset,offset:s"),
        ("t0,t1", [8, 12], "t0,t1:s"),
        ("a,b", [8000, 12000], "a,b:ms"),
        ("start,stop_at_step", [8, 12], "start,stop_at_step:s"),
        ("start_idx,end_idx", [16, 24], "start_idx,end_idx:frames"),
        (
            "Begin Time - ss.msec,End Time - ss.msec",
            [8, 12],
            "begin_time_ss.msec,end_time_ss.msec:s",
        ),
        *(("x", [cell], "x:s") for cell in ("8 to 12", "8s-12s", "(8, 12)", "8|12", ["8", "12"])),
        ("key_frames", ["16-24"], "key_frames:frames"),
        ("frames", ["16:24"], "frames:frames"),
        ("x", [{"Start": 8, "End": 12}], "x:s"),
    ],
)
def test_offered_answers_work(open_rows, columns, cells, answer):
    with pytest.raises(ClipError, match=r"row 1.*long\.mp4 lasts 20\.0 s.*` is ") as error:
        open_rows(columns, cells)
    first, *_, last = list_answers(error.value)
    assert (first, last) == (answer, "none")
    assert f"{join_command(['--time-columns', answer])}` gives 8 to 12 s" in str(error.value)
    assert open_rows(columns, cells, time_columns=answer).get_time_range(0)[:2] in {
        (8, 12),
        (16, 24),
    }
    assert not open_rows(columns, cells, time_columns="none").has_time_ranges
    assert not open_rows(re.sub(r"([^,]+)", r"ignored_\1", columns), cells).has_time_ranges


@pytest.mark.parametrize(
    ("columns", "cells"),
    [
        *((f"start_time_{unit},end_time_{unit}", [1, 2]) for unit in ("min", "ticks", "(h)")),
        ("start_micro_sec,end_micro_sec", [1_500_000_000, 1_600_000_000]),
        ("start_time_ns,end_time_ns", [8 * 10**9, 12 * 10**9]),
        ("a,b", [0, 20]),
        ("start (%),end (%)", [10, 15]),
        ("start_frame,duration", [0, 4]),
        *(("x", [cell]) for cell in ("0m2s-0m4s", "from 2 to 4", "2 sec - 4 sec")),
        ("x", ["[np.float64(2.0), np.float64(4.0)]"]),
        *(("x", [cell]) for cell in ("start=8;end=12", "20000000-24000000", "walk 1-5; run 6-9")),
        ("events", [[{"label": "a man walks to the old pier", "at": {"t": [8, 12]}}]]),
        ("sentences", [[{"text": "a boat", "start": 8, "end": 12}]]),
        *(("x", [cell]) for cell in ("in=8 out=12", "{in: 8, out: 12}", {"8-12": "a boat"})),
        ("clipStartId,clipEndId", [16, 24]),
        ("score", [[8, 12]]),
        ("context", [[8, 12]]),
        *((f"start_{unit},end_{unit}", [0.2, 0.5]) for unit in ("ratio", "frame_pct")),
        *((f"from_{unit},to_{unit}", [0.2, 0.5]) for unit in ("ratio", "time_ratio")),
        ("in_idx,out_idx", [16, 24]),
        ("duration", ["8-12"]),
    ],
)
def test_two_numbers_in_any_form_ask(open_rows, columns, cells):
    with pytest.raises(ClipError, match="--time-columns none"):
        open_rows(columns, cells)


@pytest.mark.parametrize(
    ("columns", "cells"),
    [
        ("notes,more", ["take 2 of 3", "2 dogs and 3 cats play"]),
        ("tags", [["2 dogs", "take 3"]]),
        ("clips,total_score,topic_id", [3, 4, 5]),
        ("clips", [["1.mp4", "parts/2/3.mp4"]]),
        ("duration,num_frames,length", ["0:20", 40, 20]),
        ("clip_id,width,height,fps,rating,seed", ["1-2", 16, 16, "30000/1001", "2,5", 1]),
        ("aspect,frame_size,bucket", ["16:9", [480, 640], "480x640"]),
        ("codec,quality,episode,sum", ["h264", "1080p", "s01e02", "3fa9c2d1e07b"]),
        ("a,b,c,d", ["2024-05-01 10:00", "01.05.24", 1714557600, "20240501-100000"]),
        ("timestamp", [[1714557600, 1714557610]]),
        ("start,end", ["2024-05-01", "ongoing"]),
        ("start,end", ["Paris", "Rome"]),
        ("start_frame,end_frame", ["1.png", "2.png"]),
        ("timezone_offset", [2]),
        ("Width (px),height_px,fps_avg,Duration (s)", [16, 16, 2, 20]),
        ("aesthetic,clip_score_mean,caption_index,duration", [5.1, 0.3, 1, 20]),
        ("runtime,videoDuration,frameCount,video_frames", ["0:20", 20, 40, 40]),
        ("Unnamed: 0,duration", [3, 20]),
        *(("start_time", [start]) for start in (0, 0.023, "N/A", "0:00:00.02", -1)),
        ("start_ms", [23]),
        ("a,duration", [3, 4]),
        ("start_frame,duration_in_seconds", [0, 20]),
        ("frames,seconds", [40, 20]),
        ("frame_rate,frame_width,time_score,frames_per_second", [2, 16, 0.9, 2]),
        ("text_to_video_score,filesize,youtubeid,start_date", [0.9, 1234, 77, 20240501]),
        ("in_aspect_ratio,signal_to_noise_ratio,time_ratio,in_fps", [1.5, 22, 0.5, 30]),
        ("total_time,run_time,time_base,last_update", [20, 20, "1/12288", 20240501]),
        ("position,duration", [3, 20]),
        ("weekend", [2]),
        ("t5_tokens", [12]),
        ("start_frame", [1]),
    ],
)
def test_other_content_runs_whole(open_rows, columns, cells):
    assert not open_rows(columns, cells, cells).has_time_ranges


@pytest.mark.parametrize(
    ("video", "columns", "rows", "reason"),
    [
        ("limit", "a,b", [[1, 3]], None),
        ("limit", "a,b", [[1, 3], [1, 3]], None),
        ("limit", "a,b", [[0, 5], [0, 2]], "different numbers"),
        ("limit", "a,b", [[30, 35]] * 30 + [[40, 45]], "different numbers"),
        ("short", "annotator_age", [["18-24"], ["25-34"]], "different numbers"),
        ("gone", "a,b", [[8, 12]], None),
        ("gone", "from,to", [[8, 12]], None),
        ("long", "annotator,clip_id,caption_index", [[1, 1, 1], [2, 2, 2]], None),
        ("limit", "from,to", [[1, 3]], "from,to:s` gives 1 to 3 s"),
        ("limit", "window_ms", [[[1000, 3000]]], "window_ms:ms` gives 1 to 3 s"),
        ("limit", "from,to", [[30, 35]], "No option"),
        ("limit", "start_time,end", [[0, 2]], "start_time,end:s` gives 0 to 2 s"),
        (
            "limit",
            "start_frame,duration",
            [[0, 4]],
            r"start_frame\+duration:frames` gives 0 to 2 s",
        ),
        ("limit", "start_frame,duration", [[0, 10]], None),
        ("limit", "offset,length", [[0, 5.2]], None),
        ("limit", "seconds", [[2]], "only a start"),
        ("limit", "from,to", [["1900-01-01 00:00:01", "1900-01-01 00:00:03"]], "No option"),
        ("long", "from,to", [[8, ""]], "from,to:s` gives 8 to 20 s"),
        ("long", "timestamp", [[0], [3]], "row 2.*only a start"),
        ("long", "timestamp", [["1,5"]], "lasts 20"),
        ("short", "time (h:m:s)", [["0:00:01"]], "only a start"),
        ("long", "img_h,img_w", [[480, 640]], None),
        ("short", "end_time", [[1]], "only an end"),
    ],
)
def test_question_depends_on_the_video(open_rows, video, columns, rows, reason):
    if reason is None:
        assert not open_rows(columns, *rows, video=video).has_time_ranges
    else:
        with pytest.raises(ClipError, match=reason):
            open_rows(columns, *rows, video=video)


@pytest.mark.parametrize(
    "name",
    [
        "start_time",
        "startTicks",
        "onset",
        "time",
        "time_sec",
        "second",
        "t",
        "frame",
        "frame_index",
    ],
)
def test_one_time_asks_for_an_end_column(open_rows, name):
    with pytest.raises(ClipError, match=r"only a start.*add an end column") as error:
        open_rows(f"{name},take", [30, 40], video="short")
    assert list_answers(error.value) == ["START,END:UNIT", "none"]


@pytest.mark.parametrize(("video", "asks"), [("long", True), ("short", False)])
@pytest.mark.parametrize("first", ["limit", "gone"])
def test_one_number_asks_in_a_table_without_a_header(folder, tmp_path, first, video, asks):
    table = write_table(tmp_path / "a.csv", [first, 1, "a boat"], [[video, 3, "a dog"]])
    with pytest.raises(ClipError, match=r"line 2.*only a start") if asks else nullcontext():
        VideoClips(table, folder)


@pytest.mark.parametrize("name", ["timestamp", "span", "x"])
@pytest.mark.parametrize("cell", ["01:12", "8:12", ["01:12"]])
def test_question_does_not_offer_to_split_a_clock_time(open_rows, name, cell):
    with pytest.raises(ClipError) as error:
        open_rows(name, [cell])
    assert list_answers(error.value) == ["START,END:UNIT", "none"]


@pytest.mark.parametrize(
    ("columns", "cells", "answers"),
    [
        ("from,to", [8, 12], ["from,to:s", "from,to:frames"]),
        ("from,to", [8.5, 12], ["from,to:s"]),
        ("from,to", [16, 36], ["from,to:frames"]),
        ("a,b", ["2,5", "7,5"], ["a,b:s"]),
        ("lead_time,annotator,segments", [63.2, 1, [{"start": 8.5, "end": 12}]], ["segments:s"]),
        ("relevance,take,length", [7, 700, 20], ["START,END:UNIT"]),
    ],
)
def test_question_offers_only_ranges_inside_the_video(open_rows, columns, cells, answers):
    with pytest.raises(ClipError) as error:
        open_rows(columns, cells)
    assert list_answers(error.value) == [*answers, "none"]


def test_images_do_not_ask(tmp_path):
    Image.new("RGB", (16, 16)).save(tmp_path / "a.png")
    table = write_table(tmp_path / "a.csv", ["file", "text", "frame"], [["a.png", "a boat", 120]])
    assert len(VideoClips(table, tmp_path)) == 1


def test_row_without_a_range_among_others_is_not_answered_with_none(open_rows):
    rows = [8, 12, 1, 2], ["", "", 1, 2]
    with pytest.raises(ClipError, match=r"row 2.*prefix these columns with `ignored_`"):
        open_rows("start,end,x,y", *rows)
    assert open_rows("start,end,ignored_x,ignored_y", *rows).has_time_ranges


def test_manifest_and_index_of_pandas_do_not_ask(folder, tmp_path):
    record = {"prompt": "a boat", "repeat": 1, "size": [16, 16], "file": "long.mp4", "seconds": 2.5}
    record |= {"model_hash": "12", "settings": {"steps": 2, "frames": 40}, "version": 3}
    manifest = write_table(tmp_path / "manifest.jsonl", [*record], [record.values()])
    indexed = write_table(
        tmp_path / "a.csv", ["", "file", "text", "length"], [[3, "long", "a", 20]]
    )
    assert [len(VideoClips(table, folder)) for table in (manifest, indexed)] == [1, 1]


def test_copies_of_a_table_in_two_formats_count_as_one(tmp_path):
    (tmp_path / "a.mp4").touch()
    for extension in ("csv", "jsonl"):
        write_table(tmp_path / f"t.{extension}", ["file", "text", "x"], [["a.mp4", "a", [1, 2]]])
    assert len([*pair_videos(tmp_path).pairs]) == 1


def ask_about_rows(monkeypatch, header, rows, long=(), missing=(), rows_per_video=1):
    """Check rows of videos that last 2 s, or 20 s if `long`, and return how many were opened."""

    def find_video(_, key):
        return SimpleNamespace(number=int(key), exists=lambda: int(key) not in missing)

    monkeypatch.setattr(video_samples, "find_video", find_video)
    monkeypatch.setattr(unread_numbers, "read_stated_seconds", lambda _: None)
    measure = Mock(side_effect=lambda file: (1, 20 if file.number in long else 2, Fraction(1)))
    check, columns = UnreadNumberCheck(), UnreadColumns({name: name for name in header}, (), -1)
    for number, row in enumerate(rows):
        check.add(str(number // rows_per_video), (f"row {number}", columns, row))
    check.ask(Path(), measure, has_ranges=False)
    return measure.call_count


@pytest.mark.parametrize("long", [range(5900, 6000), range(3000, 3200), range(1, 6000, 2)])
def test_at_most_200_videos_from_the_whole_table_are_opened(monkeypatch, long):
    assert ask_about_rows(monkeypatch, ["x"], [["8-12"]] * 6000) == 200
    with pytest.raises(ClipError, match="lasts 20"):
        ask_about_rows(monkeypatch, ["x"], [["8-12"]] * 6000, long)


@pytest.mark.parametrize(
    ("header", "usual", "rare"),
    [
        ("take,time", ["1", "0"], ["1", "8"]),
        *(("take,x", ["1", cell], ["1", "8"]) for cell in ("", "N/A", "2024-05-01")),
        *(("x", [cell], ["8-12"]) for cell in ("full", "0", "take 2 of 3")),
        ("frames,x", ["2", "all"], ["20", "8-12"]),
        ("views,likes,x", ["1", "2", ""], ["1", "2", "8-12"]),
    ],
)
def test_one_row_with_numbers_is_found_in_a_long_table(monkeypatch, header, usual, rare):
    rows = [rare if number == 3777 else usual for number in range(5000)]
    with pytest.raises(ClipError, match="row 3777"):
        ask_about_rows(monkeypatch, header.split(","), rows, long=[3777])


def test_repeated_rows_do_not_hide_different_numbers_in_a_long_table(monkeypatch):
    rows = ([["0-1"]] * 5 + [["1-2"]] * 5) * 1000
    with pytest.raises(ClipError, match="different numbers"):
        ask_about_rows(monkeypatch, ["x"], rows, missing=range(200), rows_per_video=10)


def test_videos_of_other_rows_do_not_hide_that_the_sampled_ones_are_missing(monkeypatch):
    rows = [["2", "0"]] + [["2", "8"]] * 3000
    with pytest.raises(ClipError, match="sampled videos are missing"):
        ask_about_rows(monkeypatch, ["frames", "time"], rows, missing=range(1, 3001))


def test_long_table_with_only_lengths_needs_no_videos(monkeypatch):
    assert ask_about_rows(monkeypatch, ["seconds"], [["2"]] * 3000, missing=range(3000)) == 0


def test_long_table_asks_if_none_of_its_sampled_videos_exists(open_rows, monkeypatch):
    monkeypatch.setattr(unread_numbers, "MAX_SAMPLED_ROWS", 2)
    with pytest.raises(ClipError, match="sampled videos are missing"):
        open_rows("a,b", *([n, 12] for n in range(4)), video="gone")


def test_shards_are_written_only_after_an_answer(folder, tmp_path):
    write_table(tmp_path / "a.csv", ["file", "text", "a", "b"], [["long", "a boat", 8, 12]])
    words = "data", "shards", "--csv", "a.csv", "--videos", folder, "--out", "out"
    assert_one_line(run(tmp_path, *words), 2, "`a` is '8', `b` is '12'", "--time-columns a,b:s")
    assert not (tmp_path / "out").exists()
    assert "times in `a`, `b`" in run(tmp_path, *words, "--time-columns", "a,b:s").stderr
    assert b"caption_time_range" in (tmp_path / "out/00000.tar").read_bytes()


@pytest.mark.parametrize(
    ("columns", "row"), [("start_min,end_min", [0.1, 0.2]), ("range_minutes", ["0.1-0.2"])]
)
def test_question_does_not_offer_to_read_minutes_as_seconds(open_rows, columns, row):
    with pytest.raises(ClipError, match="Convert any other unit") as error:
        open_rows(columns, row)
    assert list_answers(error.value) == ["START,END:UNIT", "none"]
