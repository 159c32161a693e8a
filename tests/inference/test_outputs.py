"""File names, manifests and resuming, in local and remote output folders."""

import hashlib
import json
import multiprocessing
import os
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError, VideoError
from demo_t2v.core.file_names import slugify
from demo_t2v.data.video import read_video
from demo_t2v.inference.jobs import Job, PromptRow, make_row_jobs
from demo_t2v.inference.outputs import MANIFEST, make_file_name, read_manifest
from demo_t2v.inference.storage import RemoteFolder
from helpers.disks import use_poor_disk
from helpers.folder_writer import FolderWriter
from helpers.run_files import refused
from helpers.systems import needs_fork

SETTINGS = {"fps": 8, "format": "mp4", "height": 32, "width": 32, "guidance_scale": 7.5}
SETTINGS["dtype"] = "auto"
FRAMES: NDArray[np.uint8] = np.full((3, 32, 32, 3), 90, dtype=np.uint8)
ROCKET = Job("7", "A rocket moves up, quickly!", 0, 123)
FISH = Job("8", "A fish", 1, 456)


@pytest.fixture
def folder(tmp_path: Path) -> FolderWriter:
    made = FolderWriter(tmp_path / "out", "sprites", SETTINGS, "12ab")
    made.prepare()
    return made


def test_file_names_are_readable() -> None:
    assert make_file_name(ROCKET.id, ROCKET.prompt, 0, "mp4") == "7-a-rocket-moves-up-quickly-0.mp4"
    assert make_file_name(ROCKET.id, ROCKET.prompt, 0, "png") == "7-a-rocket-moves-up-quickly-0"
    assert slugify("Café à la crème", 60) == "cafe-a-la-creme"
    assert re.fullmatch(r"[0-9a-f]{8}", slugify("猫が走る", 60))
    assert re.fullmatch(r"a-in-kyoto-[0-9a-f]{8}", slugify("a 猫 in Kyoto", 60))


@given(text=st.text(), length=st.integers(20, 80))
def test_slugs_are_safe(text: str, length: int) -> None:
    made = slugify(text, length)
    assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", made)
    assert len(made) <= length


@given(st.text(alphabet="ab猫犬é ", max_size=100), st.text(alphabet="ab猫犬é ", max_size=100))
def test_different_letters_give_different_slugs(one: str, other: str) -> None:
    def letters(text: str) -> list[str]:
        return text.replace("é", "e").split()

    if letters(one) != letters(other):
        assert slugify(one, 40) != slugify(other, 40)


def test_saved_video_is_finished(folder: FolderWriter) -> None:
    assert folder.find_missing_jobs([ROCKET, FISH]) == [ROCKET, FISH]
    entry = folder.save(ROCKET, FRAMES)
    file = folder.get_video_path(ROCKET)
    assert read_video(file)[0].shape == FRAMES.shape
    assert folder.find_missing_jobs([ROCKET, FISH]) == [FISH]
    assert json.loads((folder.path / MANIFEST).read_text("utf-8")) == entry
    assert entry == {
        "id": "7",
        "prompt": "A rocket moves up, quickly!",
        "repeat": 0,
        "seed": 123,
        "file": "7-a-rocket-moves-up-quickly-0.mp4",
        "sha256": hashlib.sha256(file.read_bytes()).hexdigest(),
        "version": 7,
        "seconds": entry["seconds"],
        "model": "sprites",
        "model_hash": "12ab",
        "settings": SETTINGS,
        "settings_hash": entry["settings_hash"],
    }
    assert sorted(os.listdir(folder.path)) == [file.name, MANIFEST]


def test_deleted_or_unrecorded_videos_are_missing(folder: FolderWriter) -> None:
    for job in (ROCKET, FISH):
        folder.save(job, FRAMES)
    folder.get_video_path(FISH).unlink()
    assert folder.find_missing_jobs([ROCKET, FISH]) == [FISH]
    (folder.path / MANIFEST).unlink()
    assert folder.find_missing_jobs([ROCKET]) == [ROCKET]


@pytest.mark.parametrize("format", ["mp4", "png"])
def test_corrupt_videos_are_missing(tmp_path: Path, format: str) -> None:  # noqa: A002
    folder = FolderWriter(tmp_path, "sprites", {**SETTINGS, "format": format})
    folder.save(ROCKET, FRAMES)
    assert folder.find_missing_jobs([ROCKET]) == []
    file = (
        folder.get_video_path(ROCKET)
        if format == "mp4"
        else folder.get_video_path(ROCKET) / "0001.png"
    )
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    assert folder.find_missing_jobs([ROCKET]) == [ROCKET]


def test_only_stale_temporary_files_are_removed(folder: FolderWriter) -> None:
    """Temporary files of other processes are kept until they are stale."""
    theirs = folder.path / ".7-a-rocket-moves-up-quickly-0.mp4.0123456789ab.partial"
    theirs.write_bytes(b"half")
    folder.save(ROCKET, FRAMES)
    folder.prepare()
    assert theirs.read_bytes() == b"half"
    os.utime(theirs, (time.time() - 2 * 24 * 3600,) * 2)
    folder.prepare()
    assert not theirs.exists()


@pytest.mark.parametrize("target", ["disk", "poor disk", "memory://at-once"])
@pytest.mark.parametrize("format", ["mp4", "png"])
def test_concurrent_commands_share_a_folder(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    target: str,
    format: str,  # noqa: A002
) -> None:
    """All commands check the folder before any writes, and later each finds its own video."""
    if target == "poor disk":
        use_poor_disk(monkeypatch)
    location = f"{target}-{format}" if "://" in target else str(tmp_path)
    given = SETTINGS | {"format": format, "seed": 0}
    rocket = replace(ROCKET, prompt="a rocket moves up quickly")
    wanted = [
        (given, ROCKET, 90),
        (given, ROCKET, 90),  # the same command
        (given | {"seed": 1}, replace(ROCKET, seed=5), 90),
        (given, rocket, 90),  # the same content
        (given | {"guidance_scale": 3.0}, ROCKET, 30),
        (given | {"guidance_scale": 4.0}, ROCKET, 40),
        (given | {"guidance_scale": 5.0}, ROCKET, 50),
    ]
    folders = [FolderWriter(location, "sprites", settings, "12ab") for settings, _, _ in wanted]
    for folder, (_, job, _) in zip(folders, wanted, strict=True):
        assert folder.find_missing_jobs([job]) == [job]
        folder.prepare()
    names = []
    for folder, (_, job, gray) in zip(folders, wanted, strict=True):
        made = folder.save(job, np.full_like(FRAMES, gray), dtype="float32")
        assert made["file"] == folder.get_video_path(job).name
        names.append(made["file"])
    assert names[0] == names[1] == make_file_name(ROCKET.id, ROCKET.prompt, 0, format)
    assert len(set(names)) == 6
    for settings, job, _ in wanted:
        later = FolderWriter(location, "sprites", settings, "12ab")
        assert later.find_missing_jobs([job]) == []
    assert later.folder.read_records().keys() == set(names)


def test_changed_negative_prompt_is_detected(folder: FolderWriter) -> None:
    own = replace(ROCKET, negative_prompt="blurry")
    folder.save(own, FRAMES)
    assert folder.find_missing_jobs([own]) == []
    with pytest.raises(UserError, match="generated with negative_prompt 'blurry', not None"):
        folder.find_missing_jobs([ROCKET])


def test_motion_prompt_is_read_from_old_settings(folder: FolderWriter) -> None:
    """Older manifests store the motion prompt only in the settings."""
    asked = replace(folder, settings={**SETTINGS, "motion_prompt": "falls"})
    asked.save(ROCKET, FRAMES)
    assert asked.find_missing_jobs([replace(ROCKET, motion="falls")]) == []
    with pytest.raises(UserError, match="generated with motion_prompt 'falls', not 'rises'"):
        asked.find_missing_jobs([replace(ROCKET, motion="rises")])


def append_lines(folder: FolderWriter, name: str) -> None:
    for number in range(100):
        folder.folder.append_record({"file": f"{name}-{number}", "prompt": name * 500})


@needs_fork
@pytest.mark.usefixtures("forks")
def test_several_processes_share_a_manifest(folder: FolderWriter) -> None:
    with multiprocessing.get_context("fork").Pool(4) as pool:
        pool.starmap(append_lines, [(folder, name) for name in "abcd"], chunksize=1)
        # `terminate` can hang if the workers inherit a SIGTERM handler, such as Ray's.
        pool.close()
        pool.join()
    lines = (folder.path / MANIFEST).read_text("utf-8").splitlines()
    made = [json.loads(line)["file"] for line in lines]
    assert sorted(made) == sorted(f"{name}-{number}" for name in "abcd" for number in range(100))


def settings(**changes: object) -> dict[str, object]:
    """Return the `FolderWriter` fields for videos with these settings changed."""
    return {"settings": SETTINGS | changes}


WITH_LORA = settings(lora="a.safetensors", lora_hash="1")


@pytest.mark.parametrize(
    ("saved", "asked", "difference"),
    [
        ({}, settings(guidance_scale=3.0), "guidance_scale 7.5, not 3.0"),
        ({}, {"model": "/models/link"}, ""),
        ({}, {"model_hash": "34cd"}, "model_hash '12ab', not '34cd'"),
        ({}, {"model": "other", "model_hash": "34cd"}, "model 'sprites', not 'other'"),
        (WITH_LORA, settings(lora="./a.safetensors", lora_hash="1"), ""),
        (WITH_LORA, settings(lora="a.safetensors", lora_hash="2"), "lora"),
        (WITH_LORA, settings(lora=None), "lora"),
        # Older manifests have no interval, because guidance applied at all noise levels.
        ({}, settings(motion_guidance_interval=[0.0, 1.0]), ""),
        ({}, settings(motion_guidance_interval=[0.3, 1.0]), "interval [0.0, 1.0], not [0.3"),
        ({}, settings(motion_guidance_scale=7.5), ""),
        (settings(guidance_scale=0.0), settings(guidance_scale=1.0), ""),
        (
            settings(guidance_scale=0.5),
            settings(guidance_scale=0.5, motion_guidance_scale=0.5),
            "motion_guidance_scale None, not 0.5",
        ),
        (  # the second expert of Wan 2.2 has a lower default
            settings(content_guidance_scale=2.0),
            settings(content_guidance_scale=2.0, motion_guidance_scale=7.5),
            "motion_guidance_scale None, not 7.5",
        ),
        (settings(dtype="float16"), {}, ""),  # `auto` matches any dtype
        (settings(dtype="float16"), settings(dtype="float32"), "dtype 'float16', not 'float32'"),
    ],
)
def test_videos_with_other_settings_are_not_replaced(
    folder: FolderWriter, saved: dict[str, Any], asked: dict[str, Any], difference: str
) -> None:
    replace(folder, **saved).save(ROCKET, FRAMES)
    other = replace(folder, **asked)
    if not difference:
        assert other.find_missing_jobs([FISH, ROCKET]) == [FISH]
        return
    line = rf"^.* generated with .*{re.escape(difference)}.*--overwrite.*\Z"
    with pytest.raises(UserError, match=line):
        other.find_missing_jobs([FISH, ROCKET])
    assert other.find_missing_jobs([FISH, ROCKET], overwrite=True) == [FISH, ROCKET]
    other.save(ROCKET, FRAMES)
    assert other.find_missing_jobs([FISH, ROCKET]) == [FISH]


def test_different_seed_gets_a_new_name(folder: FolderWriter) -> None:
    folder.save(ROCKET, FRAMES)
    asked = replace(folder, settings=SETTINGS | {"seed": 7})
    other = replace(ROCKET, seed=5)  # the per-video seed derived from 7
    assert asked.find_missing_jobs([other]) == [other]
    name = asked.save(other, FRAMES)["file"]
    assert name == make_file_name(ROCKET.id, ROCKET.prompt, 0, "mp4").replace(".mp4", "-seed-7.mp4")
    for known, job in ((folder, ROCKET), (asked, other)):
        assert replace(known).find_missing_jobs([job]) == []


@pytest.mark.parametrize(("seed", "row_seed"), [(0, None), (7, 0)])
def test_a_seed_of_zero_appears_in_the_name(
    folder: FolderWriter, seed: int, row_seed: int | None
) -> None:
    folder.save(ROCKET, FRAMES)
    asked = replace(folder, settings=SETTINGS | {"seed": seed})
    other = replace(ROCKET, seed=5, row_seed=row_seed)
    assert asked.find_missing_jobs([other]) == [other]
    assert asked.get_video_path(other).name.endswith("-seed-0.mp4")


def test_prompts_with_the_same_slug_get_different_names(folder: FolderWriter) -> None:
    folder.save(ROCKET, FRAMES)
    other = replace(ROCKET, prompt="a rocket moves up quickly")
    assert folder.find_missing_jobs([other]) == [other]
    name = folder.save(other, FRAMES)["file"]
    assert re.fullmatch(r"7-a-rocket-moves-up-quickly-0-[0-9a-f]{8}\.mp4", name)
    for jobs in ([other], [ROCKET, other], [other, ROCKET]):
        assert replace(folder).find_missing_jobs(jobs) == []
    folder.get_video_path(ROCKET).unlink()
    assert replace(folder).find_missing_jobs([other, ROCKET]) == [ROCKET]


def test_colliding_jobs_get_different_names(folder: FolderWriter) -> None:
    jobs = [Job("1-a", "b", 0, 1), Job("1", "a b", 0, 2), Job("1 a", "b", 0, 3)]
    assert folder.find_missing_jobs(jobs) == jobs
    assert len({folder.save(job, FRAMES)["file"] for job in jobs}) == 3
    for order in (jobs, jobs[::-1], jobs[1:]):
        assert replace(folder).find_missing_jobs(order) == []
    asked = replace(folder, settings=SETTINGS | {"seed": 7})
    asked.find_missing_jobs(jobs := [Job("2", "a", 0, seed) for seed in range(4)])
    assert len({*map(asked.get_video_path, jobs)}) == 4


def test_truncated_line_affects_only_its_video(folder: FolderWriter) -> None:
    folder.save(ROCKET, FRAMES)
    manifest = folder.path / MANIFEST
    manifest.write_bytes(manifest.read_bytes() + b'{"id": "8", "file": "8-a-fi')
    assert folder.find_missing_jobs([ROCKET, FISH]) == [FISH]
    folder.save(FISH, FRAMES)
    assert folder.find_missing_jobs([ROCKET, FISH]) == []
    assert set(read_manifest(folder.path)) == {
        folder.get_video_path(ROCKET).name,
        folder.get_video_path(FISH).name,
    }


@given(garbage=st.binary())
def test_corrupt_manifest_lines_are_ignored(
    tmp_path_factory: pytest.TempPathFactory, garbage: bytes
) -> None:
    folder = tmp_path_factory.mktemp("out")
    (folder / MANIFEST).write_bytes(garbage + b'\n{"file": "a"}\n[]\n3\n{"file": 3}\n')
    assert read_manifest(folder)["a"] == {"file": "a"}


def test_limited_file_system_is_supported(
    folder: FolderWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_poor_disk(monkeypatch)
    for job in (ROCKET, FISH, ROCKET):
        folder.save(job, FRAMES)
    assert folder.find_missing_jobs([ROCKET, FISH]) == []


def test_read_only_manifest_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The problem is detected before any video is generated."""
    folder = FolderWriter(tmp_path, "m", SETTINGS)
    folder.prepare()
    (tmp_path / MANIFEST).touch()
    monkeypatch.setattr(os, "access", lambda file, _: Path(file).name != MANIFEST)
    with refused(tmp_path, MANIFEST, "--out", error=UserError):
        folder.prepare()


def test_file_at_the_folder_path_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "out").write_text("")
    for path in (tmp_path / "out", tmp_path / "out" / "deeper"):
        with refused(tmp_path, path, "a file", error=UserError):
            FolderWriter(path, "sprites", SETTINGS).prepare()


def test_format_is_checked_before_creating_the_folder(tmp_path: Path) -> None:
    fast = {**SETTINGS, "format": "gif", "fps": 60}
    with pytest.raises(VideoError, match="at most 50"):
        FolderWriter(tmp_path / "out", "sprites", fast).prepare()
    assert not (tmp_path / "out").exists()


def opened(target: str, format: str = "mp4") -> FolderWriter:  # noqa: A002
    folder = FolderWriter(target, "sprites", {**SETTINGS, "format": format}, "12ab")
    folder.prepare()
    return folder


@pytest.mark.parametrize("format", ["mp4", "png"])
def test_folder_at_a_url(tmp_path: Path, format: str) -> None:  # noqa: A002
    url, bucket = f"file://{tmp_path}/made", tmp_path / "made"
    folder = opened(url, format)
    assert folder.find_missing_jobs([ROCKET, FISH]) == [ROCKET, FISH]
    for job in (ROCKET, FISH):
        folder.save(job, FRAMES)
    video = bucket / folder.get_video_path(ROCKET).name
    assert folder.folder.get_display_path(video.name) == f"{url}/{video.name}"
    assert {file.name for file in bucket.iterdir()} == {
        video.name,
        folder.get_video_path(FISH).name,
        MANIFEST,
    }
    later = opened(url, format)
    assert later.find_missing_jobs([ROCKET, FISH]) == []
    assert later.find_missing_jobs([ROCKET], overwrite=True) == [ROCKET]
    if format == "mp4":
        assert read_video(video)[0].shape == FRAMES.shape
        video.write_bytes(b"x")
    else:
        (video / "0000.png").write_bytes(b"x")
        (video / "mine.txt").write_text("mine")
    assert opened(url, format).find_missing_jobs([ROCKET, FISH]) == [ROCKET]
    later.save(ROCKET, FRAMES)
    lines = (bucket / MANIFEST).read_text("utf-8").splitlines()
    assert [json.loads(line)["id"] for line in lines] == ["7", "8", "7"]
    assert opened(url, format).find_missing_jobs([ROCKET, FISH]) == []
    assert format == "mp4" or (bucket / ".changed/1" / video.name / "mine.txt").is_file()
    other = FolderWriter(url, "sprites", {**SETTINGS, "format": format}, "34cd")
    with pytest.raises(UserError, match=f"{re.escape(str(url))}/{video.name} already exists"):
        other.find_missing_jobs([ROCKET])


def read_lines(folder: str) -> list[bytes]:
    """Read the lines of a manifest on the in-memory file system."""
    content: bytes = MemoryFileSystem().cat_file(f"{folder}/{MANIFEST}")
    return content.splitlines()


def test_in_memory_file_system() -> None:
    """Only the manifest is stored locally, and it is removed at the end."""
    folder = opened("memory://bucket/videos")
    assert isinstance(folder.folder, RemoteFolder)
    folder.save(ROCKET, FRAMES)
    names = {folder.get_video_path(ROCKET).name, MANIFEST}
    found = MemoryFileSystem().ls("/bucket/videos", detail=False)
    assert set(found) == {f"/bucket/videos/{name}" for name in names}
    assert opened("memory://bucket/videos").find_missing_jobs([ROCKET, FISH]) == [FISH]
    opened("memory://bucket/videos").save(FISH, FRAMES)
    assert opened("memory://bucket/videos").find_missing_jobs([ROCKET, FISH]) == []
    for number in range(100):  # the manifest is not uploaded after each record
        folder.folder.append_record({"file": f"{number}.mp4"})
    assert len(read_lines("/bucket/videos")) == 2
    folder.folder.finish()
    assert len(read_lines("/bucket/videos")) == 102
    local = folder.path
    assert [file.name for file in local.iterdir()] == [MANIFEST]
    del folder
    assert not local.exists()


def test_unknown_url_scheme_is_rejected() -> None:
    with pytest.raises(UserError, match=r"^Cannot write to s4://a/b.*\Z"):
        FolderWriter("s4://a/b", "sprites", SETTINGS, "")


def rewrite_record(folder: FolderWriter, change: Any) -> None:
    record = json.loads((folder.path / MANIFEST).read_bytes())
    del record["version"]
    (folder.path / MANIFEST).write_text(json.dumps(change(record)) + "\n")


def test_old_layouts_of_the_settings_are_read(folder: FolderWriter) -> None:
    official = {"guide_scale": 7.5, "resolution": [32, 32], "fps": 8, "format": "mp4"}
    for change in (lambda r: r | {"settings": official}, lambda r: r | r.pop("settings")):
        (folder.path / MANIFEST).unlink(missing_ok=True)
        replace(folder).save(ROCKET, FRAMES, dtype="float32")
        rewrite_record(folder, change)
        assert folder.find_missing_jobs([ROCKET]) == []
        with pytest.raises(UserError, match="guidance_scale"):
            folder.with_settings(guidance_scale=2.0).find_missing_jobs([ROCKET])


def test_manifest_of_a_newer_release_is_refused(folder: FolderWriter) -> None:
    folder.save(ROCKET, FRAMES)
    rewrite_record(folder, lambda record: record | {"version": 99})
    with pytest.raises(UserError, match="newer release"):
        folder.find_missing_jobs([FISH])


def test_video_that_a_running_command_records_later_is_not_set_aside(folder: FolderWriter) -> None:
    record = replace(folder).save(ROCKET, FRAMES)
    (folder.path / MANIFEST).unlink()
    other = replace(ROCKET, prompt="a rocket moves up quickly")
    assert folder.find_missing_jobs([other]) == [other]
    folder.folder.append_record(record)
    assert folder.save(other, FRAMES)["file"] != record["file"]
    assert folder.find_missing_jobs([ROCKET, other]) == []


def test_a_moved_row_keeps_its_video_if_only_its_line_breaks_changed(tmp_path):
    def make_job(name, negative):
        row = PromptRow((name, "a dog"), negative_prompt=negative, is_numbered=True)
        return make_row_jobs([row], InferenceConfig())[0]

    settings = {"fps": 8, "format": "mp4", "height": 32, "width": 32}
    folder = FolderWriter(tmp_path, "sprites", settings, "12ab")
    folder.save(make_job("1", "dark\r\nblurry"), np.zeros((2, 32, 32, 3), np.uint8))
    assert folder.find_missing_jobs([make_job("2", "dark\nblurry")]) == []
    assert folder.find_missing_jobs([make_job("2", "dark")])
