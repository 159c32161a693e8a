"""A video that was edited in place or has no record is kept when it is generated again."""

import errno
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.atomic_io import hash_path
from demo_t2v.data.folder import find_clips, list_dataset_files
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.jobs import Job, make_jobs
from demo_t2v.inference.mixed_workload import MixedWorkload
from demo_t2v.inference.outputs import OutputFolder
from helpers import in_process
from helpers.disks import use_poor_disk
from helpers.systems import link_or_copy

SETTINGS = {"fps": 8, "height": 32, "width": 32, "dtype": "auto"}
FRAMES = np.full((3, 32, 32, 3), 90, dtype=np.uint8)
JOB = Job("7", "a rocket", 0, 123)
WARNING = "Edited or corrupt videos will be generated again"
UNRECORDED = "that manifest.jsonl does not list"
QUICK = ("--steps", 1, "--frames", 2, "--device", "cpu")


def open_out(location: Path | str, video_format: str = "mp4", variants: bool = False):
    """Open a folder as a new command does."""
    folder = open_folder(str(location), "sprites", SETTINGS | {"format": video_format}, "12ab")
    return replace(folder, allows_variants=variants)


def save(folder: OutputFolder, overwrite: bool = False) -> Path:
    assert folder.find_missing_jobs([JOB], overwrite) == [JOB]
    folder.prepare()
    return folder.path / folder.save(JOB, FRAMES, 1.0)["file"]


def edit(video: Path, gray: int = 10) -> str:
    """Replace a video with a larger one, and return the new hash."""
    if video.is_dir():
        shutil.rmtree(video)
    frames = np.full((3, 64, 64, 3), gray, dtype=np.uint8)
    write_video(frames, video, 8, None if video.suffix else "png")
    return hash_path(video)


@pytest.mark.parametrize("is_poor_disk", [False, True])
@pytest.mark.parametrize("video_format", ["mp4", "webm", "gif", "png"])
def test_every_edit_is_kept_where_no_command_reads_it(
    tmp_path, monkeypatch, video_format, is_poor_disk
):
    if is_poor_disk:
        use_poor_disk(monkeypatch)
    video = save(open_out(tmp_path, video_format))
    original = hash_path(video)
    clips = find_clips(list_dataset_files(tmp_path))
    edits = []
    for gray in (10, 200):
        edits.append(edit(video, gray))
        assert save(open_out(tmp_path, video_format)) == video
    assert hash_path(video) == original
    assert [hash_path(tmp_path / ".changed" / number / video.name) for number in "12"] == edits
    assert [source.name for source in list_videos(tmp_path)] == [video.name]
    assert find_clips(list_dataset_files(tmp_path)) == clips


def test_an_edit_stays_in_place_until_its_replacement_is_written(tmp_path):
    video = save(open_out(tmp_path))
    edited = edit(video)
    folder = open_out(tmp_path)
    folder.find_missing_jobs([JOB])
    folder.prepare()
    with pytest.raises(ValueError, match="Expected uint8"):
        folder.save(JOB, FRAMES[0], 1.0)
    assert hash_path(video) == edited
    assert not (tmp_path / ".changed").exists()


def test_images_added_to_a_frame_folder_are_kept(tmp_path):
    video = save(open_out(tmp_path, "png"))
    frames = {file.name for file in video.iterdir()}
    added = {"0000 copy.png", "0001_mask.png", "notes.txt"}
    for name in added:
        (video / name).write_bytes(b"mine")
    save(open_out(tmp_path, "png"))
    assert {file.name for file in video.iterdir()} == frames
    assert {file.name for file in tmp_path.glob(".changed/1/*/*")} == frames | added


def test_overwrite_keeps_nothing(tmp_path, caplog):
    edit(save(open_out(tmp_path)))
    folder = open_out(tmp_path)
    folder.find_missing_jobs([JOB])
    save(folder, overwrite=True)
    folder.warn_about_changed_videos([JOB])
    assert not (tmp_path / ".changed").exists()
    assert not caplog.text


def test_concurrent_commands_keep_only_the_edit(tmp_path):
    edited = edit(save(open_out(tmp_path)))
    folders = [open_out(tmp_path), open_out(tmp_path)]
    for folder in folders:
        folder.find_missing_jobs([JOB])
    for folder in folders:
        folder.save(JOB, FRAMES, 1.0)
    assert [hash_path(file) for file in tmp_path.glob(".changed/*/*")] == [edited]


def test_an_edit_that_is_moved_away_during_the_run_needs_no_backup(tmp_path, caplog):
    video = save(open_out(tmp_path))
    edit(video)
    folder = open_out(tmp_path)
    folder.find_missing_jobs([JOB])
    video.rename(tmp_path / "mine.mp4")
    assert folder.save(JOB, FRAMES, 1.0)["file"] == video.name
    assert not caplog.text


@pytest.mark.parametrize("variants", [False, True])
@pytest.mark.parametrize("video_format", ["mp4", "png"])
def test_new_video_gets_another_name_if_the_edit_cannot_be_moved(
    tmp_path, caplog, video_format, variants
):
    (tmp_path / ".changed").write_bytes(b"a file where the folder belongs")
    edits = {}
    video = save(open_out(tmp_path, video_format, variants))
    for gray in (10, 200):  # the second edit is of the renamed video
        edits[video] = edit(video, gray)
        video = save(open_out(tmp_path, video_format, variants))
        assert video not in edits
        assert f"so the new video is saved as {video.name}." in caplog.text
        later = open_out(tmp_path, video_format, variants)
        assert later.find_missing_jobs([JOB]) == []
        assert later.get_video_path(JOB) == video
    assert {file: hash_path(file) for file in edits} == edits
    for file in edits:  # as the warning advises
        file.rename(file.with_name(f".{file.name}"))
    assert open_out(tmp_path, video_format, variants).find_missing_jobs([JOB]) == []


def test_a_locked_edit_stays_and_leaves_no_empty_backup(tmp_path, monkeypatch):
    video = save(open_out(tmp_path))
    edited = edit(video)

    def rename(source, target, rename=Path.replace):
        if source == video:
            raise PermissionError(errno.EACCES, "Access is denied", str(source))
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", rename)
    monkeypatch.setattr(Path, "replace", rename)
    assert save(open_out(tmp_path)) != video
    assert hash_path(video) == edited
    assert not list(tmp_path.glob(".changed/*/*"))


def test_a_remote_folder_only_warns(tmp_path, caplog):
    url = f"file://{tmp_path.as_posix()}"
    video = tmp_path / save(open_out(url)).name
    original = hash_path(video)
    edit(video)
    folder = open_out(url)
    save(folder)
    folder.warn_about_changed_videos([JOB])
    assert f"{video.name}). The existing files in {url} will be replaced." in caplog.text
    assert hash_path(video) == original
    assert not (tmp_path / ".changed").exists()


@pytest.mark.parametrize(
    "words",
    [
        ("generate", "a car", "--repeat", 2),
        ("grid", "--content", "a car", "--motion", "rises", "--motion", "falls"),
    ],
)
def test_a_command_warns_once_and_only_about_edits(tmp_path, flat_folder, caplog, words):
    def run():
        caplog.clear()
        done = in_process.run(tmp_path, *words, "--model", flat_folder, *QUICK, "--out", "out")
        assert done.returncode == 0, done.stderr
        return [message for message in caplog.messages if WARNING in message]

    assert run() == []
    videos = sorted(tmp_path.glob("out/*a-car*.mp4"))
    edits = {edit(video, 50 * number) for number, video in enumerate(videos)}
    (warning,) = run()
    assert "2 in all" in warning
    assert "out/.changed" in warning
    assert all(video.name in warning for video in videos)
    assert {hash_path(file) for file in tmp_path.glob("out/.changed/1/*")} == edits
    assert run() == []


def test_a_command_with_two_models_warns_once(tmp_path, flat_folder, caplog):
    link_or_copy(tmp_path / "other", flat_folder)
    options = {"out": str(tmp_path / "out"), "num_inference_steps": 1, "num_frames": 2}
    config = load(InferenceConfig, None, (), options)
    jobs = make_jobs([("1", "a car"), ("2", "a fish")], repeat=1, seed=0)
    assignments = [(str(flat_folder), jobs[0]), (str(tmp_path / "other"), jobs[1])]
    MixedWorkload.prepare_models(config, assignments).run(Mock())
    edits = {edit(video, 50 * number) for number, video in enumerate(tmp_path.glob("out/*.mp4"))}
    MixedWorkload.prepare_models(config, assignments).run(Mock())
    (warning,) = (message for message in caplog.messages if WARNING in message)
    assert "2 in all" in warning
    assert {hash_path(file) for file in tmp_path.glob("out/.changed/1/*")} == edits
    (tmp_path / "out/manifest.jsonl").unlink()
    for video in tmp_path.glob("out/*.mp4"):
        edit(video)
    caplog.clear()
    MixedWorkload.prepare_models(config, assignments).run(Mock())
    (warning,) = (message for message in caplog.messages if "2 in all" in message)
    assert UNRECORDED in warning


def generate(folder, model, caplog, *options):
    """Run `generate`, and return its warnings about unrecorded videos."""
    caplog.clear()
    done = in_process.run(folder, "generate", "a car", "--model", model, *QUICK, *options)
    assert done.returncode == 0, done.stderr
    assert WARNING not in caplog.text
    return [message for message in caplog.messages if UNRECORDED in message]


@pytest.mark.parametrize("video_format", ["mp4", "png"])
def test_unrecorded_videos_are_kept_with_one_warning(tmp_path, flat_folder, caplog, video_format):
    options = (tmp_path, flat_folder, caplog, "--repeat", 3, "--format", video_format)
    assert generate(*options) == []
    manifest = tmp_path / "outputs/manifest.jsonl"
    same, *others = sorted(tmp_path.glob("outputs/1-a-car-*"))
    for number in "12":
        manifest.unlink()
        mine = {edit(video, 50 * index + int(number)) for index, video in enumerate(others)}
        (warning,) = generate(*options)
        assert f"2 in all: {others[0].name}, {others[1].name})" in warning
        assert "outputs/.changed" in warning
        assert {hash_path(file) for file in tmp_path.glob(f"outputs/.changed/{number}/*")} == mine
    manifest.unlink()  # as after a kill, the new videos are identical
    assert generate(*options) == []
    manifest.unlink()
    edit(same)
    assert generate(*options, "--overwrite") == []
    assert len([*tmp_path.glob("outputs/.changed/*/*")]) == 4


def test_an_interrupted_command_reports_its_backups(tmp_path, caplog):
    edit(tmp_path / "7-a-rocket-0.mp4")
    folder = open_out(tmp_path)
    folder.find_missing_jobs([JOB])
    with suppress(KeyboardInterrupt), folder.warn_about_unrecorded_videos():
        replace(folder, new={**folder.new}).save(JOB, FRAMES, 1.0)  # as another process does
        raise KeyboardInterrupt
    assert "1 in all: 7-a-rocket-0.mp4). They were moved" in caplog.text


def test_an_unrecorded_video_stays_if_it_cannot_be_moved(tmp_path, flat_folder, caplog):
    (tmp_path / "outputs").mkdir()
    (tmp_path / "outputs/.changed").touch()
    mine = edit(video := tmp_path / "outputs/1-a-car-0.mp4")
    assert generate(tmp_path, flat_folder, caplog) == []
    assert "so the new video is saved as" in caplog.text
    assert hash_path(video) == mine


def test_a_remote_folder_warns_before_replacing_an_unrecorded_video(tmp_path, caplog):
    mine = edit(video := tmp_path / "7-a-rocket-0.mp4")
    folder = open_out(f"file://{tmp_path.as_posix()}")
    folder.find_missing_jobs([JOB])
    with folder.warn_about_unrecorded_videos():
        assert "will be replaced. To keep them, stop this command" in caplog.text
        folder.save(JOB, FRAMES, 1.0)
    assert len(caplog.messages) == 1
    assert hash_path(video) != mine
    assert not (tmp_path / ".changed").exists()


@pytest.mark.parametrize("suffix", ["", "/"])
@pytest.mark.parametrize("key", ["model", "lora", "motion_word"])
def test_overwrite_replaces_the_video_of_retrained_weights(tmp_path, key, suffix):
    def write(name, digest, overwrite=False, **settings):
        folder = open_out(tmp_path, variants=True).with_settings(**settings)
        if name and key == "model":
            folder = replace(folder, model=name, model_hash=digest)
            folder = folder.with_settings(speed_calibration=digest)
        elif name:
            folder = folder.with_settings(**{key: name, f"{key}_hash": digest})
        return save(folder, overwrite)

    plain = write(None, None, lora=None, motion_word=[])
    other = write("other", "0")
    own = write("mine", "1")
    assert len({plain, other, own}) == 3
    assert write(f"mine{suffix}", "2", overwrite=True) == own
    assert write("mine", "3") not in (plain, other, own)
    assert write("mine", "4", overwrite=True, fps=12) == plain  # these settings have no video yet


def test_overwrite_recognizes_retrained_loras_under_other_spellings(tmp_path):
    folder = open_out(tmp_path, variants=True)
    save(replace(folder, names={}).with_settings(lora=None))
    own = save(replace(folder, names={}).with_settings(lora=["a", "b"], lora_hash="1 2"))
    retrained = folder.with_settings(lora=["./a/", str(Path("b").absolute())], lora_hash="1 3")
    assert save(retrained, overwrite=True) == own
