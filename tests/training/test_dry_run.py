"""Tests for `train --dry-run`, and for the summary with which training and `data shards` begin."""

import csv
import json
import shutil
from collections import defaultdict
from pathlib import Path

import pytest
import yaml
from PIL import Image

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips, video_clips
from demo_t2v.data.clips.summary import format_summary, sample_row_counts
from demo_t2v.training.config import resolve_models
from demo_t2v.training.data.features import FRAMES
from demo_t2v.training.data.samples import open_samples
from demo_t2v.training.data.sheet_clips import sample_sheet_clips
from demo_t2v.training.settings import load_run
from demo_t2v.visualization.grids import FRAME_HEIGHT, GAP
from demo_t2v.weights.outline import ModelOutline, read_model_outline
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.numbered_videos import damage, numbers, write_numbered, write_variable_rate

HEADER = "file_name,start,end,caption"
SESSIONS = [f"{video}.mp4,{s},{s + 3},{video} at {s}" for video in "abc" for s in range(0, 18, 3)]
CONFIG = {
    "task": "denoiser",
    "log_dir": "runs/mine",
    "base": "tiny",
    "train_dataset": {"type": "folder", "folder": "clips", "sample_fps": 10},
    "num_steps": 1,
    "batch_size": 1,
    "lr": 1e-4,
    "num_frames": 4,
    "resolution": 32,
}
QUICK = ("--steps", 1, "preview_prompts=[]", "tensorboard=off")


@pytest.fixture(scope="module")
def footage(tmp_path_factory):
    """Three videos of 20 s at 10 fps, one of 2 s, and one with a variable frame rate."""
    folder = tmp_path_factory.mktemp("footage")
    for name, frames in {"a": 200, "cut": 20}.items():
        write_numbered(folder / f"{name}.mp4", frames, 10, (32, 32), g="10", preset="ultrafast")
    for name in "bc":
        shutil.copy(folder / "a.mp4", folder / f"{name}.mp4")
    write_variable_rate(folder / "variable.mp4")
    return folder


@pytest.fixture
def write_clips(footage, tmp_path, monkeypatch):
    """Return a function that writes `clips/` with a table, next to `train.yaml`."""
    monkeypatch.chdir(tmp_path)
    Path("train.yaml").write_text(yaml.safe_dump(CONFIG))

    def write(rows, header=HEADER):
        Path("clips").mkdir(exist_ok=True)
        for name in {row.partition(",")[0] for row in rows}:
            if (footage / name).is_file():
                shutil.copy(footage / name, "clips")
        Path("clips/metadata.csv").write_text("\n".join([header, *rows]), encoding="utf-8")

    return write


def run(*words, code=0):
    done = in_process.run(Path.cwd(), *words)
    assert done.returncode == code, done.stderr
    return done


def dry_run(*words, name="mine"):
    """Return the lines of the CSV and stderr. The default source is `train.yaml`."""
    has_source = {"--clips", "--recipe"} & {*words}
    done = run("train", *([] if has_source else ["--config", "train.yaml"]), *words, "--dry-run")
    with Path(f"dry-runs/{name}.csv").open(encoding="utf-8-sig", newline="") as stream:
        return [*csv.DictReader(stream)], done.stderr


def select(rows, *columns):
    return [tuple(row[column] for column in columns) for row in rows]


def read_files(folder="."):
    files = (file for file in Path(folder).rglob("*") if "dry-runs" not in file.parts)
    return {file: file.is_file() and file.read_bytes() for file in files}


@pytest.mark.parametrize(
    ("header", "rows", "expected"),
    [
        (
            HEADER,
            ["a.mp4,2,2.6,x", "a.mp4,0:13,0:13.55,y", "a.mp4,19.5,21,z"],
            [("20", "25", "trained"), ("130", "135", "trained"), ("195", "199", "trained")],
        ),
        (
            "file_name,start_frame,end_frame,caption",
            ["a.mp4,7,12,x", "a.mp4,100,106,y"],
            [("7", "11", "trained"), ("100", "105", "trained")],
        ),
        (HEADER, ["cut.mp4,50,52,x"], [("0", "19", "already cut")]),
        (
            HEADER,
            ["variable.mp4,2,2.6,x", "variable.mp4,8,8.6,y"],
            [("20", "25", "trained"), ("110", "121", "trained")],
        ),
        (
            "file_name,start_frame,end_frame,caption",
            ["variable.mp4,20,26,x", "variable.mp4,100,109,y"],
            [("20", "25", "trained"), ("100", "108", "trained")],
        ),
    ],
    ids=["seconds", "frames", "cut video", "variable frame rate", "frames at a variable rate"],
)
def test_csv_has_the_frames_that_training_receives(write_clips, header, rows, expected):
    write_clips(rows, header)
    listed, _ = dry_run()
    assert select(listed, "first_frame", "last_frame", "status") == expected
    samples, seen = open_samples(load_run(Path("train.yaml")).config, [FRAMES]), defaultdict(set)
    for sample in map(samples.sample, range(48)):
        seen[sample.caption].update(numbers(sample.frames.numpy()))
    for row in listed:
        frames, last = seen[row["caption"]], int(row["last_frame"])
        has_odd_stride = row["last_frame"] == "121"  # whose rounding never reaches the last frame
        assert (min(frames), max(frames) + has_odd_stride) == (int(row["first_frame"]), last)


@pytest.mark.parametrize("extra", [[], ["gone.mp4,0,3,lost"] * 9], ids=["complete", "replaced"])
def test_held_out_rows_are_those_that_training_leaves_out(write_clips, caplog, extra):
    write_clips(extra + SESSIONS)
    overrides = ["validation_clips=2", "train_dataset.split_videos=false"]
    listed, stderr = dry_run(*overrides)
    samples = open_samples(load_run(Path("train.yaml"), overrides).config, [FRAMES])
    trained = {samples.sample(number).caption for number in range(24)}
    assert trained == {row["caption"] for row in listed if row["status"] == "trained"}
    held_out = {row["caption"] for row in listed if row["status"] == "held out"}
    assert {sample.caption for sample in samples.held_out} <= held_out
    (summary,) = (line for line in stderr.splitlines() if " rows of " in line)
    assert summary in caplog.messages
    if not extra:
        counts = "18 rows of 3 videos: 6 trained, 12 held out"
        assert summary == f"clips: {counts}; times from `start` and `end`, in seconds"


@pytest.mark.slow
@pytest.mark.usefixtures("quick_models")
def test_run_with_a_cache_matches_its_dry_runs_which_change_nothing(
    write_clips, flat_folder, caplog
):
    write_clips(["gone.mp4,0,3,lost", "a.mp4,0,6,long", *SESSIONS[4:6], *SESSIONS[10:13]])
    words = ("--clips", "clips", "--name", "mine", "--model", flat_folder, *QUICK)
    before = read_files()
    listed, stderr = dry_run(*words, "validation_clips=1")
    assert read_files() == before
    run("train", *words, "validation_clips=1")
    (summary,) = (line for line in stderr.splitlines() if " rows of " in line)
    assert summary in caplog.messages
    samples = open_samples(resolve_models(load_run(Path("runs/mine.yaml")).config))
    trained = {samples.sample(number).caption for number in range(60)}
    assert trained == {row["caption"] for row in listed if row["status"] == "trained"}

    Path("runs/mine.yaml").unlink()  # the real command would restore it
    before = read_files()
    assert dry_run(*words)[0] == listed  # the run remembers `validation_clips`
    dry_run(*words, "--resume", "none", "--time-columns", "none")
    assert read_files() == before
    assert read_model_outline("runs/mine").resolution == resolve(str(flat_folder)).defaults.side

    for name in "ab":  # a complete cache still has them
        Path(f"clips/{name}.mp4").unlink()
    caplog.clear()
    run("train", *words, "--steps", 2)
    assert any("held out, 1 missing" in line for line in caplog.messages)


def test_every_unusable_row_is_listed_although_training_would_stop(write_clips):
    rows = ["a.mp4,1,2,fine", "a.mp4,30,31,late", "a.mp4,soon,4,odd", "a.mp4,5,6,", "a.mp4,7,7.2,x"]
    write_clips([*rows, "gone.mp4,1,2,x", "gone.mp4,3,4,y", "torn.mp4,1,2,x", "b.mp4,5,5.4,x"])
    Path("clips/torn.mp4").write_bytes(b"a torn download")
    damage(Path("clips/b.mp4"), 45, 60, rate=10)
    listed, stderr = dry_run()
    statuses = ["trained", *["unusable"] * 4, "missing", "missing", "unusable", "unusable"]
    assert select(listed, "row", "status") == [(str(n), s) for n, s in enumerate(statuses, 1)]
    reasons = ("from 1 to 2 s", "outside", "'soon'", "caption is empty", "2 frames", "No such")
    assert all(reason in row["reason"] for reason, row in zip(reasons, listed, strict=False))
    assert "9 rows of 4 videos: 1 trained, 2 missing, 6 unusable" in stderr
    assert "Training would stop: clips: 6 of 7 time ranges could not be used" in stderr


def test_dataset_without_a_usable_row_replaces_the_earlier_results(write_clips):
    write_clips(SESSIONS[:3])
    dry_run("--clips", "clips", name="clips")
    with Image.open("dry-runs/clips.jpg") as sheet:
        assert sheet.height == 3 * FRAME_HEIGHT + 2 * GAP
    Path("clips/a.mp4").write_bytes(b"a torn download")
    for words in ([], ["--from-scratch"]):
        listed, stderr = dry_run("--clips", "clips", *words, "validation_clips=1", name="clips")
        assert {row["status"] for row in listed} == {"unusable"}
        assert "Training would stop: clips: 3 of 3" in stderr
    with Image.open("dry-runs/clips.jpg") as sheet:
        assert sheet.height == FRAME_HEIGHT
    assert len([*Path("dry-runs").glob("clips*")]) == 2
    assert not Path("runs").exists()


def test_sheet_names_the_row_and_the_time_of_each_clip(write_clips):
    write_clips(["gone.mp4,0,3,lost", 'a.mp4,"[2, 13]","[5, 16]",twice'])
    clips = sample_sheet_clips(VideoClips("clips", "clips", frames=4, fps=5, resolution=32), 3)
    assert len(clips) == 2
    for clip in clips:
        first, *_, last = numbers(clip.frames)
        assert clip.origin == ("row 2", f"{first / 10:.2f} to {last / 10:.2f} s", "a.mp4")


def test_captions_stay_text_and_files_of_the_user_are_kept(write_clips):
    write_clips(["a.mp4,0,1,=1+1", 'a.mp4,1,2,"@x, ""y""\nz"', "-b.mp4,2,3,\u732b"])
    Path("dry-runs").mkdir()
    for extension in ("csv", "jpg"):
        Path(f"dry-runs/mine.{extension}").write_text("my notes")
    listed, _ = dry_run()
    expected = [("a.mp4", "'=1+1"), ("a.mp4", '\'@x, "y"\nz'), ("'-b.mp4", "\u732b")]
    assert select(listed, "file", "caption") == expected
    assert [file.read_bytes() for file in Path("dry-runs").glob(".changed/*/*")] == [
        b"my notes"
    ] * 2

    shutil.copy("clips/metadata.csv", "dry-runs/mine.csv")
    words = ("--config", "train.yaml", "--captions", "dry-runs/mine.csv", "--dry-run")
    assert "would replace the caption table" in run("train", *words, code=2).stderr


def test_results_inside_the_dataset_do_not_become_training_data(footage, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(footage / "cut.mp4", tmp_path)
    words = ("--clips", ".", "--name", "mine", "--caption", "a dog")
    listed, _ = dry_run(*words)
    assert select(listed, "row", "file", "caption") == [("", "cut.mp4", "a dog")]
    assert dry_run(*words)[0] == listed


def test_official_model_is_not_downloaded_and_only_rank_zero_writes(
    write_clips, monkeypatch, capfd
):
    write_clips(SESSIONS[:2])
    words = ("train", "--clips", "clips", "--model", "Ryan-PR/DEMO", "--dry-run", "--json")
    monkeypatch.setattr("demo_t2v.cli.train.join_nodes", pytest.fail)
    with monkeypatch.context() as other_rank:
        other_rank.setattr("demo_t2v.cli.train.get_rank", lambda: 1)
        assert (run(*words).stderr, Path("dry-runs").exists()) == ("", False)
    run(*words, "train_dataset.aspect_ratio_buckets=true")
    record = json.loads(capfd.readouterr().out)
    assert (record["trained"], record["missing"], Path(record["csv"]).is_file()) == (2, 0, True)


@pytest.mark.parametrize("name", ["tiny", "sprites"])
def test_outline_has_the_sizes_of_the_resolved_model(name):
    model, outline = resolve(name), read_model_outline(name)
    assert (outline.resolution, outline.frames) == (model.defaults.side, model.defaults.frames)
    assert (outline.fps, outline.lora) == (model.defaults.fps, model.properties.lora)
    assert (ModelOutline().resolution, ModelOutline().frames) == (256, 16)


@pytest.mark.slow
def test_from_scratch_holds_out_the_listed_videos(write_clips):
    from demo_t2v.training.recipe.from_scratch import prepare_from_scratch

    write_clips([*SESSIONS[:2], *SESSIONS[6:8], *SESSIONS[12:14]])
    words = ("--clips", "clips", "--from-scratch", "validation_clips=1")
    listed, _ = dry_run(*words, name="clips")
    assert not Path("runs").exists()
    recipe = prepare_from_scratch(Path("clips"), Path("runs/clips"), overrides=words[3:])
    before = read_files()
    assert dry_run(*words[:3], name="clips")[0] == listed
    stages, _ = dry_run("--recipe", "runs/clips/configs/recipe.yaml", name="clips")
    assert read_files() == before
    config = recipe.load_stage(recipe.config.stages[-1])
    samples = open_samples(config, [FRAMES])
    trained = {samples.sample(number).caption for number in range(40)}
    assert len(trained) == 4
    for rows in (listed, [row for row in stages if row["dataset"].endswith("base")]):
        assert {row["caption"] for row in rows if row["status"] == "trained"} == trained


@pytest.mark.slow
def test_shards_list_their_samples_with_the_times_of_the_sources(write_clips):
    write_clips(["a.mp4,12,15,x", "a.mp4,3,3.2,short", "cut.mp4,,,whole"])
    done = run("data", "shards", "--videos", "clips", "--out", "tars")
    assert "clips: 3 rows of 2 videos: 3 usable; times from `start` and `end`" in done.stderr
    Path("tars/torn.tar").write_bytes(Path("tars/00000.tar").read_bytes()[:700])
    listed, stderr = dry_run("train_dataset={type: shards, folder: tars}")
    assert sorted(select(listed, "file", "caption", "start_seconds", "end_seconds", "status")) == [
        ("a.mp4", "short", "", "", "unusable"),
        ("a.mp4", "x", "12.0", "15.0", "trained"),
        ("cut.mp4", "whole", "0.0", "2.0", "trained"),
        ("torn.tar", "", "", "", "unusable"),
    ]
    assert "Training would stop" in stderr


class OwnClips:
    def __init__(self, sampling):
        self.videos = VideoClips("clips", "clips", frames=sampling.frames, resolution=32)

    def __len__(self):
        return 3

    def clip(self, index, seed):
        return self.videos.clip([0, 1][index], seed)


def test_custom_and_synthetic_datasets_list_what_they_can_tell(write_clips):
    write_clips(SESSIONS[:2])
    datasets = [
        {"type": "custom", "class": f"{__name__}:OwnClips"},
        {"type": "sprites", "clips": 1},
    ]
    Path("train.yaml").write_text(yaml.safe_dump(CONFIG | {"train_dataset": datasets}))
    listed, stderr = dry_run()
    assert select(listed[:2], "file", "caption") == [("a.mp4", "a at 0"), ("a.mp4", "a at 3")]
    assert [row["status"] for row in listed] == ["trained", "trained", "unusable", "trained"]
    assert "clip 2: IndexError" in stderr


def test_recipe_lists_each_stage_before_its_base_model_exists(write_clips, caplog):
    write_clips(SESSIONS[:2])
    second = CONFIG | {"log_dir": "runs/two/b", "base": "runs/two/a/final", "num_frames": 40}
    del second["resolution"]
    stages = [{"name": name, "description": name, "minutes": 1} for name in "ab"]
    recipe = {"out": "runs/two", "stages": stages, "models": {}}
    first = CONFIG | {"log_dir": "runs/two/a"}
    for name, content in {"a": first, "b": second, "recipe": recipe}.items():
        Path(f"{name}.yaml").write_text(yaml.safe_dump(content))
    listed, _ = dry_run("--recipe", "recipe.yaml", name="two")
    expected = [("clips in stage a", "trained"), ("clips in stage b", "unusable")]
    assert select(listed[::2], "dataset", "status") == expected
    assert "not found" not in caplog.text
    assert not Path("runs").exists()


def summarize(**options):
    videos = VideoClips("clips", "clips", frames=4, **options)
    return format_summary(videos, sample_row_counts(videos, ()))


def test_summary_counts_dropped_ranges_and_names_the_columns_that_were_read(write_clips):
    write_clips(["cut.mp4,50000,2000,x"], "file_name,start_ms,duration_ms,caption")
    assert summarize() == (
        "1 row of 1 video: 1 trained; times from `start_ms` plus `duration_ms`, in milliseconds; "
        "1 range dropped, as its video is already cut"
    )
    assert summarize(time_columns="none") == "1 row of 1 video: 1 trained"


def test_summary_says_if_it_has_only_sampled_the_rows(write_clips, monkeypatch):
    write_clips(SESSIONS[:12] + [f"gone.mp4,{start},20,x" for start in range(6)])
    videos = VideoClips("clips", "clips")
    assert videos.describe_missing().endswith("1 of 3 videos are missing in clips: gone.mp4")
    monkeypatch.setattr(video_clips, "MAX_INSPECTED_VIDEOS", 4)
    assert (
        "18 rows of 3 videos: about 12 trained, about 6 missing (from a sample of 4)" in summarize()
    )


def test_bad_ranges_get_other_units_as_advice_and_stop_shards_of_any_length(
    write_clips, monkeypatch
):
    write_clips(["a.mp4,0,10,x", "a.mp4,100,132,y", "gone.mp4,0,1,z"])
    with pytest.raises(ClipError, match=r"1 of 2 time ranges.*`start,end:frames`.*`none`") as error:
        VideoClips("clips", "clips").check_videos()
    assert "max_bad_share=1" not in str(error.value)
    monkeypatch.setattr(video_clips, "MAX_COUNTED_VIDEOS", 2)
    words = ("data", "shards", "--videos", "clips", "--out", "tars")
    assert "1 of 2 time ranges" in run(*words, code=2).stderr
    assert not Path("tars").exists()
    assert "\n2 time ranges\n" in run(*words, "--time-columns", "start,end:frames").stderr
