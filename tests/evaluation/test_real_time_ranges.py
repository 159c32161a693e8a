"""`--real`, a benchmark's `real` and `learn-motion` use the time ranges that training uses."""

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError, EvaluationError, VideoError
from demo_t2v.data.clips.table_clips import ClipTable
from demo_t2v.data.clips.timed_tables import list_candidate_tables
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipSamplingConfig, ConsecutiveSampling
from demo_t2v.evaluation import frame_stream
from demo_t2v.evaluation.benchmark_config import (
    find_benchmark_config,
    list_builtin_benchmarks,
    load_benchmark_config,
)
from demo_t2v.evaluation.benchmark_data import BenchmarkPrompts, list_real_videos
from demo_t2v.evaluation.measurement import check_videos
from demo_t2v.evaluation.metrics import MOTION_SIMILARITY
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import read_results, save_results
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.training.motion_clips import read_motion_clip, resolve_motion_clips
from helpers import in_process
from helpers.program import assert_one_line
from helpers.tiny_clip import write_tiny_clip
from helpers.tiny_i3d import write_tiny_i3d

RANGES = "file_name,caption,start,end\na.mp4,a car,4,5\nb.mp4,a dog,2,3\na.mp4,a cat,1,2\n"
UNKNOWN = RANGES.replace("start,end", "x,y")
CLIPS = {"a.mp4 from 1 to 2 s": 8, "a.mp4 from 4 to 5 s": 32, "b.mp4 from 2 to 3 s": 16}
"""The first frame of each clip in `RANGES`."""
WHOLE = ["a.mp4", "b.mp4"]


def write_lossless(file, frames, fps=8):
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(file), "w") as container:
        stream = container.add_stream("libx264rgb", fps, options={"qp": "0", "g": "5"})
        stream.height, stream.width, stream.pix_fmt = *frames.shape[1:3], "rgb24"
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        container.mux(stream.encode())


def count(length=56):
    """Return frames whose pixels have the frame's number."""
    return np.tile(np.arange(length, dtype=np.uint8)[:, None, None, None], (1, 16, 24, 3))


def numbers(frames):
    return [round(frame.mean()) for frame in frames]


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in WHOLE:
        write_lossless(f"clips/{name}", count())
    write_table(RANGES)


def write_table(text, name="metadata.csv"):
    Path("clips", name).write_bytes(text if isinstance(text, bytes) else text.encode())


def list_clips(time_columns=None):
    real = RealVideos(ClipTable(Path("clips"), time_columns))
    return {clip.name: clip for clip in real.select_clips(real.videos)}


def run(line):
    return in_process.run(Path.cwd(), *shlex.split(line))


def evaluate(options, out):
    done = run(f"evaluate videos videos {options} --out {out}")
    assert done.returncode == 0, done.stderr
    return read_results(Path(out))


@pytest.mark.parametrize("max_bytes", [0, 1 << 20], ids=["streamed", "in memory"])
def test_each_range_is_a_clip_that_keeps_the_commands_sampling(max_bytes, monkeypatch):
    monkeypatch.setattr(frame_stream, "MAX_DECODED_BYTES", max_bytes)
    clips = list_clips()
    assert [*clips] == [*CLIPS]
    for name, first in CLIPS.items():
        frames = [*range(first, first + 8)]
        assert numbers(clips[name].read().stream) == frames
        assert numbers(clips[name].read().stream[[1, 6]]) == [first + 1, first + 6]
        assert numbers(clips[name].read(ClipSamplingConfig(3, 4, 16)).frames) == frames[:6:2]
        assert numbers(clips[name].read(ConsecutiveSampling(3, 4, 16)).frames) == frames[:3]


@pytest.mark.parametrize(
    ("times", "cells", "option", "fps"),
    [
        ("start_frame,end_frame", "9,21", None, 8),
        ("start,duration", "0.7,0.5", None, 25),
        ("start,end", "5.5,", None, 8),
        ("x,y", "1300,2100", "x,y:ms", 15),
    ],
)
def test_clip_has_the_frames_that_training_samples(times, cells, option, fps):
    write_lossless("clips/a.mp4", count(), fps)
    write_table(f"file_name,caption,{times}\na.mp4,a car,{cells}\n")
    (clip,) = list_clips(option).values()
    frames = numbers(clip.read().frames)
    rows = VideoClips("clips", "clips", frames=len(frames), resolution=16, time_columns=option)
    assert len(frames) < 20
    assert numbers(rows.clip(0, seed=0).frames) == frames


def test_folder_of_frames_has_ranges_too():
    Path("clips/c").mkdir()
    for number, frame in enumerate(count(32)):
        Image.fromarray(frame).save(f"clips/c/{number}.png")
    write_table("file_name,caption,start,end\nc,a car,1,1.5\n")
    (clip,) = list_clips().values()
    assert numbers(clip.read().frames) == [8, 9, 10, 11]
    assert numbers(clip.read(ClipSamplingConfig(2, 4, 16)).frames) == [8, 10]


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        (RANGES + "a.mp4,another caption,4,5\nmissing.mp4,a car,1,2\n", [*CLIPS]),
        (re.sub(",(caption|a ...)", "", RANGES), [*CLIPS]),
        (RANGES.replace("a cat", ""), [*CLIPS]),
        (re.sub("b.mp4.*\n", "", RANGES), [*CLIPS][:2]),
        (RANGES.replace("2,3", ","), [*[*CLIPS][:2], "b.mp4"]),
        ("file_name,caption,start,end\na.mp4,a car,100,107\n", WHOLE),
        ("file_name,caption\na.mp4,a car\n", WHOLE),
        ("step,loss,norm\n100,0.5,3\n200,0.25,2\n", WHOLE),
    ],
    ids=[
        "repeated and missing",
        "no captions",
        "empty caption",
        "unlisted",
        "no range",
        "already cut",
        "no times",
        "unrelated",
    ],
)
def test_table_selects_the_clips(table, expected):
    write_table(table)
    assert [*list_clips()] == expected


@pytest.mark.parametrize(
    ("name", "table"),
    [
        ("segments.txt", "file_name\tcaption\tstart\tend\na.mp4\ta car\t1\t2"),
        ("notes.json", '{"a": {"timestamps": [[1, 2]], "sentences": ["a car"]}}'),
        ("lists/all.csv", "file_name,caption,start,end\na.mp4,a car,1,2"),
    ],
)
def test_table_is_found_where_training_finds_it(name, table):
    Path("clips/metadata.csv").unlink()
    Path("clips/lists").mkdir()
    write_table(table, name)
    assert [*list_clips()] == [*CLIPS][:1]


def test_table_can_name_videos_outside_its_folder():
    Path("clips").rename("footage")
    Path("clips").mkdir()
    write_table(re.sub(r"(\w\.mp4)", r"../footage/\1", RANGES))
    assert [*list_clips()] == [*CLIPS]


@pytest.mark.parametrize(
    ("name", "table"),
    [
        ("metadata.csv", "file_name,caption\na.mp4,a café\n".encode("cp1252")),
        ("budget.csv", "item;cost\ncafé;3\n".encode("cp1252")),
        ("notes.csv", "Report for May\nitem,cost\n"),
        ("notes.csv", "\n"),
        ("budget.xlsx", "corrupt"),
        ("scenes.csv", "Timecode List:,00:02\nScene,Start,End\n1,00:00,00:02\n"),
        ("stats.csv", "file,views,likes\na.mp4,2,5\nb.mp4,1,4\n"),
    ],
    ids=["captions", "encoding", "ragged", "blank", "workbook", "scenes", "statistics"],
)
def test_table_that_shows_no_times_leaves_the_videos_whole(name, table):
    Path("clips/metadata.csv").unlink()
    write_table(table, name)
    assert [*list_clips()] == WHOLE
    assert [clip.file.name for clip in resolve_motion_clips([Path("clips")], None)[0]] == WHOLE


@pytest.mark.parametrize(
    "table", ["scene,start,end\nkitchen,1,2\ngarden,3,4\n", "loss,time\n0.5,3\n0.25,6\n"]
)
def test_table_without_captions_is_not_matched_by_row_order(table):
    Path("clips/metadata.csv").unlink()
    for number, name in enumerate(WHOLE):
        Path("clips", name).rename(f"clips/video{number}.mp4")
    write_table(table, "log.csv")
    assert [*list_clips()] == ["video0.mp4", "video1.mp4"]


def test_table_of_any_name_gives_ranges_without_captions():
    Path("clips/metadata.csv").unlink()
    write_table(re.sub(",(caption|a ...)", "", RANGES), "cuts.csv")
    assert [*list_clips()] == [*CLIPS]
    write_table(re.sub(",(caption|a ...)", "", UNKNOWN), "cuts.csv")
    assert [*list_clips("x,y:s")] == [*CLIPS]
    write_table('file,segment\na.mp4,"[1, 2]"\n', "cuts.csv")
    assert [*list_clips()] == [*CLIPS][:1]
    write_table(RANGES.replace("car", "café").encode("cp1252"), "cuts.csv")
    with pytest.raises(ClipError, match="UTF-8"):
        list_clips()


def test_annotations_of_single_videos_are_not_tried_as_tables():
    for name in "ab":
        write_table("frame,timestamp,x\n1,0.5,3\n", f"{name}.csv")
    assert list_candidate_tables(Path("clips")) == [Path("clips/metadata.csv")]
    write_table(RANGES, "a.csv")
    assert Path("clips/a.csv") in list_candidate_tables(Path("clips"))


def test_caption_file_does_not_add_a_video_that_training_omits():
    write_table(re.sub("b.mp4.*\n", "", RANGES))
    write_table("a dog", "b.txt")
    assert VideoClips("clips", "clips").count_files() == 1
    assert [*list_clips()] == [*CLIPS][:2]


def test_tables_without_times_cannot_stop_an_evaluation():
    write_table("file_name,caption,views\na.mp4,a car,12\n")
    write_table("file_name,caption,views\na.mp4,a dog,12\n", "captions.csv")
    write_table('{"steps": 1, "cfg": 7, "eta": 2}', "config.json")
    for name, text in (("broken.json", "{"), ("log.jsonl", "done"), ("empty.csv", "")):
        write_table(text, name)
    write_table("Filmed on 2, 3 and 4 May\nSizes: 16, 24", "README.txt")
    rows = [{"name": n, "prompt": "a car", "sha256": "", "frames": 9, "x": 2} for n in WHOLE]
    write_table(json.dumps({"videos": rows}), "results.json")
    assert [*list_clips()] == WHOLE


@pytest.mark.parametrize(
    ("name", "table", "problem"),
    [
        ("metadata.csv", UNKNOWN, "x,y:s"),
        ("metadata.csv", re.sub(",(caption|a ...)", "", UNKNOWN), "x,y:s"),
        ("metadata.csv", RANGES.partition("\n")[2], "3,4:s"),
        ("metadata.csv", RANGES.replace("4,5", "40,50"), "1 unusable row"),
        ("metadata.csv", RANGES.replace("car", "café").encode("cp1252"), "UTF-8"),
        ("captions.csv", RANGES.replace("4,5", "3,4"), "Keep only one"),
    ],
    ids=["unknown names", "no captions", "no header", "outside", "encoding", "two tables"],
)
def test_unclear_table_is_refused_until_whole_videos_are_chosen(name, table, problem):
    write_table(table, name)
    with pytest.raises(ClipError, match=f"{problem}.*--time-columns.*none"):
        list_clips()
    assert [clip.sha256 for clip in list_clips("none").values()] == [
        video.sha256 for video in list_videos(Path("clips"))
    ]


def test_few_unusable_rows_are_skipped_as_in_training(caplog):
    rows = [f"a.mp4,a car,{start / 2},{start / 2 + 1}" for start in (*range(10), 100)]
    write_table("\n".join(["file_name,caption,start,end", *rows]))
    assert len(list_clips()) == 10
    assert "Skipping 1 unusable row" in caplog.text


def test_error_names_the_ranges_that_are_too_short():
    with pytest.raises(EvaluationError, match=r"a\.mp4 from 1 to 2 s: .* 8 frames.*their rows"):
        check_videos((), list_clips().values(), ClipSamplingConfig(9, 8, 16))


@pytest.mark.parametrize(
    "command",
    [
        "evaluate videos clips/a.mp4 --real clips",
        "compare car --vary seed=1,2 --model MODEL --real clips",
        "learn-motion clips --name hop",
    ],
    ids=lambda command: command.split()[0],
)
def test_commands_ask_as_training_does(command, flat_folder):
    command = command.replace("MODEL", shlex.quote(str(flat_folder)))
    write_table(UNKNOWN)
    assert_one_line(run(command), 2, "--time-columns x,y:s")
    assert_one_line(run(f"{command} --time-columns x,z:s"), 2, "no `z` column")
    assert not Path("outputs").exists()


@pytest.mark.parametrize(
    "command",
    [
        "evaluate videos clips",
        "evaluate videos clips --real clips/a.mp4",
        "compare car --vary seed=1,2",
        "learn-motion clips/a.mp4 --name hop",
    ],
)
def test_option_without_a_table_to_apply_to_is_refused(command):
    assert_one_line(run(f"{command} --time-columns start,end:s"), 2, "emove --time-columns")


def test_scored_videos_and_a_single_real_video_stay_whole():
    write_lossless("clips/b.mp4", count()[::-1].copy())
    Path("clips").rename("videos")
    results = evaluate("--real videos/a.mp4", "scores.json")
    assert [row["frames"] for row in results.videos] == [56]
    whole = RealVideos(ClipTable(Path("videos/a.mp4")))
    assert whole.select_clips(whole.videos) == whole.videos


def write_footage():
    """Write videos that turn around, their ranges as cut clips, and videos that move like these."""
    rng = np.random.default_rng(0)
    rows = ["file_name,caption,start,end"]
    for name in "ab":
        image = rng.integers(256, size=(8, 8, 3), dtype=np.uint8).repeat(4, 0).repeat(4, 1)
        shifts = [*range(0, -24, -2), *range(-24, 24, 2)]
        frames = np.stack([np.roll(image, shift, 1) for shift in shifts])
        write_lossless(f"clips/{name}.mp4", frames)
        write_lossless(f"videos/{name}.mp4", frames[14:24, ::-1].copy())
        for start in (12, 24):
            write_lossless(f"cut/{name}{start}.mp4", frames[start : start + 10])
            rows.append(f"{name}.mp4,a wall,{start / 8},{(start + 10) / 8}")
    write_table("\n".join(rows))


@pytest.mark.slow
@pytest.mark.parametrize("sampling", ["", "--frames 5 --fps 4 --resolution 24"])
def test_scores_with_ranges_equal_those_of_clips_that_were_cut_beforehand(sampling):
    write_footage()
    write_tiny_clip(Path("net"))
    options, names = f"{sampling} --clip-fid net", {MOTION_SIMILARITY, "FID (net)"}
    if not sampling:
        write_tiny_i3d(Path("i3d.pt"))
        options, names = f"{options} --i3d i3d.pt", {*names, "FVD (I3D)"}
    cut = evaluate(f"{options} --real cut", "cut.json").estimates
    options += " --real clips --feature-cache cache"
    one_size = "" if sampling else "--frames 10 --fps 8 --resolution 32"
    whole = evaluate(f"{options} {one_size} --time-columns none", "whole.json").estimates
    ranged = evaluate(options, "ranged.json").estimates
    for name in names:
        assert ranged[name] == cut[name]
        assert ranged[name].value != whole[name].value
    assert ranged[MOTION_SIMILARITY].value > 0.9 > 0.1 > whole[MOTION_SIMILARITY].value
    with pytest.raises(EvaluationError, match="not comparable"):
        make_sections([Path("whole.json"), Path("ranged.json")])


@pytest.mark.slow
def test_results_for_whole_videos_are_neither_reused_nor_tested_against_ranges():
    write_footage()
    for option, low, high in (("--time-columns none", -1, 0.1), ("", 0.9, 1)):
        assert run(f"evaluate videos videos --real clips {option} --out out").returncode == 0
        assert (
            low < read_results(Path("out/videos.json")).estimates[MOTION_SIMILARITY].value <= high
        )
    (earlier,) = Path("out/.changed").rglob("videos.json")
    save_results(replace(read_results(earlier), subject="earlier"), earlier)
    (section,) = make_sections([earlier, Path("out/videos.json")])
    assert section.tests
    assert {f"{MOTION_SIMILARITY} to set {n}" for n in (1, 2)} < section.metrics.keys()
    assert not any(MOTION_SIMILARITY in metric for metric, *_ in section.tests)


def list_benchmark_clips(file, *overrides, ids=()):
    config = load_benchmark_config(file, ["real=clips", "resolution=16", *overrides])
    return [clip.name for clip in list_real_videos(config, BenchmarkPrompts((), ids), Path("out"))]


@pytest.mark.parametrize("table", [RANGES, UNKNOWN], ids=["ranges", "question"])
def test_built_in_benchmarks_use_whole_videos_and_never_ask(table):
    write_table(table)
    for file in list_builtin_benchmarks().values():
        assert list_benchmark_clips(file) == WHOLE


def test_other_benchmarks_use_the_ranges_of_the_videos_that_they_name():
    file = Path("own.yaml")
    file.write_text("name: own\nversion: 1\nprompts: prompts.txt\n")
    assert list_benchmark_clips(file) == [*CLIPS]
    assert list_benchmark_clips(file, ids=["a"]) == [*CLIPS][:2]
    assert list_benchmark_clips(file, "time_columns=none") == WHOLE
    Path("prompts.txt").write_text("a car")
    command = "evaluate own.yaml --real clips --resolution 16"
    assert_one_line(run(f"{command} --time-columns x,y:s"), 2, "no `x` column")


def test_ranges_for_a_built_in_benchmark_count_as_a_changed_protocol():
    file, option = find_benchmark_config("msr-vtt"), "time_columns=start,end:s"
    assert list_benchmark_clips(file, option) == [*CLIPS]
    changes = load_benchmark_config(file, [option]).find_changed_settings(file)
    assert changes == {"time_columns": "start,end:s"}
    assert not load_benchmark_config(file, ["time_columns=none"]).find_changed_settings(file)


def test_motion_token_frames_span_each_range():
    write_table(RANGES.replace("caption", "content"))
    clips, content = resolve_motion_clips([Path("clips"), Path("clips/a.mp4")], None)
    frames = [numbers(read_motion_clip(clip, 2, 16)) for clip in clips]
    assert (frames, content) == ([[32, 39], [16, 23], [8, 15], [0, 55]], None)
    with pytest.raises(VideoError, match=r"a\.mp4 from 4 to 5 s: .* 8 frames"):
        read_motion_clip(clips[0], 9, 16)


@pytest.mark.parametrize(("first", "content"), [("a car", "a car"), ("a dog", None)])
def test_motion_token_takes_the_content_that_all_ranges_share(first, content):
    write_table(f"file_name,content,start,end\na.mp4,{first},1,2\na.mp4,a car,3,4\n")
    assert resolve_motion_clips([Path("clips")], None)[1] == content
