"""Output folders of earlier releases stay finished, and a lost video comes back the same."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.data.video import read_video
from helpers.program import COMMAND, ENVIRONMENT, TIMEOUT
from helpers.stored_data import (
    add_model_with_variants,
    copy_files,
    delete,
    is_same,
    locate,
    read_frames,
    read_json,
    read_lines,
    read_manifest,
    read_records,
    read_times,
    run,
    succeed,
    unpack,
    write_gray_video,
)
from helpers.systems import needs_posix
from helpers.variations import extended_except, slow

FIRST, LAST, ALL = slice(1), slice(-1, None), slice(None)
LOST_VIDEOS = {
    "0.1": (FIRST, ()),
    "0.2": (FIRST, ()),
    "0.3": (FIRST, ()),
    "0.4": (FIRST, ("outputs-pictures",)),
    "0.5": (FIRST, ("outputs-asked", "outputs-toys")),
    "0.6": (FIRST, ("outputs-tiny",)),
    "0.7": (LAST, ("outputs-tiny", "outputs-former", "outputs-lora", "outputs-token")),
    "0.8": (FIRST, ()),
    "0.9": (ALL, ()),
    "0.10": (ALL, ()),
    "0.28": (ALL, ()),
    "0.29": (ALL, ()),
    "0.30": (ALL, ()),
    "0.31": (ALL, ()),
    "0.32": (ALL, ()),
}
"""For each release with finished folders: the videos to delete, and the folders to leave alone.

No command writes `outputs-asked`, `outputs-pictures` has former defaults, and the other
exceptions depend on the built-in weights.
"""
WITH_BUILT_IN_MODELS = ("0.8", "0.28", "0.29", "0.30", "0.31", "0.32")


def read_commands(release: str, stored: Path) -> list[str]:
    """Return the commands that wrote the output folders, which early archives do not include."""
    file = stored / "commands.txt"
    return read_lines(file if file.exists() else locate(release, "commands.txt"))


def read_manifests(stored: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in stored.rglob("manifest.jsonl")}


@pytest.mark.parametrize(
    "release", [name if name in ("0.31", "0.32") else slow(name) for name in LOST_VIDEOS]
)
def test_finished_videos_are_not_generated_again(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    before = read_manifests(stored)
    for command in read_commands(release, stored):
        done = succeed(stored, command)
        assert done.stdout == "" or command.startswith("grid"), command
    assert read_manifests(stored) == before


def test_wan_videos_are_finished_only_for_their_recorded_expert(tmp_path: Path) -> None:
    stored = unpack("0.32", tmp_path)
    _, command = read_commands("0.32", stored)
    before = read_manifests(stored)
    for name in ("ink_HN", "ink_low_noise"):
        shutil.copy(stored / "ink_high_noise.safetensors", stored / f"{name}.safetensors")
    assert succeed(stored, command.replace("ink_high_noise", "ink_HN")).stdout == ""
    done = run(stored, command.replace("ink_high_noise", "ink_low_noise"))
    assert done.returncode == 2
    assert re.search(r"generated with .*expert .*high.*--overwrite", done.stderr)
    assert read_manifests(stored) == before


def test_videos_of_the_former_default_model_stay_finished(tmp_path: Path) -> None:
    stored = unpack("0.6", tmp_path, "commands.txt", "prompts.csv", "outputs-tiny")
    before = read_manifests(stored)
    assert succeed(stored, read_commands("0.6", stored)[0]).stdout == ""
    assert read_manifests(stored) == before


@pytest.mark.slow
@pytest.mark.parametrize("release", extended_except(LOST_VIDEOS, "0.1", "0.9", "0.32"))
def test_deleted_videos_come_back_the_same(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    selection, exceptions = LOST_VIDEOS[release]
    patterns = ("*/manifest.jsonl", "inference/*/manifest.jsonl")  # without the benchmarks
    folders = [file.parent for pattern in patterns for file in stored.glob(pattern)]
    records = {
        folder / record["file"]: record
        for folder in folders
        if folder.name not in exceptions
        for record in read_manifest(folder)[selection]
    }
    assert records
    frames = {video: read_frames(video) for video in records}
    rates = {video: read_video(video)[1] for video in records if video.is_file()}
    delete(records)
    commands = {
        stored / line: command
        for command in read_commands(release, stored)
        for line in succeed(stored, command).stdout.splitlines()
    }
    for number, (video, record) in enumerate(records.items()):
        (new,) = (each for each in read_manifest(video.parent) if each["file"] == video.name)
        if "row_seed" in record:  # such a row now uses exactly its seed
            assert new["seed"] == record["row_seed"] + record["repeat"], video
            continue
        if new["model_hash"] != record["model_hash"]:  # a command now uses one model
            assert (record["model"], new["model"]) == ("sprites", "tiny"), video
            continue
        found = read_frames(video)
        if new["seed"] != record["seed"]:  # a typed prompt needs the recorded seed
            options = ("--seed", record["seed"], "--repeat", 1, "--out", f"again-{number}")
            found = read_frames(stored / succeed(stored, commands[video], *options).stdout.strip())
        if video.is_dir():
            assert is_same(found, frames[video]), video
            continue
        assert read_video(video)[1] == pytest.approx(rates[video], abs=0.01), video
        if release in WITH_BUILT_IN_MODELS:
            assert new["model_hash"] == record["model_hash"], video
        elif release != "0.1":  # 0.1 used other codec settings
            assert np.abs(found - frames[video]).mean() < 1, video


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.11", "0.12", "0.15"])
def test_unfinished_folder_gets_only_its_missing_video(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    if release == "0.11":
        add_model_with_variants(stored)
    for command in read_commands(release, stored):
        out = stored / command.split()[-1]
        kept = read_times(out, "*/*.png")
        succeed(stored, command)
        finished = read_times(out, "*/*.png")
        assert kept.items() < finished.items(), command
        (expected,) = (stored / "expected" / out.name).iterdir()
        assert is_same(read_frames(out / expected.name), read_frames(expected)), command
        assert succeed(stored, command).stdout == ""
        assert read_times(out, "*/*.png") == finished, command
        assert len(read_records(out / "manifest.jsonl")) == 2, command


@pytest.mark.slow
def test_fractional_frame_rate_is_kept(tmp_path: Path) -> None:
    stored = unpack("0.7", tmp_path, "commands.txt", "model", "outputs-fps")
    (video,) = stored.glob("outputs-fps/*.mp4")
    video.unlink()
    succeed(stored, *(line for line in read_commands("0.7", stored) if "outputs-fps" in line))
    assert read_video(video)[1] == pytest.approx(12.5, abs=0.01)


@pytest.mark.slow
def test_new_settings_add_a_video_to_the_default_folder(tmp_path: Path) -> None:
    stored = unpack("0.7", tmp_path, "commands.txt", "model", "outputs")
    videos, kept = set(stored.glob("outputs/*")), read_times(stored, "outputs/*/*.png")
    done = succeed(stored, read_commands("0.7", stored)[0], "--steps", 1)
    video = stored / done.stdout.strip()
    assert video.is_dir()
    assert video not in videos
    assert kept.items() < read_times(stored, "outputs/*/*.png").items()


@pytest.mark.slow
def test_explicit_setting_is_refused_if_the_folder_has_an_older_default(tmp_path: Path) -> None:
    stored = unpack("0.4", tmp_path)
    before = read_times(stored, "outputs-pictures/**/*")
    done = run(stored, "generate --config pictures.yaml --flow-shift 5")
    assert done.returncode == 2
    assert re.search("flow[-_]shift", done.stderr)
    assert read_times(stored, "outputs-pictures/**/*") == before


@pytest.mark.slow
@needs_posix("pseudo-terminals")
def test_repeated_interactive_prompts_generate_nothing(tmp_path: Path) -> None:
    stored = unpack("0.5", tmp_path)
    manifest = stored / "outputs-asked/manifest.jsonl"
    before = manifest.read_bytes(), sorted(manifest.parent.glob("*.mp4"))
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"a dog runs\na car drives --steps 1\n--seed 3\n\n")
        done = subprocess.run(
            [*COMMAND, "generate", "--model", "runs/model/final", "--out", "outputs-asked"],
            cwd=stored,
            env=ENVIRONMENT,
            stdin=terminal,
            stdout=terminal,
            stderr=subprocess.PIPE,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert done.returncode == 0, done.stderr
    assert (manifest.read_bytes(), sorted(manifest.parent.glob("*.mp4"))) == before


@pytest.mark.slow
def test_backup_of_an_edited_video_is_kept_and_not_evaluated(tmp_path: Path) -> None:
    stored = copy_files("0.21", tmp_path)
    command = "generate 'a frog falls' --model sprites --frames 2 --height 32 --width 32 --steps 1"
    succeed(stored, command, "--out", "made")
    (video,) = stored.glob("made/*.mp4")
    original = video.read_bytes()
    backups = [stored / "made/.changed" / number / video.name for number in "12"]
    backups[0].parent.mkdir(parents=True)
    write_gray_video(backups[0], 50)
    write_gray_video(video, 200)
    edits = [backups[0].read_bytes(), video.read_bytes()]
    succeed(stored, command, "--out", "made")
    assert video.read_bytes() == original
    assert [file.read_bytes() for file in backups] == edits
    succeed(stored, "evaluate videos made --out new.json")
    assert [row["name"] for row in read_json(stored / "new.json")["videos"]] == [video.name]


def test_replaced_videos_outlive_another_overwrite(tmp_path: Path) -> None:
    stored = unpack("0.29", tmp_path, "commands.txt", "prompts.csv", "outputs")
    out = stored / "outputs"

    def read_videos(folder: str) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in (out / folder).glob("*.mp4")}

    before = read_videos(".changed/1"), read_videos(".")
    assert [*map(len, before)] == [2, 2]
    succeed(stored, read_commands("0.29", stored)[0], "--steps", 1, "--overwrite")
    assert (read_videos(".changed/1"), read_videos(".changed/2")) == before


def test_mixed_folder_opens_but_gets_no_videos_of_one_model_only(tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path, "commands.txt", "prompts.csv", "outputs")
    out = stored / "outputs"
    assert {record["model"] for record in read_manifest(out)} == {"tiny", "sprites"}
    before = read_times(out, "*")
    (command,) = (line for line in read_commands("0.28", stored) if "--prompts" in line)
    assert succeed(stored, command).stdout == ""
    done = run(stored, command, "--repeat", 2)
    assert done.returncode == 2
    assert "sprites" in done.stderr
    succeed(stored, "evaluate videos outputs --out new")
    assert len([*stored.glob("new/*.json")]) == 2
    assert read_times(out, "*") == before
