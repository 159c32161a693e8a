"""Tests of which frames and captions the model sees, through the trainer's data path.

The top half of each frame encodes its video, and the bottom half encodes its frame number. The
stand-in encoders return the pixels and the caption unchanged.
"""

import json
import shutil
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import av
import numpy as np
import pytest
import torch

from demo_t2v.data.clips import VideoClips, video_clips
from demo_t2v.data.clips.decoded import decode_videos
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.training.data import (
    cache_staleness,
    chunks,
    feature_cache,
    overview,
    samples,
    sources,
)
from demo_t2v.training.data.features import FeatureSpec
from demo_t2v.training.data.upgrades import list_former_cache_keys
from helpers.datasets import configure
from helpers.numbered_videos import damage

FPS, FRAMES, GRAY_STEP = 8, 4, 8
LENGTHS = (24, 6, 18)
"""The number of frames in each video. Only the last video is wide."""
LONG_VIDEOS = (0, 2)
SAMPLING = {"frames": FRAMES, "fps": FPS, "resolution": 16}
BUCKETS = {"square": {}, "aspect": {"aspect_ratio_buckets": True}, "length": {"frame_buckets": [2]}}
SPLIT_LIMITS = [("webvid", 2000), ("folder", 2000), ("folder", 2)]
"""Dataset types with a value for `MAX_SPLIT_VIDEOS`. By default, `webvid` is never split."""


class Seen(NamedTuple):
    video: int
    frames: tuple[int, ...]
    caption: str


class CustomClips(VideoClips):
    def __init__(self, table, folder, **_):
        super().__init__(Path(table), Path(folder), **SAMPLING)


def write_video(file, video, length, width=16):
    with av.open(str(file), "w") as container:
        stream = container.add_stream("libx264", FPS, {"qp": "0", "g": "1"}, width=width, height=16)
        for number in range(length):
            pixels = np.full((16, width, 3), GRAY_STEP * video, np.uint8)
            pixels[8:] = GRAY_STEP * number
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        container.mux(stream.encode())
    file.with_suffix(".txt").write_text(f"video {video}")
    return file


def list_features(config):
    def of_frames(clip):
        return torch.tensor(clip.frames).permute(3, 0, 1, 2).float()

    def of_caption(clip):
        return torch.tensor(list(clip.caption.encode()))

    names = ["latents", "flow"] if config.text_motion_weight else ["latents"]
    features = [FeatureSpec(name, "", lambda: of_frames) for name in names]
    return [*features, FeatureSpec("tokens", "", lambda: of_caption, of_caption=True)]


@pytest.fixture(autouse=True)
def _stand_ins(monkeypatch):
    monkeypatch.setattr(samples, "list_required_features", list_features)
    monkeypatch.setattr(cache_staleness, "list_required_features", list_features)
    monkeypatch.setattr(cache_staleness, "check_config", lambda _: None)
    monkeypatch.setattr(overview, "_check_caption_lengths", lambda *_: ())
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 2)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    folder = tmp_path_factory.mktemp("originals")
    for video, length in enumerate(LENGTHS):
        write_video(folder / f"v{video}.mp4", video, length, 64 if video == 2 else 16)
    return folder


@pytest.fixture
def folder(originals, tmp_path):
    return shutil.copytree(originals, tmp_path / "videos")


@pytest.fixture
def make_config(world, tmp_path):
    def make(data, cached, *overrides):
        options = [f"num_frames={FRAMES}", "resolution=16", *overrides]
        if not cached:
            options.append("latents=null")
        return configure(world, tmp_path, data | {"sample_fps": FPS}, *options)

    return make


def make_dataset(kind, folder, missing=0):
    """Return the `train_dataset` of a type, from a table that also lists `missing` absent files."""
    table, packed = folder.with_name("table.csv"), folder.with_name("packed")
    rows = [f"v{video}.mp4,video {video}" for video in range(len(LENGTHS) + missing)]
    table.write_text("\n".join(["videoid,name", *rows]))
    if kind == "folder":
        return {"type": kind, "folder": str(folder), "captions": str(table) if missing else None}
    if kind == "webvid":
        return {"type": kind, "video_dir": str(folder), "csv_path": str(table)}
    if kind == "custom":
        arguments = {"table": str(table), "folder": str(folder)}
        return {"type": kind, "class": f"{__name__}:CustomClips", "args": arguments}
    write = {"shards": write_shards, "decoded": decode_videos}[kind]
    write(VideoClips(table, folder, **SAMPLING, max_bad_share=1), packed)
    return {"type": kind, "folder": str(packed)}


def draw(config, count):
    """Return the first samples of a run, checking that all parts of each one belong together."""
    feature_cache.prepare_feature_cache(config)
    source = samples.open_samples(config)
    seen = []
    for sample in map(source.sample, range(count)):
        levels = (sample.latents[0, :, :, 0] / GRAY_STEP).round().int()  # (F, H)
        (video,) = set(levels[:, 0].tolist())
        frames = tuple(levels[:, -1].tolist())
        assert frames == tuple(range(frames[0], frames[0] + len(frames)))
        assert sample.caption.endswith(f" {video}")
        assert bytes(sample.tokens.tolist()).decode() == sample.caption
        assert sample.flow is None or sample.flow.equal(sample.latents)
        seen.append(Seen(video, frames, sample.caption))
    return seen


def assert_coverage(seen, has_whole_videos):
    assert {clip.video for clip in seen} == set(range(len(LENGTHS)))
    for video in LONG_VIDEOS if has_whole_videos else ():
        frames = {frame for clip in seen if clip.video == video for frame in clip.frames}
        assert {3 * frame // LENGTHS[video] for frame in frames} == {0, 1, 2}


@pytest.mark.parametrize("missing", [0, 2], ids=["complete", "missing"])
@pytest.mark.parametrize("cached", [False, True], ids=["uncached", "cached"])
@pytest.mark.parametrize(
    "buckets", ["square", "aspect", pytest.param("length", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(("kind", "limit"), SPLIT_LIMITS)
def test_video_files_are_covered(
    make_config, folder, monkeypatch, caplog, kind, buckets, cached, missing, limit
):
    monkeypatch.setattr(sources, "MAX_SPLIT_VIDEOS", limit)
    data = make_dataset(kind, folder, missing) | BUCKETS[buckets]
    seen = draw(make_config(data, cached), 30)
    assert_coverage(seen, kind == "folder" or not cached)
    assert (folder.parent / "latents/00001.latents.safetensors").exists() == cached
    is_split = kind == "folder" and (cached or limit > len(LENGTHS))
    assert (", in 14 clips" in caplog.text) == is_split


@pytest.mark.parametrize("missing", [0, 2], ids=["complete", "missing"])
@pytest.mark.parametrize("cached", [False, True], ids=["uncached", "cached"])
@pytest.mark.parametrize("kind", ["shards", "decoded", "custom"])
def test_other_dataset_types_are_covered(make_config, folder, kind, cached, missing):
    seen = draw(make_config(make_dataset(kind, folder, missing), cached), 30)
    assert_coverage(seen, not cached)


@pytest.mark.parametrize("fault", ["missing", "corrupt"])
@pytest.mark.parametrize(("kind", "limit"), SPLIT_LIMITS)
def test_replacements_vary_within_an_epoch(
    make_config, folder, monkeypatch, caplog, kind, limit, fault
):
    monkeypatch.setattr(sources, "MAX_SPLIT_VIDEOS", limit)
    data = make_dataset(kind, folder, missing=37) | {"max_bad_share": 1}
    for video in range(3, 40) if fault == "corrupt" else ():
        (folder / f"v{video}.mp4").touch()
    seen = draw(make_config(data, False), 40)
    assert (", in " in caplog.text) == (kind == "folder" and limit > len(LENGTHS))
    for video in LONG_VIDEOS:
        counts = Counter(clip.frames for clip in seen if clip.video == video)
        assert max(counts.values()) < counts.total() / 2


def test_replacements_vary_in_a_custom_subclass(make_config, folder):
    config = make_config(make_dataset("custom", folder, missing=7), False)
    assert len(set(draw(config, 10))) > len(LENGTHS)


def test_replacements_use_all_captions_within_an_epoch(make_config, folder):
    table = folder.with_name("table.jsonl")
    rows = [{"videoid": f"v{n}", "name": [f"video {n}", f"movie {n}"]} for n in (0, *range(3, 14))]
    table.write_text("\n".join(map(json.dumps, rows)))
    data = {"type": "webvid", "video_dir": str(folder), "csv_path": str(table)}
    assert {clip.caption for clip in draw(make_config(data, False), 12)} == {"video 0", "movie 0"}


def test_shorter_replacements_vary_between_the_segments_of_a_corrupt_video(tmp_path, monkeypatch):
    monkeypatch.setattr(video_clips, "_MAX_ATTEMPTS", 100)
    damage(write_video(tmp_path / "a.mp4", 0, 30), 3, 26, rate=FPS)
    write_video(tmp_path / "b.mp4", 1, 11)
    options = SAMPLING | {"frames": 12, "lengths": [2], "split": True, "max_bad_share": 1}
    source = VideoClips(tmp_path, tmp_path, **options)
    source.varies_replacements = True
    source.get_clip_shapes()
    clips = [source.clip(0, 0, segment) for segment in range(3)]
    assert {clip.key for clip in clips} == {"b.mp4"}
    assert len({clip.frames.tobytes() for clip in clips}) > 1


@pytest.mark.parametrize("kind", ["webvid", "custom"])
def test_cached_replacements_keep_the_frames_of_their_video(make_config, folder, kind):
    """Existing caches hold these frames, so a feature that is added later must use them too."""
    config = make_config(make_dataset(kind, folder, missing=7), True)
    assert len(set(draw(config, 10))) == len(LENGTHS)


@pytest.mark.parametrize("buckets", BUCKETS)
def test_feature_added_to_an_unsplit_cache_uses_its_frames(
    make_config, folder, monkeypatch, buckets
):
    data = make_dataset("folder", folder) | BUCKETS[buckets]
    with monkeypatch.context() as patch:  # the cache key and the clips of version 0.4
        patch.setattr(
            cache_staleness, "compute_cache_key", lambda *a: list_former_cache_keys(*a)[0]
        )
        before = draw(make_config(data | {"split_videos": False}, True, "text_motion_weight=0"), 8)
    assert draw(make_config(data, True, "text_motion_weight=1"), 8) == before


@pytest.mark.parametrize("buckets", BUCKETS)
def test_queries_do_not_change_later_samples(make_config, folder, buckets):
    config = make_config(make_dataset("folder", folder, missing=1) | BUCKETS[buckets], True)

    def read_after(query):
        dataset = chunks.open_chunks(config)
        query(dataset)
        clips = [dataset.source.clip(row, 1) for row in range(4)]
        clips.append(dataset.source.clip(0, 1, 6))
        return [(clip.key, clip.frames.tobytes()) for clip in clips]

    expected = read_after(len)
    assert read_after(lambda dataset: dataset.source.get_clip_shapes()) == expected
    assert read_after(lambda dataset: dataset.source.count_segments(0)) == expected
    assert read_after(lambda dataset: dataset.estimate_clips([0])) == expected
    assert read_after(lambda dataset: dataset.count_min_clips([0], FRAMES)) == expected
    assert read_after(lambda dataset: overview.log_video_summary(dataset, None)) == expected


@pytest.mark.parametrize("column", ["name", "content", "motion"])
@pytest.mark.parametrize("other", ["", "a dog"])
def test_editing_one_text_column_refreshes_the_cache(make_config, folder, column, other):
    config = make_config(make_dataset("webvid", folder), True)
    for text in ("a cat", "a fox"):
        row = {"name": "a dog runs", "content": other, "motion": other, column: text}
        lines = ["videoid,name,content,motion", ",".join(["v0", *row.values()])]
        config.datasets[0].csv_path.write_text("\n".join(lines))
        feature_cache.prepare_feature_cache(config)
        sample = samples.open_samples(config).sample(0)
        assert [sample.caption, sample.content_prompt, sample.motion_prompt] == list(row.values())
