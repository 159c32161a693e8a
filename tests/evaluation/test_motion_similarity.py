"""Motion similarity compares the motion of videos with that of `--real` or of a run's clips."""

import shutil
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.data.clips.decoded import decode_videos
from demo_t2v.data.clips.table_clips import ClipTable
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video import write_video
from demo_t2v.evaluation import motion_references, run_clips
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.extractors.video_encoders import I3D
from demo_t2v.evaluation.folder_scores import FolderScorer, LabeledFolder, score_folders
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics import AMONG_REFERENCES, MOTION_SIMILARITY
from demo_t2v.evaluation.motion_references import (
    CHANGED_RUN_CLIPS,
    CHANGED_RUN_ROWS,
    RUN_CLIPS,
    MotionReferences,
)
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import read_results, save_results
from demo_t2v.evaluation.run_clips import find_run_references, match_training_folder
from demo_t2v.evaluation.videos import VideoSource, list_videos
from demo_t2v.training.config_record import ConfigRecord
from demo_t2v.training.tasks import make_task
from demo_t2v.training.trainer import train
from demo_t2v.visualization import normalized_flow
from helpers import in_process
from helpers.program import assert_one_line
from helpers.quick_models import cached_loading, quick_models  # noqa: F401
from helpers.tiny_adapter import adapter_training
from helpers.tiny_i3d import write_tiny_i3d


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def slide(speed=2, length=6, seed=0, size=32):
    """Return frames of a texture that moves right by `speed` 32nds of their width per frame."""
    cells = np.random.default_rng(seed).integers(256, size=(8, 8, 3), dtype=np.uint8)
    image = np.asarray(Image.fromarray(cells).resize((size, size)))
    return np.stack([np.roll(image, speed * n * size // 32, 1) for n in range(length)])


def turn(frames):
    """Append the reversed frames, so that only the first half moves in their direction."""
    return np.concatenate([frames, frames[-2::-1]])


def source(frames, fps=8):
    return VideoSource("clip", frames, fps=fps)


def measure(videos, references):
    if isinstance(references, list):
        references = MotionReferences.from_videos(references)
    metric = references.make_metric(videos, None)
    return compute_metrics([metric], videos, subject="videos").metrics[0]


def write_clips(folder, *clips, fps=8):
    Path(folder).mkdir(parents=True)
    for number, frames in enumerate(clips):
        write_video(frames, Path(folder, f"{number}.mp4"), fps)
        Path(folder, f"{number}.txt").write_text(f"a car {number}")


def run(*words):
    done = in_process.run(Path.cwd(), *words)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize(
    ("frames", "fps", "low", "high"),
    [
        (slide(seed=1), 8, 0.9, 1),
        (slide(seed=1, size=96), 8, 0.9, 1),
        (slide(1, 11, seed=1), 16, 0.9, 1),
        (slide(1, seed=1), 8, 0.6, 0.75),  # the square root of the ratio of the speeds
        (slide(-2), 8, -0.2, 0.1),
        (slide().transpose(0, 2, 1, 3), 8, -0.2, 0.1),
        (slide(0), 8, 0, 0),
        (np.zeros((6, 32, 32, 3), np.uint8), 8, 0, 0),
        (np.random.default_rng(0).integers(256, size=(6, 32, 32, 3), dtype=np.uint8), 8, -0.3, 0.3),
    ],
    ids=["content", "size", "rate", "slower", "reversed", "down", "static", "black", "noise"],
)
def test_score_depends_on_direction_and_speed_only(frames, fps, low, high):
    assert low <= measure([source(frames, fps)], [source(slide())]).figure.value <= high


@pytest.mark.parametrize("length", [3, 17, 40])
def test_video_equals_itself(length):
    video = source(turn(slide(1, length))[-length - 1 : -1][::-1])
    assert measure([video], [video]).figure.value == pytest.approx(1)


@pytest.mark.parametrize(
    ("frames", "fps"), [(turn(slide(1, 21)), 16), (turn(slide(4, 6)), 4), (turn(slide(4, 7)), 4)]
)
def test_references_cover_the_time_span_of_the_videos(frames, fps):
    estimate = measure([source(slide(length=11))], [source(frames, fps)]).figure
    assert estimate.value > 0.9
    assert not any("longer" in note for note in estimate.notes)


def test_target_is_the_mean_over_pairs_of_different_references():
    references = [source(slide()), source(slide()), source(slide(-2))]
    opposite = measure(references[:1], references[2:]).figure.value
    estimate = measure(references[:1], references).figure
    assert estimate.value == pytest.approx((2 + opposite) / 3)
    assert estimate.extra[AMONG_REFERENCES] == pytest.approx((1 + 2 * opposite) / 3)


def test_unusable_videos_and_references_are_skipped_with_a_note():
    videos = [source(slide()), source(slide(length=2))]
    references = [source(clip) for clip in (slide(length=3), slide(0), slide(length=1))]
    estimate = measure(videos, references).figure
    assert (estimate.count, estimate.extra) == (1, {})
    assert estimate.value > 0.9
    for text in ("only one reference", "2 static or too short", "longer than 1", "1 video with"):
        assert text in "; ".join(estimate.notes)


@pytest.mark.parametrize(
    ("video", "reference", "reason"),
    [
        (slide(length=1), slide(), "at least 3 frames"),
        (slide(length=2), slide(), "at least 3 frames"),
        (slide(), slide(0), "static or too short"),
        (slide(), slide(length=1), "static or too short"),
    ],
)
def test_undefined_score_gives_a_reason(video, reference, reason):
    result = measure([source(video)], [source(reference)])
    assert result.figure is None
    assert reason in result.not_computed


def test_selection_is_seeded_and_leaves_all_real_videos_to_fvd(monkeypatch):
    monkeypatch.setattr(motion_references, "MAX_REFERENCES", 2)
    write_tiny_i3d(Path("i3d.pt"))
    for name, seeds in (("a", (0, 1)), ("b", (2, 3)), ("real", range(4, 8))):
        write_clips(name, *(slide(length=10, seed=seed) for seed in seeds))
    options = ("--real", "real", "--i3d", "i3d.pt", "--out")
    with patch.object(I3D, "extract", autospec=True, side_effect=I3D.extract) as extract:
        run("evaluate", "videos", "a", "b", *options, "out")
    assert extract.call_count == 2 + 2 + 4
    run("evaluate", "videos", "b", *options, "b.json")
    together, alone = read_results(Path("out/b.json")), read_results(Path("b.json"))
    assert together.estimates == alone.estimates
    assert "FVD (I3D)" in alone.estimates
    assert "uses a seeded selection of 2 of 4 clips" in alone.estimates[MOTION_SIMILARITY].notes


@pytest.mark.parametrize(
    ("folder", "version", "fault"),
    [("a", 2, "counts blotches as motion"), ("b", 3, "drops the motion of fast")],
    ids=["same videos", "other videos"],
)
def test_scores_of_a_former_estimator_are_not_tested_against_new_ones(
    folder, version, fault, monkeypatch
):
    for name, speed in (("a", 2), ("b", 1), ("right", 3)):
        write_clips(name, slide(speed, seed=len(name)), slide(speed, seed=9))
    with monkeypatch.context() as former:
        former.setattr(normalized_flow, "VERSION", version)
        run("evaluate", "videos", "a", "--real", "right", "--out", "old.json")
    run("evaluate", "videos", folder, "--real", "right", "--out", "new.json")
    (section,) = make_sections([Path("old.json"), Path("new.json")])
    rows = {
        MOTION_SIMILARITY,
        f"{MOTION_SIMILARITY} v{version}",
        f"flow score v{version} (Lucas-Kanade)",
    }
    assert rows < section.metrics.keys()
    assert {metric for metric, *_ in section.tests} == {"temporal flickering"}
    assert sum(fault in note for note in section.notes) == 1


def test_other_references_are_scored_again_and_get_their_own_row_in_a_report():
    for name, speed in (("a", 2), ("b", 1), ("right", 2), ("left", -2)):
        write_clips(name, slide(speed, seed=len(name)), slide(speed, seed=9))
    run("evaluate", "videos", "a", "--real", "right", "--out", "out")
    assert read_results(Path("out/a.json")).estimates[MOTION_SIMILARITY].value > 0.9
    shutil.rmtree("right")
    Path("left").rename("right")
    run("evaluate", "videos", "a", "--real", "right", "--out", "out")
    assert read_results(Path("out/a.json")).estimates[MOTION_SIMILARITY].value < 0.1

    run("evaluate", "videos", "b", "--out", "plain.json")
    (section,) = make_sections([Path("out/a.json"), Path("plain.json")])
    assert [column.subject for column in section.columns] == ["a", "b", AMONG_REFERENCES]
    scorer = FolderScorer(
        FeatureExtractorConfig(), references=MotionReferences([source(slide())], 1)
    )
    scores = score_folders([LabeledFolder("b", Path("b"))], None, scorer)
    save_results(scores.results[0], Path("other.json"))
    (section,) = make_sections([Path("out/a.json"), Path("other.json")])
    assert {f"{MOTION_SIMILARITY} to set {n}" for n in (1, 2)} < section.metrics.keys()
    tested = {metric for metric, *_ in section.tests}
    assert tested
    assert not any(MOTION_SIMILARITY in metric for metric in tested)


def test_columns_of_different_lengths_each_get_their_value_to_aim_for():
    write_clips("short", slide(length=4, seed=2))
    write_clips("long", slide(length=7, seed=3))
    write_clips("real", slide(length=7), turn(slide(length=4)))
    run("evaluate", "videos", "short", "long", "--real", "real", "--out", "out")
    (section,) = make_sections([Path("out/short.json"), Path("out/long.json")])
    values = {item.subject: item.estimates[MOTION_SIMILARITY].value for item in section.columns}
    assert values[f"{AMONG_REFERENCES} for short"] > 0.95
    assert values[f"{AMONG_REFERENCES} for long"] < 0.8


def test_images_and_corrupt_files_are_refused_as_real_videos():
    write_clips("a", slide())
    Path("real").mkdir()
    for name, frame in zip(("cat", "dog"), slide(length=2), strict=True):
        Image.fromarray(frame).save(f"real/{name}.jpg")
    done = in_process.run(Path.cwd(), "evaluate", "videos", "a", "--real", "real")
    assert done.returncode == 2
    assert "real contains no videos" in done.stderr
    shutil.rmtree("real")
    write_clips("real", slide(seed=1))
    Path("real/1.mp4").write_bytes(b"corrupt")
    done = in_process.run(Path.cwd(), "evaluate", "videos", "a", "--real", "real")
    assert_one_line(done, 2, "1.mp4")


def test_rows_follow_the_prompts_without_being_scored_again():
    write_clips("a", *(slide(length=2, seed=seed, size=16) for seed in range(11)))
    names = [f"{number}.mp4" for number in range(11)]

    def list_rows(files):
        folders = [LabeledFolder("a", Path("a"), files)]
        score_folders(folders, Path("out"), FolderScorer(FeatureExtractorConfig()))
        (section,) = make_sections([Path("out/a.json")])
        return [row["name"] for row in section.columns[0].videos]

    assert list_rows(None) == names
    with patch.object(FolderScorer, "score", side_effect=AssertionError):
        assert list_rows(names[::-1]) == names[::-1]
        assert list_rows(sorted(names)) == names  # the order in which 0.29 stored all results
    assert not Path("out/.changed").exists()


def record_run(dataset, **keys):
    """Write the config record of `runs/run`, as the start of training does."""
    config = adapter_training(Path("model"), Path("runs"), train_dataset=dataset, **keys)
    config.log_dir.mkdir(parents=True)
    ConfigRecord(config, config, None, 0).write()
    return RunFolder(config.log_dir)


FOLDER = {"type": "folder", "folder": "clips", "sample_fps": 4}


@pytest.mark.parametrize("playback_fps", [4, 24])
def test_clips_of_a_run_are_sampled_as_in_training(playback_fps):
    write_clips("clips", slide(1, 20), slide(1, 20, seed=1))
    references = find_run_references(record_run(FOLDER))
    assert measure([source(slide(2, 4), playback_fps)], references).figure.value > 0.9
    assert find_run_references(RunFolder(Path("runs/run"))).depends_on == references.depends_on


def test_clips_of_a_run_keep_their_time_ranges_and_omit_images_and_bad_files():
    Path("clips").mkdir()
    write_video(turn(slide(1, 17)), Path("clips/a.mp4"), 8)
    Image.fromarray(slide()[0]).save("clips/b.png")
    Path("clips/c.mp4").write_bytes(b"corrupt")
    rows = ["file_name,caption,start,end", "a.mp4,left,2,3", "a.mp4,left,3,4"]
    rows += [f"{name},a car,," for name in ("b.png", "c.mp4", "missing.mp4")]
    Path("clips/metadata.csv").write_text("\n".join(rows))
    references = find_run_references(record_run([{"type": "sprites", "clips": 2}, FOLDER]))
    assert len(references.clips) == 2
    assert measure([source(slide(-2, 4))], references).figure.value > 0.9


def test_finished_run_is_not_asked_for_time_columns():
    Path("clips").mkdir()
    write_video(slide(1, 12), Path("clips/a.mp4"), 2)
    Path("clips/metadata.csv").write_text("file_name,caption,x,y\na.mp4,left,2,3")
    assert len(find_run_references(record_run(FOLDER)).clips) == 1


def test_finished_run_that_would_be_asked_never_loses_its_ranges(caplog):
    Path("clips").mkdir()
    for name in "ab":
        write_video(slide(1, 12), Path(f"clips/{name}.mp4"), 2)
    rows = "file_name,caption,start,end,x,y\na.mp4,left,,,2,3\nb.mp4,left,1,4,2,3"
    Path("clips/metadata.csv").write_text(rows)
    run = record_run(FOLDER)
    assert find_run_references(run) is None
    assert "ignored_" in caplog.text
    Path("clips/metadata.csv").write_text(rows.replace("x,y", "ignored_x,ignored_y"))
    assert len(find_run_references(run).clips) == 2


def test_run_from_scratch_uses_its_decoded_clips():
    write_clips("videos", slide(1, 8), slide(1, 8, seed=1))
    decode_videos(VideoClips("videos", "videos", frames=4, fps=4, resolution=32), Path("clips"))
    references = find_run_references(record_run(FOLDER | {"type": "decoded"}))
    assert measure([source(slide(2, 4))], references).figure.value > 0.9


def test_clips_of_a_run_are_not_confused_with_those_of_the_working_directory(monkeypatch):
    write_clips("project/clips", slide(1, 8))
    write_clips("clips", slide(-1, 8))
    with monkeypatch.context() as context:
        context.chdir("project")
        record_run(FOLDER)
    elsewhere = RunFolder(Path("project/runs/run"))
    assert measure([source(slide(2, 4))], find_run_references(elsewhere)).figure.value > 0.9
    shutil.rmtree("project/clips")
    assert find_run_references(elsewhere) is None


@pytest.mark.parametrize(
    ("dataset", "message"),
    [
        (FOLDER, "are images"),
        (FOLDER | {"folder": "empty"}, "Cannot read the run's clips"),
        ([FOLDER, FOLDER], "several folders"),
    ],
)
def test_run_without_usable_clips_gets_a_message(dataset, message):
    for name in ("clips", "empty"):
        Path(name).mkdir()
    Image.fromarray(slide()[0]).save("clips/a.png")
    Path("clips/a.txt").write_text("a car")
    with patch.object(run_clips, "inform") as inform:
        assert find_run_references(record_run(dataset)) is None
    assert message in inform.call_args.args[0]


def test_moved_run_uses_a_folder_only_if_it_has_the_trained_clips(tmp_path, flat_folder):
    write_clips("clips", slide(), slide(seed=1))
    config = adapter_training(flat_folder, tmp_path, train_dataset=FOLDER, num_steps=1)
    config = config.model_copy(update={"log_dir": Path("run")})
    config.log_dir.mkdir()
    ConfigRecord(config, config, None, 0).write()
    shutil.copytree("run", "moved")
    assert len(find_run_references(RunFolder(Path("moved"))).clips) == 2
    shutil.rmtree("clips")
    write_clips("clips", slide(-2))
    assert find_run_references(RunFolder(Path("moved"))) is None
    changed = find_run_references(RunFolder(Path("run")))
    assert len(changed.clips) == 1
    assert CHANGED_RUN_CLIPS in measure([source(slide())], changed).figure.notes
    for real, note in ((tmp_path / "clips", CHANGED_RUN_CLIPS), (tmp_path, "")):
        assert match_training_folder(RunFolder(Path("run")), ClipTable(real))[1] == note


TURNS = "file_name,caption,start,end\n0.mp4,a car,0,1\n0.mp4,a car,1,2\n"


def record_turns(table=TURNS, **dataset):
    """Record a run on a video that moves right for 2 s, and then left."""
    Path("clips").mkdir()
    write_video(turn(slide(1, 25))[8:], Path("clips/0.mp4"), 8)
    Path("clips/metadata.csv").write_text(table)
    return record_run(FOLDER | dataset)


@pytest.mark.parametrize(
    ("table", "note"),
    [
        (TURNS.replace("1,2", "1.0,0:02"), RUN_CLIPS),
        (TURNS.replace("1,2", "3,4"), CHANGED_RUN_ROWS),
        ("file_name,caption\n0.mp4,a car\n0.mp4,a car\n", CHANGED_RUN_ROWS),
    ],
    ids=["respelled", "moved", "removed"],
)
def test_ranges_that_were_edited_after_training_get_a_note(table, note):
    folder = record_turns()
    Path("clips/metadata.csv").write_text(table)
    assert note in measure([source(slide())], find_run_references(folder)).figure.notes
    assert match_training_folder(folder, ClipTable(Path("clips")))[1] == note


def test_run_whose_ranges_now_need_the_option_never_gets_whole_videos(caplog):
    folder = record_turns()
    Path("clips/metadata.csv").write_text(TURNS.replace("start,end", "x,y"))
    assert find_run_references(folder) is None
    assert "--time-columns x,y:s" in caplog.text
    assert (
        RUN_CLIPS in measure([source(slide())], find_run_references(folder, "x,y:s")).figure.notes
    )


def test_naming_the_columns_that_the_run_detected_is_no_change():
    folder = record_turns(TURNS.replace("0.mp4,a car,0,1\n", ""))
    assert match_training_folder(folder, ClipTable(Path("clips"), "start,end:s"))[1] == RUN_CLIPS


def test_training_folder_is_read_with_the_runs_columns_unless_the_command_names_others():
    folder = record_turns(TURNS.replace("start,end", "x,y"), time_columns="x,y:s")
    for option, note, count in ((None, RUN_CLIPS, 2), ("none", CHANGED_RUN_ROWS, 1)):
        table, found = match_training_folder(folder, ClipTable(Path("clips"), option))
        real = RealVideos(table)
        assert (found, len(real.select_clips(real.videos))) == (note, count)
        references = find_run_references(folder, option)
        assert note in measure([source(slide())], references).figure.notes


def test_stored_scores_get_the_current_origin_of_their_references():
    write_clips("clips", slide())
    write_clips("videos", slide(seed=1))
    for origin in ("", RUN_CLIPS, CHANGED_RUN_CLIPS, CHANGED_RUN_ROWS, ""):
        real = RealVideos(ClipTable(Path("clips")))
        scorer = FolderScorer(FeatureExtractorConfig(), real=real, real_origin=origin)
        score_folders([LabeledFolder("videos", Path("videos"))], Path("out"), scorer)
        report = Path("out/report.md").read_text("utf-8")
        assert ("own" in report.replace("own measure", "").split()) == bool(origin)
        for note in (CHANGED_RUN_CLIPS, CHANGED_RUN_ROWS):
            assert (note in report) == (origin == note)
    assert not Path("out/.changed").exists()


@pytest.mark.parametrize("name", ["{:05}.png", "frame_{}.jpg"])
def test_one_folder_of_frames_is_one_video(name, monkeypatch):
    Path("tram").mkdir()
    for number, frame in enumerate(slide(length=12)):
        Image.fromarray(frame).save(Path("tram", name.format(number)))
    (clip,) = list_videos(Path("tram"))
    assert measure([source(slide(length=12))], [clip]).figure.value > 0.9
    monkeypatch.chdir("tram")
    assert [video.name for video in list_videos(Path())] == ["tram"]
    write_video(slide(), Path("a.mp4"), 8)
    assert [video.name for video in list_videos(Path())] == ["a.mp4"]


@pytest.mark.parametrize("names", [("1.png",), ("cat.png", "dog.png"), ("1.png", "2.png", "1.txt")])
def test_folder_of_images_is_not_a_video(names):
    Path("images").mkdir()
    for name in names:
        Image.fromarray(slide()[0]).save(Path("images", name), "PNG")
    with pytest.raises(EvaluationError, match="contains no videos"):
        list_videos(Path("images"))


@pytest.mark.usefixtures("quick_models")
def test_compare_uses_the_clips_of_its_run_while_they_exist(tmp_path, flat_folder, caplog):
    clips = tmp_path / "private-clips"
    write_clips(clips, slide(), slide(seed=1))
    write_clips("other", slide(-2))
    dataset = {"type": "folder", "folder": clips, "sample_fps": 8}
    config = adapter_training(flat_folder, tmp_path, train_dataset=dataset, num_steps=1)
    for _ in train(make_task(config), config):
        pass
    ConfigRecord(config, config, None, 0).write()
    command = ("compare", "a car", "--steps", "1", "--run", "run", "--out", "out")

    def read_metric():
        results = read_results(Path("out/base.json"))
        assert not results.real_sha256
        return next(metric for metric in results.metrics if metric.name == MOTION_SIMILARITY)

    assert AMONG_REFERENCES in run(*command).stdout
    assert read_metric().figure.extra[AMONG_REFERENCES] > 0.9
    for file in Path("out").glob("report.*"):
        text = file.read_text("utf-8")
        assert "own measure" in text
        assert "own training clips" in text
        assert clips.name not in text
        assert tmp_path.name not in text
    run(*command, "--real", "other")
    assert read_metric().depends_on["references"] == "1 of 1"
    shutil.rmtree(clips)
    with caplog.at_level("INFO", "demo_t2v"):
        run(*command)
    assert "no longer in" in caplog.text
    assert read_metric().figure is None
