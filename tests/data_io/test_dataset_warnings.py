"""Datasets that are read as before, but with a warning because they are probably not as meant."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.data.clips.whole_clips import list_frames
from demo_t2v.data.pairing import pair_videos
from demo_t2v.data.video import write_video
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.videos import open_stream
from helpers import in_process

EMPTY, FULL = [("", "")] * 1000, [("a dog", "runs")] * 2
PNG = [f"frame{number}.png" for number in range(12)]
JPEG = [f"frame{number}.jpg" for number in range(12)]


@pytest.fixture(autouse=True)
def _clear_warnings():
    warn_once.cache_clear()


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
def test_late_columns_are_named_with_their_first_row(tmp_path, caplog, name):
    assert not read_parts(tmp_path / name, EMPTY + FULL)
    content, motion = caplog.messages
    assert f"{name}, row 1001" in content
    assert "Ignoring the `content` column" in content
    assert "Ignoring the `motion` column" in motion
    caplog.clear()
    assert read_parts(tmp_path / name, EMPTY[1:] + FULL[:1] + FULL) == {*FULL}
    assert not caplog.messages


@pytest.mark.parametrize(
    "rows", [EMPTY * 2, [*EMPTY, ("", "0.5")], [*EMPTY, (" ", " ")], EMPTY[1:] + FULL]
)
def test_empty_numeric_and_early_columns_are_silent(tmp_path, caplog, rows):
    read_parts(tmp_path / "t.csv", rows)
    assert not caplog.messages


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
    ("names", "frames", "warnings"),
    [
        (("short.mp4", "a.jpg", "b.png"), 4, 1),
        (("short.mp4", "a.jpg", "b.png"), 1, 0),
        (("short.mp4", "moving.gif"), 4, 0),
    ],
)
def test_photos_in_shards_are_reported_if_they_are_repeated(
    tmp_path, caplog, names, frames, warnings
):
    clips = ShardedClips(pack(tmp_path, *names), frames=frames, resolution=16, repeat_frames=True)
    assert [len(clip.frames) for clip in clips] == [frames] * len(names)
    assert len(caplog.messages) == warnings
    assert all("`folder` dataset, and set `latents`" in line for line in caplog.messages)


@pytest.mark.parametrize("stills", [False, True])
def test_training_on_stills_accepts_photos_in_shards(tmp_path, caplog, stills):
    dataset = {"type": "shards", "folder": pack(tmp_path, "a.jpg"), "repeat_frames": True}
    run = {"task": "denoiser", "log_dir": tmp_path, "num_steps": 1, "batch_size": 1, "lr": 1e-4}
    config = DenoiserTrainConfig(**run, base="tiny", train_dataset=dataset, stills=stills)
    assert len([*open_stream(config, config.datasets[0], dataset["folder"])]) == 1
    assert ("static videos" in caplog.text) != stills


def test_regenerated_video_is_reported_only_for_training(tmp_path, flat_folder, caplog):
    def generate(*words):
        options = ("--model", flat_folder, "--steps", 1, "--frames", 2, "--out", "out")
        done = in_process.run(tmp_path, "generate", "--prompts", "p.txt", *options, *words)
        assert done.returncode == 0, done.stderr
        caplog.clear()

    def read_captions():
        return [pair.captions[0] for pair in pair_videos(out).pairs]

    out = tmp_path / "out"
    (tmp_path / "p.txt").write_text("a dog\na cat\n", "utf-8")
    generate("--repeat", 2)
    assert read_captions() == ["a dog", "a dog", "a cat", "a cat"]
    assert not caplog.messages
    (tmp_path / "p.txt").write_text("a dog\n", "utf-8")
    generate("--overwrite")
    assert [*pair_videos(out, clips=[file.name for file in out.glob("*.mp4")]).pairs]
    assert not caplog.messages
    assert read_captions() == ["a dog", "a dog", "a cat", "a cat", "a dog"]
    (message,) = caplog.messages
    assert "1-a-dog-0.mp4 (1 in total)" in message

    warn_once.cache_clear()
    caplog.clear()
    manifest = out / "manifest.jsonl"
    manifest.write_bytes(manifest.read_bytes().partition(b"\n")[2])
    assert sorted(read_captions()) == ["a cat", "a cat", "a dog", "a dog"]
    assert not caplog.messages


def list_names(folder: Path, names):
    folder.mkdir()
    for name in names:
        (folder / name).touch()
    return [file.name for file in list_frames(folder)]


@pytest.mark.parametrize(
    ("names", "count", "problem"),
    [
        ([*PNG, "frame3_depth.png"], 13, "frame3_depth.png counts as a frame"),
        ([*JPEG, "Mask-03.jpg"], 13, "Mask-03.jpg counts as a frame"),
        ([*JPEG, "flow_x_00001.jpg"], 13, "flow_x_00001.jpg counts as a frame"),
        ([*JPEG, "flow_y_00001.jpg"], 13, "flow_y_00001.jpg counts as a frame"),
        ([*PNG, "preview.png"], 13, "preview.png counts as a frame"),
        ([*JPEG, "mask.png"], 1, "mask.png hides 12 numbered images"),
        ([*JPEG, "logo.png", "mask.png"], 2, "logo.png hides 12 numbered images"),
        ([*JPEG, "frame0_label.png", "frame1_label.png"], 2, "frame0_label.png hides 12"),
        ([*JPEG, "logo.png"], 1, "logo.png hides 12 numbered images"),
    ],
)
def test_stray_image_is_reported_once_per_dataset(tmp_path, caplog, names, count, problem):
    for clip in "abc":
        assert len(list_names(tmp_path / clip, names)) == count
    (message,) = caplog.messages
    assert problem in message


@pytest.mark.parametrize(
    "names",
    [
        PNG,
        PNG + JPEG,
        [*PNG, "thumbnail.jpg"],
        [*PNG, "shot2_0.png", "shot2_1.png"],
        [*PNG, "seg2_0.png", "seg2_1.png"],
        ["01_stand.png", "02_walk.png", "03_jump.png", "04_pose.png", "05_take_cover.png"],
        ["first.png", "middle.png", "last.png"],
        *(
            [pattern.format(number) for number in range(12)]
            for pattern in (
                "{:05}.jpg",
                "IMG_{:04}.JPG",
                "clip ({}).png",
                "shot.{:04}.png",
                "2024-05-01 12.00.{:02}.jpg",
                "depth_{}.png",
                "face_mask_{}.png",
                "{}_flow.png",
                "lava_flow_{}.png",
                "flow_x_{:05}.jpg",
            )
        ),
        [f"{shot}_{number}.png" for shot in ("intro", "flow", "cover") for number in range(4)],
    ],
)
def test_usual_frame_names_are_silent(tmp_path, caplog, names):
    assert len(list_names(tmp_path / "clip", names)) >= 3
    assert not caplog.messages
