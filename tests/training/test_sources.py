"""Tests for dataset sources and shards, including the handling of unusable data."""

import csv
import io
import json
import sys
import tarfile
from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from demo_t2v.core.errors import ClipError, ConfigError, UserError
from demo_t2v.data.clips import CaptionedClip, VideoClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.training.data import samples
from demo_t2v.training.data.chunks import open_chunks
from demo_t2v.training.data.feature_cache import cache_clip_features
from demo_t2v.training.data.sources import open_clip_source
from helpers import program
from helpers.datasets import LATENTS, configure
from helpers.numbered_videos import damage, numbers, write_numbered
from helpers.run_files import refused
from helpers.systems import needs_fork

pytestmark = pytest.mark.usefixtures("cached_loading", "small_chunks")


def webvid(folder: Path, *rows: str, **more: Any) -> dict[str, Any]:
    """Configure a dataset in `folder`, which gets one usable video and one that is too short."""
    write_numbered(folder / "good.mp4", 30)
    write_numbered(folder / "short.mp4", 3)
    lines = ["videoid,name", *(f"{row},caption of {row}" for row in rows)]
    (folder / "a.csv").write_text("\n".join(lines) + "\n")
    named = {"csv_path": str(folder / "a.csv"), "video_dir": str(folder)}
    return {"type": "webvid", **named, "sample_fps": 10, **more}


def test_dataset_without_usable_videos_fails_with_one_line(world: Path, tmp_path: Path) -> None:
    config = configure(world, tmp_path, webvid(tmp_path, "short", max_bad_share=1), *LATENTS)
    with pytest.raises(
        ClipError, match=r"^.*Tried 1 video, but none .*has 3 frames, but a clip needs 4\.?\Z"
    ):
        cache_clip_features(config)


@pytest.mark.parametrize("kind", ["webvid", "shards"])
def test_repeat_frames_stretches_short_videos(world: Path, tmp_path: Path, kind: str) -> None:
    """The fixture's videos have 30 frames."""
    config = configure(world, tmp_path, kind, "num_frames=40", *LATENTS)
    with pytest.raises(ClipError, match=r"has 30 frames|no usable clips"):
        cache_clip_features(config)
    asked = configure(world, tmp_path, kind, "num_frames=40", "train_dataset.repeat_frames=true")
    frames = next(open_chunks(asked).iter_clips(0)).frames
    assert len(frames) == 40
    assert sum(np.array_equal(one, other) for one, other in pairwise(frames)) == 10


@pytest.fixture
def importable(world: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The `world` fixture, with its custom dataset module on the import path."""
    monkeypatch.syspath_prepend(world)
    return world


def test_custom_dataset_receives_repeat_frames(importable: Path, tmp_path: Path) -> None:
    config = configure(importable, tmp_path, "custom", "train_dataset.repeat_frames=true")
    source: Any = open_clip_source(config, config.train_dataset)
    assert source.source.sampling.repeat_frames is True


@pytest.mark.parametrize(
    ("kind", "override", "message"),
    [
        ("sprites", "type=frames", "train_dataset: Input tag 'frames' .* expected tags: 'sprites'"),
        ("sprites", "clip=3", "unknown key train_dataset.clip; did you mean train_dataset.clip"),
        ("sprites", "clips=0", "train_dataset.clips: Input should be greater"),
        (
            "sprites",
            "emphasis={hops: 2}",
            "train_dataset.emphasis: .*Unknown object or motion 'hops'",
        ),
        (
            "custom",
            "class=no:Rows",
            r"Cannot import no:Rows \(`train_dataset.class`\). Module no was",
        ),
        ("custom", "class=own_clips:R", "train_dataset.class.* own_clips does not define R"),
        (
            "custom",
            "class=own_clips.Rows",
            "train_dataset.class: .*module:Name",
        ),
        ("custom", "args={n: 1}", "own_clips:Rows.*`train_dataset.args`"),
        ("custom", "args={videos: 0}", "own_clips:Rows contains no videos"),
        ("custom", "args={videos: 4, wrong: 2}", r"returned uint8 .*\(4, 16, 16.* video 2"),
        ({"type": "webvid", "csv_path": "a"}, "clips=3", "train_dataset.video_dir: Field required"),
        ({}, "clips=3", "train_dataset.type: Field required"),
    ],
)
def test_invalid_datasets_are_rejected(
    importable: Path, tmp_path: Path, kind: Any, override: str, message: str
) -> None:
    with pytest.raises((ConfigError, ClipError), match=message):
        cache_clip_features(
            configure(importable, tmp_path, kind, f"train_dataset.{override}", *LATENTS)
        )
    assert not [*tmp_path.glob("latents/*.safetensors")]


SMALL = {"frames": 4, "fps": 10.0, "resolution": 32}
COUNT = 11
ONCE = {f"a.b/{n}.x": 1 for n in range(COUNT)}


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> VideoClips:
    """Eleven videos in one folder, with dots and slashes in their keys."""
    folder = tmp_path_factory.mktemp("data")
    (folder / "a.b").mkdir()
    rows = [(f"a.b/{n}.x", f"caption {n}, 猫") for n in range(COUNT)]
    for n in range(COUNT):
        write_numbered(folder / "a.b" / f"{n}.x.mp4", 30 + n)
    with (folder / "a.csv").open("w", encoding="utf-8", newline="") as stream:
        csv.writer(stream).writerows([("videoid", "name"), *rows])
    return VideoClips(folder / "a.csv", folder, **SMALL)


@pytest.fixture(scope="module")
def shards(clips: VideoClips, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three shards: two of four videos and one of three."""
    folder = tmp_path_factory.mktemp("shards") / "of [clips]"
    sizes = sorted(clips.get_video(row)[1].stat().st_size for row in range(COUNT))
    assert write_shards(clips, folder, megabytes=sum(sizes[-3:]) * 1.001e-6) == COUNT
    return folder


def same(one: list[CaptionedClip], other: list[CaptionedClip]) -> bool:
    return [c.key for c in one] == [c.key for c in other] and all(
        np.array_equal(a.frames, b.frames) for a, b in zip(one, other, strict=True)
    )


def test_shards_contain_videos_and_captions(clips: VideoClips, shards: Path) -> None:
    files = sorted(shards.iterdir())
    assert [file.name for file in files] == [f"{n:05d}.tar" for n in range(3)]
    found = {}
    names = []
    for file in files:
        with tarfile.open(file) as tar:
            names += tar.getnames()
            for video, text in zip(*[iter(tar.getmembers())] * 2, strict=True):
                sample = json.loads(tar.extractfile(text).read())
                found[sample["key"]] = (sample["caption"], tar.extractfile(video).read())
    assert names == [name for n in range(COUNT) for name in (f"{n:09d}.mp4", f"{n:09d}.json")]
    expected = {key: (text, f.read_bytes()) for key, f, text in map(clips.get_video, range(COUNT))}
    assert found == expected
    assert list(found) != list(expected)  # shuffled


def test_writing_shards_is_deterministic_and_atomic(clips: VideoClips, tmp_path: Path) -> None:
    for name in "ab":
        write_shards(clips, tmp_path / name, megabytes=0.02, seed=3)
    one, other = ([f.read_bytes() for f in sorted((tmp_path / n).iterdir())] for n in "ab")
    assert one == other
    with pytest.raises(ClipError, match="a already exists"):
        write_shards(clips, tmp_path / "a")
    with pytest.raises((OSError, UserError), match=r"too long|Windows limits paths"):
        write_shards(clips, tmp_path / ("c" * 300))
    assert sorted(f.name for f in tmp_path.iterdir()) == ["a", "b"]
    write_shards(clips, tmp_path / "reseeded", megabytes=0.02, seed=4)
    assert (tmp_path / "reseeded/00000.tar").read_bytes() != one[0]


def test_each_epoch_yields_every_clip_once_in_a_new_order(shards: Path) -> None:
    stream = ShardedClips(shards, threads=3, **SMALL)
    epochs = [list(stream) for _ in range(3)]
    assert stream.epoch == 3
    for epoch in epochs:
        assert Counter(c.key for c in epoch) == ONCE
        for clip in epoch:
            number = clip.key.removeprefix("a.b/").removesuffix(".x")
            assert clip.caption == f"caption {number}, 猫"
            start = numbers(clip.frames)[0]
            assert numbers(clip.frames) == [start, start + 3, start + 6, start + 9]
    assert len({tuple(c.key for c in epoch) for epoch in epochs}) > 1  # there are six orders
    first, second = ({c.key: numbers(c.frames)[0] for c in epoch} for epoch in epochs[:2])
    assert sum(first[key] != second[key] for key in first) > COUNT / 2
    assert same(epochs[0], list(ShardedClips(shards, **SMALL)))
    assert not same(epochs[0], list(ShardedClips(shards, seed=1, **SMALL)))


def two_epochs(stream: ShardedClips) -> Iterator[CaptionedClip]:
    """Yield the remainder of a stream's first two epochs."""
    while stream.epoch < 2:
        yield from stream


@pytest.mark.parametrize(
    ("world_size", "rank"), [pytest.param(1, 0, marks=pytest.mark.slow), (2, 1)]
)
def test_stream_resumes_where_it_stopped(shards: Path, world_size: int, rank: int) -> None:
    """Covers prefetched clips and three shards that do not divide evenly among the ranks."""
    node = {"rank": rank, "world_size": world_size, "threads": 2, **SMALL}
    whole = list(two_epochs(ShardedClips(shards, **node)))
    epoch = len(whole) // 2
    for given in (0, 1, epoch, epoch + 2):
        stream = ShardedClips(shards, **node)
        begun = list(islice(two_epochs(stream), given))
        resumed = ShardedClips(shards, **node)
        resumed.load_state_dict(json.loads(json.dumps(stream.state_dict())))
        assert same(begun + list(two_epochs(resumed)), whole), given


@pytest.mark.parametrize("world_size", [2, 3])
def test_nodes_share_an_epoch(shards: Path, world_size: int) -> None:
    parts = [
        [c.key for c in ShardedClips(shards, rank=rank, world_size=world_size, **SMALL)]
        for rank in range(world_size)
    ]
    assert Counter(chain(*parts)) == ONCE
    assert min(len(part) for part in parts) >= COUNT // world_size - 1


def add(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    tar.addfile(entry, io.BytesIO(content))


def test_unusable_samples_are_skipped_and_reported(tmp_path: Path) -> None:
    good = write_numbered(tmp_path / "a.mp4", 30).read_bytes()
    bad = damage(write_numbered(tmp_path / "b.mp4", 30), 0, 29).read_bytes()
    named = json.dumps({"key": "k", "caption": "c", "width": 64}).encode()
    with tarfile.open(tmp_path / "0.tar", "w") as tar:
        for name, video, text in (
            ("good", good, named),
            ("damaged", bad, named),
            ("empty", b"", named),
            ("mute", good, json.dumps({"key": "k"}).encode()),
        ):
            add(tar, f"{name}.mp4", video)
            add(tar, f"{name}.json", text)
        add(tar, "lonely.json", named)
        add(tar, "last.json", named)
        add(tar, "last.mp4", good)
    stream = ShardedClips(tmp_path, **SMALL)
    assert [c.caption for c in stream] == ["c", "c"]
    assert (stream.bad.tried, stream.bad.num_failed) == (5, 3)
    reasons = stream.bad.reasons
    assert set(reasons) == {f"k in sample {name}" for name in ("damaged", "empty", "mute")}
    assert "`caption`" in reasons["k in sample mute"]
    assert "empty" in reasons["k in sample empty"]


def write_downloads(shard: Path, videos: list[bytes | None], extension: str = "mp4") -> None:
    """Write a shard as video2dataset does, with None for each dead link."""
    with tarfile.open(shard, "w") as tar:
        for number, video in enumerate(videos):
            add(tar, f"{shard.stem}{number}.txt", b"a car falls")
            if video is not None:
                add(tar, f"{shard.stem}{number}.{extension}", video)


def test_dead_links_in_shards_are_skipped_with_one_warning(world, tmp_path, caplog) -> None:
    video = write_numbered(tmp_path / "a.mp4", 30).read_bytes()
    write_downloads(tmp_path / "a.tar", [None] * 110)
    write_downloads(tmp_path / "b.tar", [None, video, None, video, None])
    stream = ShardedClips(tmp_path, **SMALL, max_bad_share=0)
    assert any(line.startswith("b0: ") and ".mp4" in line for line in next(iter(stream)).skipped)
    assert [clip.key for clip in chain(stream, stream)] == ["b3", "b1", "b3"]
    assert caplog.text.count("without an .mp4 file") == 1
    config = configure(world, tmp_path, {"type": "shards", "folder": str(tmp_path)}, *LATENTS)
    assert len(cache_clip_features(config)) == 2
    assert caplog.text.count("without an .mp4 file") == 2


def test_a_rank_continues_after_epochs_with_only_dead_links(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(samples, "extract_sample", lambda _, clip: clip.key)
    video = write_numbered(tmp_path / "a.mp4", 30).read_bytes()
    write_downloads(tmp_path / "a.tar", [None, None])
    write_downloads(tmp_path / "b.tar", [video, None])

    def read(shards: Path, rank: int) -> list[str]:
        stream = ShardedClips(shards, **SMALL, rank=rank, world_size=2)
        source = samples.StreamedSamples(stream, None, 2)
        return [source.sample(number) for number in range(rank, 8, 2)]

    assert read(tmp_path, 0) == read(tmp_path, 1) == ["b0"] * 4
    with pytest.raises(ClipError, match=r"one of the 2 processes.*`latents`"):
        read(tmp_path / "b.tar", 1)  # the ranks split a single shard alike in every epoch


@pytest.mark.parametrize("video", [None, b"video"])
def test_shards_without_any_mp4_file_are_refused(world, tmp_path, video) -> None:
    write_downloads(tmp_path / "a.tar", [video] * 2, "webm")
    for shards in (tmp_path, tmp_path / "a.tar"):
        with pytest.raises(ClipError, match=r"No sample .*\.mp4"):
            list(ShardedClips(shards, **SMALL))
    config = configure(world, tmp_path, {"type": "shards", "folder": str(tmp_path)}, *LATENTS)
    with pytest.raises(ClipError, match=r"No sample .*\.mp4"):
        cache_clip_features(config)


def test_dead_links_do_not_hide_corrupt_videos(tmp_path: Path) -> None:
    write_downloads(tmp_path / "a.tar", [None, b""] * 100)
    with pytest.raises(ClipError, match="100 of 100 videos"):
        list(ShardedClips(tmp_path, **SMALL, max_bad_share=0.6))


def test_third_party_shards_with_txt_captions_are_read(tmp_path: Path) -> None:
    """A `.txt` caption works alone or next to an unrelated JSON file."""
    video = write_numbered(tmp_path / "a.mp4", 30).read_bytes()
    with tarfile.open(tmp_path / "0.tar", "w") as tar:
        for name, facts in (("000", None), ("001", {"url": "a", "fps": 30}), ("002", None)):
            add(tar, f"{name}.mp4", video)
            if facts:
                add(tar, f"{name}.json", json.dumps(facts).encode())
            add(tar, f"{name}.txt", b" \n" if name == "002" else f"a cat {name}, \u732b\n".encode())
    stream = ShardedClips(tmp_path, **SMALL)
    assert [(clip.key, clip.caption) for clip in stream] == [
        ("000", "a cat 000, 猫"),
        ("001", "a cat 001, 猫"),
    ]
    assert stream.bad.reasons == {"002": "The sample has no .txt caption file."}


@pytest.mark.parametrize(
    ("names", "count"),
    [
        ("a.mp4 a.txt b.txt c.mp4 b.mp4 c.txt", 1),
        ("v1.0/a.mp4 v1.0/b.mp4 v1.0/a.txt v1.0/b.txt", 0),
        ("a.mp4 a.txt b.102.mp4 b.102.txt", 1),
        ("a.mp4 a.txt b.mp4 b.mp4.txt", 1),
        ("x/._a.mp4 x/a.mp4 x/._a.txt x/a.txt x/a.small.mp4 x/dead.txt", 1),
    ],
)
def test_shard_from_plain_tar_gets_one_warning_with_the_rule(tmp_path, caplog, names, count):
    video = write_numbered(tmp_path / "a.mp4", 30).read_bytes()
    write_downloads(tmp_path / "0.tar", [None])
    for shard in ("1.tar", "2.tar"):
        with tarfile.open(tmp_path / shard, "w") as tar:
            for name in names.split():
                add(tar, name, video if name.endswith(".mp4") else b"a car falls")
    stream = ShardedClips(tmp_path, **SMALL)
    assert len(list(stream)) == 2 * count
    assert caplog.text.count("WebDataset") == 1
    assert all("WebDataset" in reason for reason in stream.bad.reasons.values())


def test_shard_with_only_dotted_names_is_refused_until_it_is_repacked(tmp_path) -> None:
    clips = tmp_path / "clips"
    clips.mkdir()
    write_numbered(clips / "a.102.mp4", 30)
    (clips / "a.102.txt").write_text("a car falls")
    with tarfile.open(tmp_path / "0.tar", "w") as tar:
        tar.add(clips, ".")
    with pytest.raises(ClipError, match=r"no dot .*`demo-t2v data shards"):
        list(ShardedClips(tmp_path, **SMALL))
    write_shards(VideoClips(clips, clips), tmp_path / "new")
    assert [clip.caption for clip in ShardedClips(tmp_path / "new", **SMALL)] == ["a car falls"]


def test_unreadable_shards_are_rejected(
    shards: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ClipError, match=r"contains no shards \(\.tar files\)"):
        ShardedClips(tmp_path, **SMALL)
    content = (shards / "00000.tar").read_bytes()
    (tmp_path / "cut.tar").write_bytes(content[: len(content) // 2])
    with pytest.raises(ClipError, match="A shard is corrupt"):
        list(ShardedClips(tmp_path, **SMALL))
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(ClipError, match=r"shards requires `datasets`. .*pip install .datasets"):
        ShardedClips(shards, **SMALL)


def test_missing_videos_are_skipped_when_writing_shards(clips: VideoClips, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("videoid,name\ngone,a\na.b/3.x,b\n,c\n", encoding="utf-8")
    folder = clips.get_video(0)[1].parent.parent
    some = VideoClips(tmp_path / "a.csv", folder, **SMALL, max_bad_share=0.5)
    assert write_shards(some, tmp_path / "shards") == 1
    assert some.bad.reasons == {"gone": "No such file or directory", "row 3": "The path is empty."}
    assert [c.key for c in ShardedClips(tmp_path / "shards", **SMALL)] == ["a.b/3.x"]
    (tmp_path / "b.csv").write_text("videoid,name\ngone,a\n", encoding="utf-8")
    none = VideoClips(tmp_path / "b.csv", folder, **SMALL)
    with refused(tmp_path, "b.csv", "gone (No such file", error=ClipError):
        write_shards(none, tmp_path / "none")
    assert not (tmp_path / "none").exists()


@pytest.mark.slow
@needs_fork
@pytest.mark.parametrize("latents", ["null", "latents"])
def test_each_skipped_video_is_reported_once(world: Path, tmp_path: Path, latents: str) -> None:
    """This holds across epochs and when two workers encounter the same video."""
    data = webvid(tmp_path, "good", "short", "gone", "lost", max_bad_share=0.5)
    configure(world, tmp_path, data)
    words = (*LATENTS, f"latents={latents}", "num_steps=8", "num_workers=2")
    words += ("encode_in_step=true",) if latents == "null" else ()
    done = program.run(tmp_path, "train", "--config", "train.yaml", *words)
    assert done.returncode == 0, done.stderr
    missing = f"2 of 4 videos are missing in {tmp_path}: gone, lost"
    assert done.stderr.count("gone") == done.stderr.count(missing) == 1
    assert done.stderr.count("short: The video has 3 frames, but a clip needs 4") == 1
