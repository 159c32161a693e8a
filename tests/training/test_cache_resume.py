"""Tests for feature caches that are interrupted, shared by several writers, or extended."""

import errno
import json
import os
import shutil
import signal
from contextlib import suppress
from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
from PIL import Image
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.errors import ClipError, ConfigError
from demo_t2v.core.signals import StopSignal
from demo_t2v.data.clips import VideoClips, video_clips
from demo_t2v.data.clips.cut_videos import FormerTimeRange
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.pairing.unread_numbers import UnreadNumberCheck
from demo_t2v.training.config_record import ConfigRecord
from demo_t2v.training.data import cache_writer, chunk_encoder, chunks, samples
from demo_t2v.training.data.cache_files import read_clips
from demo_t2v.training.data.cache_staleness import CacheChecker
from demo_t2v.training.data.cache_writer import CacheWriter
from demo_t2v.training.data.feature_cache import cache_clip_features, prepare_feature_cache
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.fingerprints import fingerprint_dataset
from demo_t2v.training.data.video_versions import VideoChangeDetector
from helpers.datasets import LATENTS, configure, dataset
from helpers.numbered_videos import write_numbered, write_variable_rate
from helpers.run_files import on_rename
from helpers.systems import needs_launcher

pytestmark = pytest.mark.usefixtures("cached_loading")

SMALL = (*LATENTS, "num_frames=2", "resolution=16")
CLIPS = 14
PART = "*.parts/*"
FULL_DISK = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    """Save parts of four clips, whose features are just their pixels and captions."""

    def extract(_, clip, names):
        tokens = torch.tensor(list(clip.caption.ljust(80).encode()), dtype=torch.int32)
        frames = torch.from_numpy(clip.frames).half()
        return {name: tokens if name == "tokens" else frames for name in names}

    monkeypatch.setattr(FeatureExtractor, "__call__", extract)
    monkeypatch.setattr(chunk_encoder, "PART_SIZE", 4)


def add_video(folder, name, frames, **options):
    folder.mkdir(exist_ok=True)
    (folder / f"{name}.txt").write_text("a car falls")
    return write_numbered(folder / f"{name}.mp4", frames, 3, (16, 16), **options)


@pytest.fixture
def config(world, tmp_path):
    """A config for one recording of `CLIPS` clips."""
    add_video(tmp_path / "clips", "a", 26)
    return configure(world, tmp_path, {"type": "folder", "folder": str(tmp_path / "clips")}, *SMALL)


class Killed(BaseException):
    """Stands for a kill, which gives the process no chance to save."""


def encode(config, stop=None, error=Killed):
    """Return the number of newly encoded clips, raising `error` after `stop` clips."""
    encoded = []

    def on_clip(clip):
        encoded.append(clip.key)
        if len(encoded) == stop:
            raise error

    with suppress(Killed, KeyboardInterrupt):
        cache_clip_features(config, on_clip)
    return len(encoded)


def assert_complete(config):
    """Check that the cache holds exactly the dataset's clips, and no temporary files."""
    cache = cache_clip_features(config, lambda _: pytest.fail("The cache is incomplete."))
    clips = list(chunks.open_chunks(config).iter_clips(0))
    assert len(cache) == len(clips)
    for (caption, features), clip in zip(cache, clips, strict=True):
        assert caption == clip.caption
        expected = FeatureExtractor([])(clip, ["latents", "tokens"])
        torch.testing.assert_close(features, expected, rtol=0, atol=0)
    assert not list(config.latents.glob(".*"))


def test_long_recording_resumes_without_decoding_again(config, monkeypatch):
    for _ in range(3):
        assert encode(config, stop=5) == 5
    decoded, read = [], VideoClips.clip
    monkeypatch.setattr(VideoClips, "clip", lambda *args: decoded.append(args) or read(*args))
    assert encode(config) == len(decoded) == CLIPS - 12
    assert_complete(config)


@pytest.mark.parametrize("kind", ["webvid", "shards"])
def test_short_videos_resume(world, tmp_path, kind):
    write_shards(VideoClips(world / "data/captions.csv", world / "data/videos"), tmp_path / "tars")
    source = {"type": kind, "folder": str(tmp_path / "tars")} if kind == "shards" else kind
    config = configure(world, tmp_path, source, *SMALL)
    encode(config, stop=5)
    assert encode(config) == 2
    assert_complete(config)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), StopSignal(signal.SIGTERM)])
def test_stop_signal_keeps_every_encoded_clip(config, error):
    assert [encode(config, stop, error) for stop in (3, 4, 5, None)] == [3, 4, 5, 2]
    assert_complete(config)


def test_full_disk_does_not_hide_a_stop_signal(config, monkeypatch):
    on_rename(monkeypatch, PART, fail := Mock(side_effect=FULL_DISK))
    assert encode(config, 3, KeyboardInterrupt) == 3
    assert fail.called


def test_slow_encoder_saves_parts_before_a_kill(config, monkeypatch):
    """At 8 s per clip, a part is due after every fourth clip."""
    extract, encoded = FeatureExtractor.__call__, []
    monkeypatch.setattr(
        FeatureExtractor, "__call__", lambda *args: encoded.append(args) or extract(*args)
    )
    monkeypatch.setattr(chunk_encoder, "PART_SIZE", 100)
    monkeypatch.setattr(chunk_encoder, "time", SimpleNamespace(monotonic=lambda: 8 * len(encoded)))
    encode(config, stop=11)
    assert encode(config) == CLIPS - 8
    assert_complete(config)


def test_only_the_last_part_stays_in_memory(tmp_path):
    feature = chunk_encoder.PartialFeature(tmp_path / "a.safetensors", "settings")
    for number in range(9):
        feature.add(str(number), torch.full((2,), number).half())
    assert list(feature.unsaved) == ["8"]
    feature.finish("a", list("8051"), list("27"), {})
    stored = {name: tensor[:, 0].tolist() for name, tensor in load_file(feature.file).items()}
    assert stored == {"a": [8, 0, 5, 1], "alternatives": [2, 7]}


@pytest.mark.parametrize("change", ["video", "caption", "settings", "parts"])
def test_outdated_or_corrupt_parts_are_not_reused(config, tmp_path, change):
    encode(config, stop=9)
    if change == "video":
        add_video(tmp_path / "clips", "a", 26, crf="45")
    elif change == "caption":
        (tmp_path / "clips/a.txt").write_text("a dog falls")
    elif change == "settings":
        config = config.model_copy(update={"resolution": 32})
    else:
        for part in config.latents.glob(".*/*"):
            part.write_bytes(part.read_bytes()[:-1])
    assert encode(config) == CLIPS
    assert_complete(config)


def test_replacement_is_not_reused_after_its_video_changed(config, tmp_path):
    add_video(tmp_path / "clips", "0", 4).write_bytes(b"corrupt")
    lenient = config.train_dataset.model_copy(update={"max_bad_share": 1})
    config = config.model_copy(update={"train_dataset": lenient})
    encode(config, stop=9)
    add_video(tmp_path / "clips", "a", 26, crf="45")
    assert encode(config) == CLIPS + 1
    assert_complete(config)


def test_writer_continues_after_another_one_deletes_the_parts(config):
    counts = []
    cache_clip_features(config, lambda _: counts.append(len(counts) == 5 and encode(config)))
    assert counts[5] == CLIPS - 4
    assert not list(config.latents.glob(".*"))
    assert_complete(config)


@pytest.mark.parametrize(
    ("files", "written", "left"), [(PART, 4, CLIPS - 8), ("*.safetensors", 1, CLIPS - 12)]
)
def test_encoding_continues_after_a_full_disk(config, monkeypatch, files, written, left):
    with monkeypatch.context() as patch:
        on_rename(patch, files, Mock(side_effect=chain([None] * written, repeat(FULL_DISK))))
        with pytest.raises(OSError, match="rerun") as raised:
            encode(config)
    assert (raised.value.errno, raised.value.filename) == (errno.ENOSPC, str(config.latents))
    assert encode(config) == left
    assert_complete(config)


@pytest.mark.parametrize("is_quota", [False, True])
@pytest.mark.parametrize("name", [".00000.latents.parts/..1a.partial", ".00001.latents.parts/1a"])
def test_leftovers_of_a_kill_do_not_block_the_rerun(config, monkeypatch, name, is_quota):
    """The disk is full while it holds a half-merged file, or the parts of a finished chunk."""
    encode(config, stop=5)
    leftover = config.latents / name
    leftover.parent.mkdir(exist_ok=True)
    leftover.write_bytes(b"half")

    def write(_):
        if leftover.exists():
            raise FULL_DISK

    on_rename(monkeypatch, PART, write)
    if not is_quota:
        monkeypatch.setattr(
            shutil, "disk_usage", lambda _: Mock(free=1e9 * (not leftover.exists()))
        )
    encode(config)
    assert_complete(config)


def test_full_disk_does_not_delete_the_file_of_a_running_process(config, monkeypatch):
    running = config.latents / ".00000.latents.parts/..1a.partial"

    def start_other_process(_):
        if not running.parent.exists():
            running.parent.mkdir()
            running.write_bytes(b"half")
        return Mock(free=0)

    monkeypatch.setattr(shutil, "disk_usage", start_other_process)
    with pytest.raises(ConfigError, match="Not enough disk space"):
        encode(config)
    assert running.exists()


def test_cache_is_kept_if_a_table_that_now_asks_is_answered_with_none(config, tmp_path):
    def answer(option):
        dataset = config.train_dataset.model_copy(update={"time_columns": option})
        return config.model_copy(update={"train_dataset": dataset})

    (tmp_path / "clips/a.txt").unlink()
    (tmp_path / "clips/metadata.csv").write_text("file,a,b,c,caption\na.mp4,2,3,5,a car falls")
    with patch.object(UnreadNumberCheck, "ask"):  # as an earlier release started the run
        assert encode(config) == CLIPS
        trained = fingerprint_dataset(config.train_dataset)
    with pytest.raises(ClipError, match=r"continue a run .* `--time-columns none`"):
        encode(config)
    assert trained
    assert fingerprint_dataset(answer("none").train_dataset) == trained
    options = "none", "a,b:s", "a,b:s", "a,c:s", "none"
    assert [bool(encode(answer(option))) for option in options] == [False, True, False, True, True]


def test_corrupt_videos_after_a_long_one_are_refused_only_above_the_limit(config, tmp_path):
    add_video(tmp_path / "clips", "a", 200, g="4")
    videos = [add_video(tmp_path / "clips", f"b{number}", 4) for number in range(10)]
    intact = videos[1].read_bytes()
    for video in videos[:2]:
        video.write_bytes(b"corrupt")
    with pytest.raises(ClipError, match=r"\b2 of 11 videos"):
        encode(config)
    videos[1].write_bytes(intact)
    assert encode(config) == 111


@pytest.mark.parametrize("from_0_28", [False, True])
def test_every_video_of_a_long_table_is_checked(world, tmp_path, monkeypatch, from_0_28):
    """Release 0.28 recorded every third of these 21 files."""
    monkeypatch.setattr(video_clips, "MAX_COUNTED_VIDEOS", 7)
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 9)
    video, table = add_video(tmp_path / "videos", "spare", 4), tmp_path / "table.csv"
    for number in {*range(22)} - {6}:
        shutil.copy(video, video.with_stem(f"v{number}"))
    table.write_text("videoid,name\n" + "".join(f"v{n},car {n}\n" for n in range(21)))
    source = {"type": "webvid", "csv_path": str(table), "video_dir": str(video.parent)}
    config = configure(world, tmp_path, source, *SMALL)
    assert "1 of 7 sampled" in VideoClips(table, video.parent).describe_missing()
    assert encode(config) == 21
    for file in list(config.latents.iterdir()) if from_0_28 else ():
        with safe_open(file, "pt", backend="pread") as stored:
            metadata = stored.metadata()
        del metadata["inputs"]
        videos = json.loads(metadata["videos"]).items()
        kept = {name: stats for name, stats in videos if name[0] != "v" or int(name[1:]) % 3 == 0}
        metadata |= {"videos": json.dumps(kept), "reader": "3"}
        save_file(load_file(file, backend="pread"), file, metadata)
    table.write_text(table.read_text("utf-8") + "v21,car 21\n")
    assert encode(config) == 4
    shutil.copy(video, video.with_stem("v6"))
    assert encode(config) == 9
    write_numbered(video.with_stem("v16"), 6, 3, (16, 16))
    assert encode(config) == 9
    assert encode(config) == 0
    for file in video.parent.iterdir():  # as after copying
        file.touch()
    assert encode(config) == 0
    monkeypatch.setattr("demo_t2v.training.data.cache_inputs.hash_clip", pytest.fail)
    assert encode(config) == 0
    for file in video.parent.iterdir():
        file.unlink()
    assert encode(config) == 0


def test_new_captions_match_the_latents_if_a_replacement_changes(world, tmp_path, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 6)
    for number in range(1, 30):
        add_video(tmp_path / "videos", f"v{number}", 4)
    table = tmp_path / "table.csv"
    source = {"type": "webvid", "csv_path": str(table), "video_dir": str(tmp_path / "videos")}

    def encode_table(rows, noun):
        table.write_text("videoid,name\n" + "".join(f"v{n},{noun} {n}\n" for n in range(rows)))
        cache = cache_clip_features(configure(world, tmp_path, source, *SMALL))
        caption, features = cache[0]
        assert features["latents"].max() == int(caption.split()[1])
        return caption.split()[1]

    def extract_number(_, clip, names):
        return {name: torch.full((1, 2, 2, 2), float(clip.key[1:])) for name in names}

    monkeypatch.setattr(FeatureExtractor, "__call__", extract_number)
    assert encode_table(12, "car") != encode_table(30, "bus")
    assert len([*tmp_path.glob("latents/*.latents.safetensors")]) == 30 / 6


@needs_launcher
@pytest.mark.parametrize("processes", [1, 2])
def test_idle_gpus_are_reported_once(world, tmp_path, monkeypatch, caplog, processes):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 3)
    monkeypatch.setattr(
        "demo_t2v.training.distributed.store.connect_to_store",
        lambda _: torch.distributed.HashStore(),
    )
    for name, value in {"RANK": 0, "WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": processes}.items():
        monkeypatch.setenv(name, str(value))
    for _ in range(2):
        prepare_feature_cache(configure(world, tmp_path, "webvid", *SMALL))
    assert caplog.text.count("data encode") == processes - 1


@pytest.mark.parametrize(("buckets", "limit", "count"), [(True, 5, 1), (True, 6, 0), (False, 5, 0)])
def test_large_table_with_buckets_is_advised_to_use_a_cache(
    world, tmp_path, monkeypatch, caplog, buckets, limit, count
):
    monkeypatch.setattr(samples, "_MAX_QUIETLY_PROBED_VIDEOS", limit)
    source = dataset(world, "webvid") | {"aspect_ratio_buckets": buckets}
    samples.open_samples(configure(world, tmp_path, source, *SMALL, "latents=null"))
    assert caplog.text.count("`latents`") == count


def downgrade_to_0_28(folder):
    for file in folder.glob("*.safetensors"):
        with safe_open(file, "pt", backend="pread") as stored:
            metadata = stored.metadata() | {"reader": "3"}
        del metadata["inputs"]
        save_file(load_file(file, backend="pread"), file, metadata)


@pytest.mark.parametrize(("times", "misread"), [("0,2", 1), ("60,70", 0), ("2.5,11", 0)])
def test_time_ranges_are_tracked(world, tmp_path, times, misread):
    video, table = add_video(tmp_path / "videos", "a", 30), tmp_path / "table.csv"
    source = {"type": "webvid", "csv_path": str(table), "video_dir": str(video.parent)}
    config = configure(world, tmp_path, source, *SMALL)

    def encode_range(cells):
        table.write_text(f"videoid,start,end,name\na,{cells},a car\n")
        return encode(config)

    assert encode_range(",") == 1
    downgrade_to_0_28(config.latents)
    assert [encode_range(cells) for cells in (times, times, "2,4", "2,4", ",")] == [
        misread,
        0,
        1,
        0,
        1,
    ]


def read_as_0_32():
    """Apply the former rule for videos that are already cut."""
    return patch.object(video_clips, "TimeRange", FormerTimeRange)


class RangeTable:
    """A table of videos of 10 s, and its feature cache."""

    def __init__(self, world, folder):
        self.world, self.folder = world, folder

    def write(self, columns, *rows):
        for number in range(len(rows)):
            if not (self.folder / f"videos/{number}.mp4").exists():
                add_video(self.folder / "videos", number, 30)
        lines = [f"{number},{cells},a car" for number, cells in enumerate(rows)]
        (self.folder / "table.csv").write_text("\n".join([f"videoid,{columns},name", *lines]))

    def configure(self, option=None):
        paths = {"csv_path": self.folder / "table.csv", "video_dir": self.folder / "videos"}
        source = {"type": "webvid", "time_columns": option, "max_bad_share": 1}
        source |= {key: str(path) for key, path in paths.items()}
        return configure(self.world, self.folder, source, *SMALL)

    def encode_as_0_32(self):
        with read_as_0_32(), patch.object(cache_writer, "READER_VERSION", 5):
            assert encode(self.configure())


@pytest.mark.parametrize(
    ("columns", "cells", "option", "is_kept"),
    [
        ("start,end", "60,70", None, True),
        ("start,end", "2,4", None, True),
        ("start,end", "6,16.9", None, True),
        ("start,end", "7,14", None, False),  # it was used whole, and now gives 7 to 10 s
        ("start,end", "2.5,11", None, False),  # the reverse
        ("start,end", "100,132", "none", True),
        ("start,end", "2,4", "none", False),
        ("start,end", "7,14", "start,end:s", False),
        ("my_start_time,my_end_time", "100,132", "none", True),
        ("my_start_time,my_end_time", "2,4", "none", False),
        ("my_start_time,my_end_time", "2,4", "my_start_time,my_end_time:s", True),
    ],
)
def test_cache_and_run_of_0_32_are_kept_only_with_the_same_frames(
    world, tmp_path, columns, cells, option, is_kept
):
    table = RangeTable(world, tmp_path)
    table.write("start,end", cells)
    table.encode_as_0_32()
    table.configure().log_dir.mkdir(exist_ok=True)
    ConfigRecord(table.configure(), table.configure(), None, 0).write()
    table.write(columns, cells)  # 0.32 read both headers alike
    config = table.configure(option)
    assert [bool(encode(config)), bool(encode(config))] == [not is_kept, False]
    if option:
        record = ConfigRecord(config, config, config.log_dir / "checkpoints/00000002", 2)
        assert bool(record.list_changes()) != is_kept


def test_cache_of_0_32_is_encoded_again_only_for_frames_at_a_variable_rate(
    world, tmp_path, monkeypatch
):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 1)
    table = RangeTable(world, tmp_path)
    table.write("start_frame,end_frame", "20,26", "20,26", "0,150", "900,1050")
    for number in (1, 2, 3):
        write_variable_rate(tmp_path / f"videos/{number}.mp4")
    with patch.object(VideoClips, "get_time_range", VideoClips.get_table_range):
        table.encode_as_0_32()
    assert [*CacheChecker(table.configure()).stale_chunks] == [1]
    assert [encode(table.configure()), encode(table.configure())] == [1, 0]


def test_chunk_is_encoded_again_if_most_videos_are_no_longer_cut(world, tmp_path, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 1)
    table, rows = RangeTable(world, tmp_path), ["7,14", "60,70", "60,70"]
    table.write("start,end", *rows)
    encode(table.configure())
    table.write("start,end", *rows, "2,4", "2,4")
    assert [*CacheChecker(table.configure()).stale_chunks] == [0, 3, 4]


def test_checked_chunk_of_0_32_is_checked_again_if_most_videos_are_no_longer_cut(
    world, tmp_path, monkeypatch
):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 1)
    table, rows = RangeTable(world, tmp_path), ["7,14", "60,70", "60,70"]
    table.write("start,end", *rows)
    table.encode_as_0_32()
    assert not CacheChecker(table.configure()).stale_chunks
    table.write("start,end", *rows, "2,4", "2,4")
    assert [*CacheChecker(table.configure()).stale_chunks] == [0, 3, 4]


@pytest.mark.parametrize("from_0_32", [False, True])
def test_replacement_from_another_chunk_is_encoded_again_if_it_is_no_longer_cut(
    world, tmp_path, monkeypatch, from_0_32
):
    monkeypatch.setattr(chunks, "CHUNK_SIZE", 1)
    table, other = RangeTable(world, tmp_path), "2,4" if from_0_32 else "60,70"
    rows = ["soon,4", other, other, "7,14", other]
    if from_0_32:
        table.write("start,end", *rows)
        table.encode_as_0_32()
    else:
        table.write("start,end", *rows)
        encode(table.configure())
        table.write("start,end", *rows, "2,4", "2,4")
    config = table.configure()
    assert read_clips(config.latents, 0).videos == ["3"]
    assert CacheChecker(config).stale_chunks.keys() - {5, 6} == {0, 3}
    encode(config)
    assert not CacheChecker(config).stale_chunks


def test_saved_parts_of_another_time_range_are_not_reused(world, tmp_path):
    video, table = add_video(tmp_path / "videos", "a", 60), tmp_path / "videos/table.csv"
    video.with_suffix(".txt").unlink()
    config = configure(world, tmp_path, {"type": "folder", "folder": str(video.parent)}, *SMALL)
    table.write_text("file,start,end,caption\na.mp4,0,8,a car\n")
    assert encode(config, stop=5) == 5
    table.write_text("file,start,end,caption\na.mp4,8,16,a car\n")
    encode(config)
    assert_complete(config)


def test_frames_that_a_thumbnail_replaced_are_encoded_again(world, tmp_path):
    (frames := tmp_path / "clips/walk").mkdir(parents=True)
    for name in ("0.jpg", "1.jpg", "2.jpg", "thumbnail.png"):
        Image.new("RGB", (16, 16)).save(frames / name)
    frames.with_suffix(".txt").write_text("a car")
    config = configure(world, tmp_path, {"type": "folder", "folder": str(frames.parent)}, *SMALL)
    assert encode(config) == 1
    downgrade_to_0_28(config.latents)
    assert [encode(config), encode(config)] == [1, 0]


CUSTOM = """
from pathlib import Path
import numpy as np
from demo_t2v.data.clips import CaptionedClip

class Clips:
    def __init__(self, sampling, folder, separator):
        self.file = Path(folder, "caption.txt")
    def __len__(self):
        return 2
    def clip(self, index, seed):
        return CaptionedClip(np.zeros((2, 16, 16, 3), np.uint8), self.file.read_text(), "a")
"""


@pytest.mark.parametrize("from_0_28", [False, True])
def test_files_and_source_of_a_custom_dataset_are_tracked(world, tmp_path, monkeypatch, from_0_28):
    monkeypatch.syspath_prepend(tmp_path)
    module = tmp_path / f"tracked_clips_{from_0_28}.py"
    module.write_text(CUSTOM)
    (caption := tmp_path / "caption.txt").write_text("a car")
    (video := tmp_path / "a.mp4").write_text("frames")
    arguments = {"folder": str(tmp_path), "separator": "/"}  # the cache is in this folder too
    source = {"type": "custom", "class": f"{module.stem}:Clips", "args": arguments}
    config = configure(world, tmp_path, source, *SMALL)
    assert encode(config) == 2
    if from_0_28:
        downgrade_to_0_28(config.latents)
    assert encode(config) == 0
    for file in (caption, module):
        os.utime(file, (1, 1))
        assert encode(config) == 0
        file.write_text(file.read_text().replace("a", "A", 1) if file == caption else f"{CUSTOM}#")
        assert [encode(config), encode(config)] == [2, 0]
    assert cache_clip_features(config)[0][0] == "A car"
    for file in (video, caption):
        file.unlink()
        assert encode(config) == 0


@pytest.mark.parametrize("moment", ["record_videos", "hash_video", "_compute_features"])
@pytest.mark.parametrize("frames", [3, 26], ids=["short", "split"])
@pytest.mark.parametrize("counted", [2, 1], ids=["sampled", "unsampled"])
def test_video_that_vanishes_during_encoding_is_encoded_once_restored(
    world, tmp_path, monkeypatch, caplog, moment, frames, counted
):
    monkeypatch.setattr(video_clips, "MAX_COUNTED_VIDEOS", counted)
    add_video(tmp_path / "clips", "a", 3)
    video = add_video(tmp_path / "clips", "b", frames)
    data = {"type": "folder", "folder": str(tmp_path / "clips"), "max_bad_share": 0.5}
    config = configure(world, tmp_path, data, *SMALL)
    owner = CacheWriter if moment == "_compute_features" else VideoChangeDetector
    method = getattr(owner, moment)

    def move_and_call(*arguments):
        with suppress(FileNotFoundError):
            video.rename(tmp_path / "b.mp4")
        return method(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(owner, moment, move_and_call)
        prepare_feature_cache(config)
    assert "Skipped b.mp4" in caplog.text
    (tmp_path / "b.mp4").rename(video)
    prepare_feature_cache(config)
    assert set(read_clips(config.latents, 0).videos) == {"a.mp4", "b.mp4"}
