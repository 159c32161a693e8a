"""Sparse columns, photos in shards, regenerated videos and stray images among frames."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.errors import VideoError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.decoded import decode_videos, read_index
from demo_t2v.data.clips.frame_folders import list_frames
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.pairing import pair_videos
from demo_t2v.data.video import write_video
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.sources import open_stream
from helpers import in_process

EMPTY, FULL = [("", "")] * 1000, [("a dog", "runs")] * 2
PNG = [f"frame{number}.png" for number in range(12)]
JPEG = [f"frame{number}.jpg" for number in range(12)]


def read_parts(table, rows):
    """Write a table with `content` and `motion` columns, and return the parts that are read."""
    (table.parent / "a.mp4").touch()
    keys = ("file", "caption", "content", "motion")
    rows = [("a.mp4", "a dog runs", *row) for row in rows]
    if table.suffix == ".csv":
        lines = [",".join(row) for row in (keys, *rows)]
    else:
        lines = [json.dumps({k: v for k, v in zip(keys, row, strict=True) if v}) for row in rows]
    table.write_text("\n".join(lines), "utf-8")
    clips = VideoClips(table, table.parent)
    return {clips.get_prompts(row) for row in range(len(clips))} - {("", "")}


@pytest.mark.parametrize("name", ["t.csv", "t.jsonl"])
@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (EMPTY + FULL, FULL),
        (FULL + EMPTY, FULL),
        ([*EMPTY, ("", "0.5")], []),
        ([("", "0.5")] * 1000 + FULL, FULL),
        ([*FULL, ("犬", "跑")], [*FULL, ("犬", "跑")]),
    ],
)
def test_content_and_motion_are_read_in_any_row(tmp_path, name, rows, expected):
    assert read_parts(tmp_path / name, rows) == {*expected}


def pack(folder, *names):
    noise = np.random.default_rng(0).integers(0, 255, (2, 16, 16, 3), np.uint8)
    images = [Image.fromarray(frame) for frame in noise]
    write_video(noise, folder / "short.mp4", 8)
    images[0].save(folder / "moving.gif", save_all=True, append_images=images[1:], duration=100)
    images[0].save(folder / "a.jpg")
    images[0].save(folder / "b.png")
    rows = "".join(f"{name},a dog\n" for name in names)
    (folder / "t.csv").write_text(f"file,caption\n{rows}", "utf-8")
    write_shards(VideoClips(folder / "t.csv", folder), folder / "shards")
    return folder / "shards"


@pytest.mark.parametrize(
    ("frames", "stills", "expected"),
    [
        (4, False, {"short.mp4", "moving.gif"}),
        (1, False, {"short.mp4", "moving.gif", "a.jpg", "b.png"}),
        (4, True, {"short.mp4", "moving.gif", "a.jpg", "b.png"}),
    ],
)
def test_photos_in_shards_never_become_videos(tmp_path, frames, stills, expected):
    shards = pack(tmp_path, "short.mp4", "moving.gif", "a.jpg", "b.png")
    dataset = {"type": "shards", "folder": shards, "repeat_frames": True}
    run = {"task": "denoiser", "log_dir": tmp_path, "num_steps": 1, "batch_size": 1, "lr": 1e-4}
    config = DenoiserTrainConfig(**run, base="tiny", train_dataset=dataset)
    config = config.model_copy(update={"stills": stills, "num_frames": frames, "resolution": 16})
    assert {clip.key for clip in open_stream(config, config.datasets[0], shards)} == expected


def test_regenerated_video_counts_once(tmp_path, flat_folder):
    def generate(*words):
        options = ("--model", flat_folder, "--steps", 1, "--frames", 2, "--out", "out")
        done = in_process.run(tmp_path, "generate", "--prompts", "p.txt", *options, *words)
        assert done.returncode == 0, done.stderr

    def read_captions():
        return [pair.captions[0] for pair in pair_videos(out).pairs]

    out = tmp_path / "out"
    (tmp_path / "p.txt").write_text("a dog\na cat\n", "utf-8")
    generate("--repeat", 2)
    assert read_captions() == ["a dog", "a dog", "a cat", "a cat"]
    (tmp_path / "p.txt").write_text("a dog\n", "utf-8")
    generate("--overwrite")
    assert read_captions() == ["a dog", "a dog", "a cat", "a cat"]


def list_names(folder: Path, names):
    for name in names:
        (folder / name).touch()
    return [file.name for file in list_frames(folder)]


def number(pattern):
    return [pattern.format(index) for index in range(12)]


@pytest.mark.parametrize(
    ("frames", "others"),
    [
        (JPEG, ["thumbnail.png"]),
        (JPEG, ["Mask-03.jpg", "flow_x_00001.jpg", "logo.png"]),
        (JPEG, number("frame{}_label.png")),
        (PNG, ["frame3_depth.png", "preview.png"]),
        (PNG, JPEG),
        (number("{:05}.jpg"), number("mask_{:05}.png")),
        (number("2024-05-01 12.00.{:02}.jpg"), ["cover.jpg"]),
        (number("clip ({}).png"), []),
        (["01_walk.png", "02_walk.png", "03_walk.png", "04_jump.png"], []),
        (["first.png", "last.png", "middle.png"], ["thumbnail.jpg"]),
    ],
)
def test_frames_are_the_largest_series_of_like_names(tmp_path, frames, others):
    assert list_names(tmp_path, [*frames, *others]) == frames


def test_two_series_of_frames_are_refused(tmp_path):
    with pytest.raises(VideoError, match=r"left0\.png.*right0\.png"):
        list_names(tmp_path, number("left{}.png") + number("right{}.png"))


def test_long_folder_of_frames_is_listed_again_only_if_it_changes(tmp_path, monkeypatch):
    def add_frames(numbers):
        for index in numbers:
            Image.new("RGB", (8, 8), (index % 256, index // 256, 0)).save(folder / f"{index}.png")
        os.utime(folder, (numbers.stop, numbers.stop))

    def read_numbers(clip):
        return [int(frame[0, 0, 0]) + 256 * int(frame[0, 0, 1]) for frame in clip.frames]

    (folder := tmp_path / "clips/walk").mkdir(parents=True)
    folder.with_suffix(".txt").write_text("a dog walks", "utf-8")
    add_frames(range(300))
    videos = VideoClips(folder.parent, folder.parent, frames=4, resolution=8, split=True)
    listed, iterdir = [], Path.iterdir
    monkeypatch.setattr(Path, "iterdir", lambda path: listed.append(path) or iterdir(path))
    clips = [read_numbers(videos.clip(0, 0, piece)) for piece in range(videos.count_segments(0))]
    assert all(clip == [*range(clip[0], clip[0] + 4)] for clip in clips)
    assert {index for clip in clips for index in clip} == {*range(300)}
    decode_videos(videos, tmp_path / "decoded")
    assert len(read_index(tmp_path / "decoded")[1]) > 1
    assert listed.count(folder) == 1
    add_frames(range(300, 400))
    assert max(read_numbers(videos.clip(0, seed))[0] for seed in range(30)) > 300
    assert listed.count(folder) == 2
