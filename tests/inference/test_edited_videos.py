"""A video that was edited in place or has no record is kept when it is generated again."""

import errno
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.core.file_hashes import hash_path
from demo_t2v.data.folder import find_clips, list_dataset_files
from demo_t2v.data.video import write_video
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference.jobs import Job
from helpers import in_process
from helpers.disks import use_poor_disk
from helpers.folder_writer import FolderWriter

SETTINGS = {"fps": 8, "height": 32, "width": 32, "dtype": "auto"}
FRAMES = np.full((3, 32, 32, 3), 90, dtype=np.uint8)
JOB = Job("7", "a rocket", 0, 123)
WARNING = "Moved the"
QUICK = ("--steps", 1, "--frames", 2, "--device", "cpu")


def open_out(location: Path | str, video_format: str = "mp4", variants: bool = False):
    """Open a folder as a new command does."""
    folder = FolderWriter(str(location), "sprites", SETTINGS | {"format": video_format}, "12ab")
    return replace(folder, allows_variants=variants)


def save(folder: FolderWriter, overwrite: bool = False) -> Path:
    assert folder.find_missing_jobs([JOB], overwrite) == [JOB]
    folder.prepare()
    return folder.path / folder.save(JOB, FRAMES)["file"]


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


def test_images_added_to_a_frame_folder_are_kept(tmp_path):
    video = save(open_out(tmp_path, "png"))
    frames = {file.name for file in video.iterdir()}
    added = {"0000 copy.png", "0001_mask.png", "notes.txt"}
    for name in added:
        (video / name).write_bytes(b"mine")
    save(open_out(tmp_path, "png"))
    assert {file.name for file in video.iterdir()} == frames
    assert {file.name for file in tmp_path.glob(".changed/1/*/*")} == frames | added


def test_concurrent_commands_keep_only_the_edit(tmp_path):
    edited = edit(save(open_out(tmp_path)))
    folders = [open_out(tmp_path), open_out(tmp_path)]
    for folder in folders:
        folder.find_missing_jobs([JOB])
    for folder in folders:
        folder.save(JOB, FRAMES)
    assert [hash_path(file) for file in tmp_path.glob(".changed/*/*")] == [edited]


def test_an_edit_that_is_moved_away_during_the_run_needs_no_backup(tmp_path, caplog):
    video = save(open_out(tmp_path))
    edit(video)
    folder = open_out(tmp_path)
    folder.find_missing_jobs([JOB])
    video.rename(tmp_path / "mine.mp4")
    assert folder.save(JOB, FRAMES)["file"] == video.name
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
        assert "gets another name" in caplog.text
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
    assert write("mine", "4", overwrite=True, fps=12) not in (plain, other, own)


def test_overwrite_recognizes_retrained_loras_under_other_spellings(tmp_path):
    folder = open_out(tmp_path, variants=True)
    save(replace(folder).with_settings(lora=None))
    own = save(replace(folder).with_settings(lora=["a", "b"], lora_hash="1 2"))
    retrained = folder.with_settings(lora=["./a/", str(Path("b").absolute())], lora_hash="1 3")
    assert save(retrained, overwrite=True) == own


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("video_format", ["mp4", "png"])
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_local_and_remote_folders_keep_what_they_replace(
    tmp_path, scheme, video_format, is_recorded
):
    location = scheme + tmp_path.as_posix()
    video = tmp_path / save(open_out(location, video_format)).name
    original = hash_path(video)
    mine = edit(video)
    if not is_recorded:
        (tmp_path / "manifest.jsonl").unlink()
    save(open_out(location, video_format))
    save(open_out(location, video_format), overwrite=True)
    kept = [hash_path(tmp_path / ".changed" / number / video.name) for number in "12"]
    assert [*kept, hash_path(video)] == [mine, original, original]
