"""Tests for the dataset summary that is logged before training."""

from pathlib import Path
from typing import Any

import pytest

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.training.data.feature_cache import prepare_feature_cache
from demo_t2v.training.data.overview import log_video_summary
from demo_t2v.training.data.samples import open_samples
from demo_t2v.training.tasks import make_task
from helpers import stages
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import write_numbered
from helpers.run_files import list_warnings
from helpers.variations import extended


def write_clips(folder: Path, good: int, short: int = 0) -> dict[str, Any]:
    """Write a 10 fps dataset with `good` videos of 20 frames and `short` videos of 2 frames."""
    folder.mkdir()
    for number in range(good + short):
        video = write_numbered(folder / f"{number:02}.mp4", 2 if number < short else 20, 10)
        video.with_suffix(".txt").write_text("a frog falls")
    return {"type": "folder", "folder": str(folder), "sample_fps": 10}


def test_too_many_short_videos_fail_before_the_first_step(
    world: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = write_clips(tmp_path / "clips", good=17, short=3)
    words = (*LATENTS, "latents=null", "batch_size=2")
    with pytest.raises(ClipError, match=r"3 of 20 videos .*: 00\.mp4 \(The video has 2 frames"):
        open_samples(configure(world, tmp_path, data, *words))
    assert any("02.mp4" in text and "2 frames" in text for text in list_warnings(caplog))


def test_summary_describes_videos_and_suspicious_captions(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = tmp_path / "clips"
    write_clips(folder, good=3)
    write_numbered(folder / "02.mp4", 45, 10, (96, 48))
    for name, text in (("00", "IMG_0042"), ("01", "a dog falls"), ("02", "a dog, flying")):
        (folder / f"{name}.txt").write_text(text)
    known = Vocabulary.from_captions(["a frog falls"])
    assert known is not None
    known.write(tmp_path)
    small = {"frames": 4, "fps": 10.0, "resolution": 32}
    log_video_summary(VideoClips(folder, folder, **small, split=True), tmp_path)
    expected = [
        ("INFO", "00.mp4 -> 'IMG_0042'"),
        ("INFO", "3 videos of 2.0 to 4.5 s (2 square, 1 portrait), in 25 clips"),
        ("WARNING", "file name: IMG_0042"),
        ("WARNING", ": dog, img, 0042, ..."),
    ]
    for record, (level, facts) in zip(caplog.records, expected, strict=True):
        assert (record.levelname, facts in record.getMessage()) == (level, True)
    caplog.clear()
    log_video_summary(VideoClips(folder, folder, **small), None)
    assert len(caplog.messages) == 3


def test_truncated_captions_are_counted(
    world: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = write_clips(tmp_path / "clips", good=3)
    (tmp_path / "clips/01.txt").write_text(
        "a " * 22 + "frog falls"
    )  # 24 tokens include BOS and EOS
    (tmp_path / "clips/02.txt").write_text("a " * 22)
    open_samples(configure(world, tmp_path, data, *LATENTS, "latents=null"))
    (warning,) = list_warnings(caplog)
    assert all(fact in warning for fact in ("1 of 3", "24 tokens", "01.mp4", "'frog falls'"))


def write_captioned(tmp_path: Path, kind: str, words: int) -> dict[str, Any]:
    """Write a dataset of the given type with two captions of `words` words, and a short one."""
    data = write_clips(tmp_path / "clips", good=3)
    for name in ("01", "02"):
        (tmp_path / f"clips/{name}.txt").write_text("a " * words)
    if kind == "shards":
        write_shards(VideoClips(data["folder"], data["folder"]), tmp_path / "shards")
        return data | {"type": "shards", "folder": str(tmp_path / "shards")}
    if kind == "custom":
        arguments = {"folder": data["folder"]}
        return {"type": "custom", "class": f"{__name__}:OwnClips", "args": arguments}
    return data


class OwnClips(VideoClips):
    def __init__(self, sampling, folder):
        super().__init__(folder, folder, frames=sampling.frames, fps=10, resolution=32)


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize(
    ("kind", "rank", "words", "expected"),
    [
        ("shards", 0, 23, 1),  # 25 tokens with BOS and EOS
        ("shards", 1, 23, 1),
        ("shards", 0, 22, 0),
        ("custom", 1, 23, 1),
        ("custom", 0, 22, 0),
        ("folder", 0, 23, 1),
        ("folder", 1, 23, 0),
    ],
)
def test_truncation_is_reported_once(
    world, tmp_path, caplog, monkeypatch, kind, rank, words, expected, is_cached
):
    for module in ("core.messages", "training.data.overview"):
        monkeypatch.setattr(f"demo_t2v.{module}.get_rank", lambda: rank)
    cache = f"latents={tmp_path / 'cache' if is_cached else 'null'}"
    config = configure(world, tmp_path, write_captioned(tmp_path, kind, words), *LATENTS, cache)
    if is_cached:
        prepare_feature_cache(config)
    samples = open_samples(config)
    for number in range(6):
        samples.sample(number)
    assert caplog.text.count("limit of 24 tokens") == expected


@pytest.mark.parametrize(
    ("kind", "expected"), [("shards", 1), extended("custom", 1), extended("folder", 0)]
)
def test_clip_task_reports_truncation_on_another_rank(
    tmp_path, caplog, monkeypatch, kind, expected
):
    monkeypatch.setattr("demo_t2v.core.messages.get_rank", lambda: 1)
    stage = stages.CLIP | {"train_dataset": write_captioned(tmp_path, kind, 23)}
    task = make_task(stages.load(tmp_path, stage, "run"))
    for _ in range(2):
        task.tokenize(["a " * 23])
    assert caplog.text.count("truncated to 24 tokens") == expected
