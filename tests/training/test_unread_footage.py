"""Tests for footage that is not decoded, because there is no decoder or no time."""

import re
from itertools import count
from types import SimpleNamespace

import pytest

from demo_t2v.data.clips import decoded
from demo_t2v.training.recipe.from_scratch import prepare_from_scratch
from helpers import in_process
from helpers.numbered_videos import write_numbered

CONFIG = """
task: denoiser
log_dir: run
train_dataset: {type: folder, folder: clips, max_bad_share: 0.5}
num_frames: 4
num_steps: 2
batch_size: 2
lr: 1.0e-4
text_motion_weight: 0
regularization_weight: 0
tensorboard: null
"""
NO_DECODER = re.compile(r"1\.mp4: .*no decoder")


@pytest.fixture
def clips(tmp_path):
    folder = tmp_path / "clips"
    folder.mkdir()
    for number in range(3):
        write_numbered(folder / f"{number}.mp4", 4, 3, (32, 32))
        (folder / f"{number}.txt").write_text(f"stripes blink {number} times", encoding="utf-8")
    return folder


def cut_header(video):
    return video[: video.index(b"stbl") - 4]


def rename_codec(video):
    return video.replace(b"avc1", b"zzzz")


@pytest.mark.usefixtures("quick_models")
@pytest.mark.parametrize("command", ["train", "data encode latents=cache"])
def test_video_without_decoder_is_named_and_skipped(clips, flat_folder, caplog, command):
    file = clips / "1.mp4"
    file.write_bytes(cut_header(file.read_bytes()))
    (clips.parent / "train.yaml").write_text(CONFIG, encoding="utf-8")
    options = ("--config", "train.yaml", f"base={flat_folder}")
    done = in_process.run(clips.parent, *command.split(), *options)
    assert done.returncode == 0, done.stderr
    assert NO_DECODER.search(caplog.text + done.stderr)


@pytest.mark.parametrize("corrupt", [cut_header, rename_codec])
def test_evaluate_treats_a_video_without_decoder_as_corrupt(clips, corrupt):
    file = clips / "1.mp4"
    video = file.read_bytes()
    file.write_bytes(video[:100])
    truncated = in_process.run(clips.parent, "evaluate", "videos", "clips")
    file.write_bytes(corrupt(video))
    done = in_process.run(clips.parent, "evaluate", "videos", "clips")
    assert done.returncode == truncated.returncode == 2
    assert NO_DECODER.search(done.stderr)


def test_advice_after_the_decoding_time_limit_uses_all_footage(clips, monkeypatch, caplog):
    def count_used_videos(name, minutes):
        prepare_from_scratch(clips, clips.parent / name, minutes, ["resolution=16"])
        return len(decoded.read_index(clips.parent / name / "clips")[1])

    monkeypatch.setattr(decoded, "time", SimpleNamespace(monotonic=count(step=300).__next__))
    assert count_used_videos("first", 30) == 1
    assert "another --name" in caplog.text
    assert count_used_videos("first", 240) == 1
    assert count_used_videos("second", 240) == 3
