"""Tests that segments cover long videos completely, with and without a feature cache."""

import math
import shutil
from fractions import Fraction
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.training.data import cache_staleness, feature_cache
from demo_t2v.training.data.feature_cache import cache_clip_features
from demo_t2v.training.data.samples import open_samples
from demo_t2v.training.data.upgrades import list_former_cache_keys
from helpers.datasets import LATENTS, PARTS, configure
from helpers.numbered_videos import numbers, write_numbered

SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A 40-frame and an 8-frame video at 10 fps, and a corrupt one."""
    folder = tmp_path_factory.mktemp("clips")
    write_numbered(folder / "long.mp4", 40, 10)
    write_numbered(folder / "short.mp4", 8, 10)
    (folder / "text.mp4").write_text("no video at all\n" * 20)
    for video in [*folder.iterdir()]:
        video.with_suffix(".txt").write_text(f"a {video.stem} clip")
    return folder


@example(frames=2, total=10, rate=Fraction(17, 5), fps=2.0, seed=1)  # attains the bound
@given(
    frames=st.integers(1, 32),
    total=st.integers(1, 2000),
    rate=st.fractions(Fraction(1), Fraction(60), max_denominator=1001),
    fps=st.floats(1, 30),
    seed=st.integers(0, 99),
)
def test_segments_cover_the_whole_video(
    frames: int, total: int, rate: Fraction, fps: float, seed: int
) -> None:
    """Gaps between sampled frames exceed the stride only by rounding.

    Segments start at most ceil(frames * stride) frames apart, and each one ends
    floor((frames - 1) * stride) frames after its start. The difference is the largest possible
    gap, which is either ceil(stride) or ceil(stride) + 1.
    """
    count = ClipSamplingConfig(frames, fps, repeat_frames=True).count_segments(total, rate)
    if count == 1:
        return
    shown = {0, total - 1}
    for piece in range(count):
        sampling = ClipSamplingConfig(frames, fps, piece=piece)
        indices = sampling.sample_indices(total, rate, np.random.default_rng(seed))
        assert 0 <= indices[0] <= indices[-1] < total
        shown.update(indices)
    stride = max(rate / Fraction(fps), 1)
    max_gap = math.ceil(frames * stride) - math.floor((frames - 1) * stride)
    assert np.diff(sorted(shown)).max() <= max_gap


def test_every_epoch_covers_the_video_at_a_different_offset(clips: Path) -> None:
    source = SegmentedClips(VideoClips(clips, clips, **SMALL, split=True, max_bad_share=1))
    assert len(source) == len(source.get_clip_shapes()) == 11 + 1 + 1
    starts = []
    for seed in range(4):
        drawn = [source.clip(index, seed) for index in range(len(source))]
        assert [clip.key for clip in drawn[:12]] == ["long.mp4"] * 11 + ["short.mp4"]
        assert drawn[12].key != "text.mp4"
        seen = [numbers(clip.frames) for clip in drawn[:11]]
        assert {*chain(*seen)} == {*range(40)}
        starts.append([first for first, *_ in seen])
    assert len({*map(tuple, starts)}) > 1


def test_each_of_several_long_videos_is_covered(tmp_path: Path) -> None:
    lengths = {"a.mp4": 12, "b.mp4": 16}
    for name, length in lengths.items():
        write_numbered(tmp_path / name, length, 10).with_suffix(".txt").write_text("a long clip")
    source = SegmentedClips(VideoClips(tmp_path, tmp_path, **SMALL, split=True))
    drawn = [source.clip(index, 0) for index in range(len(source))]
    for name, length in lengths.items():
        seen = [numbers(clip.frames) for clip in drawn if clip.key == name]
        assert {*chain(*seen)} == {*range(length)}


def test_cache_stores_the_clips_of_the_first_epoch(
    world: Path, clips: Path, tmp_path: Path
) -> None:
    data: dict[str, Any] = {"type": "folder", "folder": str(clips), "sample_fps": 10}
    data["max_bad_share"] = 1
    cached = cache_clip_features(configure(world, tmp_path, data, *LATENTS))
    computed = open_samples(configure(world, tmp_path, data, *LATENTS, "latents=null"))
    assert len(cached) == 13
    known = {cached[number][1]["latents"].numpy().tobytes() for number in range(12)}
    epoch = {computed.sample(number).latents.half().numpy().tobytes() for number in range(13)}
    assert known <= epoch
    assert len(epoch - known) <= 1  # the replacement for the corrupt video
    once = configure(
        world, tmp_path, data | {"split_videos": False}, *LATENTS, f"latents={tmp_path}/once"
    )
    assert len(cache_clip_features(once)) == 3


@pytest.mark.parametrize("latents", ["null", "latents"])
def test_clips_of_a_held_out_video_are_not_trained_on(
    world: Path, clips: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, latents: str
) -> None:
    """The middle one of the twelve clips is one of the long video's eleven segments."""
    monkeypatch.chdir(tmp_path)
    good = shutil.copytree(clips, tmp_path / "good", ignore=shutil.ignore_patterns("text.*"))
    data: dict[str, Any] = {"type": "folder", "folder": str(good), "sample_fps": 10}
    words = (*LATENTS, f"latents={latents}", "validation_clips=1")
    config = configure(world, tmp_path, data, *words)
    feature_cache.prepare_feature_cache(config)
    samples = open_samples(config)
    assert [sample.caption for sample in samples.held_out] == ["a long clip"]
    assert "a long clip" not in {samples.sample(number).caption for number in range(8)}


def test_cache_from_an_earlier_release_keeps_its_clips(
    world: Path, clips: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old caches have one clip per video, and features added later must use the same clips."""
    data: dict[str, Any] = {"type": "folder", "folder": str(clips), "sample_fps": 10}
    data["max_bad_share"] = 1
    with monkeypatch.context() as earlier:
        earlier.setattr(
            cache_staleness, "compute_cache_key", lambda *a: list_former_cache_keys(*a)[0]
        )
        earlier.setattr(VideoClips, "count_segments", lambda *_: 1)
        before = cache_clip_features(configure(world, tmp_path, data, *LATENTS))
    files = {file: file.stat().st_mtime_ns for file in (tmp_path / "latents").iterdir()}
    after = cache_clip_features(configure(world, tmp_path, data))
    assert len(after) == len(before) == 3
    assert {*after[0][1]} == {*PARTS}
    assert {file: file.stat().st_mtime_ns for file in files} == files
