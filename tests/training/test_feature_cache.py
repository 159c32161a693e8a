"""Tests for `demo-t2v data` and for feature cache invalidation."""

import contextlib
import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import local
from unittest.mock import patch

import pytest
import torch
from diffusers import AutoencoderKL
from safetensors.torch import load_file

from demo_t2v.core.errors import ConfigError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.training.data import cache_ranks, cache_reader
from demo_t2v.training.data.chunks import SourceChunks
from demo_t2v.training.data.feature_cache import (
    cache_clip_features,
    open_cache,
    prepare_feature_cache,
)
from demo_t2v.training.data.samples import open_samples
from demo_t2v.training.distributed import store as rank_store
from helpers.datasets import CLIPS, LATENTS, PARTS, configure, dataset
from helpers.in_process import run
from helpers.numbered_videos import write_numbered
from helpers.program import assert_one_line, slashes
from helpers.systems import needs_launcher

pytestmark = pytest.mark.usefixtures("small_chunks")


@pytest.fixture(scope="module")
def shared_cache(world: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A shared, read-only feature cache for the default config."""
    folder = tmp_path_factory.mktemp("kept")
    cache_clip_features(configure(world, folder))
    return folder / "latents"


def times(folder: Path) -> dict[str, int]:
    return {file.name: file.stat().st_mtime_ns for file in folder.iterdir()}


def test_changed_videos_and_captions_are_reencoded(
    world: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the affected chunk of five clips is re-encoded."""
    videos = Path(shutil.copytree(world / "data/videos", tmp_path / "videos"))
    first, second, *_, last = sorted(videos.iterdir())
    later = last.rename(tmp_path / "later.mp4")
    table = Path(shutil.copy(world / "data/captions.csv", tmp_path / "captions.csv"))
    paths = {"csv_path": str(table), "video_dir": str(videos)}
    config = configure(world, tmp_path, dataset(world, "webvid") | paths)
    latents = cache_clip_features(config)[0][1]["latents"]

    def encode_again() -> set[str]:
        before = times(tmp_path / "latents")
        caplog.clear()
        cache_clip_features(config)
        after = times(tmp_path / "latents")
        return {name.split(".")[0] for name in after if after[name] != before[name]}

    later.rename(last)
    assert encode_again() == {"00001"}
    assert f"changed: {last.stem}" in caplog.text
    shutil.copy(second, first)
    os.utime(first, (0, 0))  # the size may be unchanged
    assert encode_again() == {"00000"}
    assert not torch.equal(open_cache(config)[0][1]["latents"], latents)
    *lines, line = table.read_text("utf-8").splitlines()
    table.write_text("\n".join([*lines, f"{last.stem},a new caption"]))
    assert encode_again() == {"00001"}
    assert open_cache(config)[5][0] == "a new caption"
    table.write_text("\n".join([lines[0], line, lines[1], lines[2]]))  # without the second half
    assert encode_again() == {"00000"}
    assert len(open_cache(config)) == 3
    table.write_text("\n".join([lines[0], *lines[4:6]]))
    with pytest.raises(ConfigError, match="computed from different clips"):
        cache_clip_features(config)
    table.write_text("\n".join([lines[0], line, lines[1], lines[2]]))
    shutil.rmtree(videos)
    videos.mkdir()
    assert encode_again() == set()


def test_cache_depends_on_content_not_location(world: Path, tmp_path: Path) -> None:
    """A changed caption invalidates only the text features."""
    clips = tmp_path / "clips"
    for number in range(3):
        video = write_numbered(clips.parent / f"{number}.mp4", 20 + number, 10)
        clips.mkdir(exist_ok=True)
        video.rename(clips / video.name).with_suffix(".txt").write_text("a frog falls")

    def encode_again(folder: Path) -> set[str]:
        latents = tmp_path / "latents"
        before = times(latents) if latents.exists() else {}
        data = {"type": "folder", "folder": str(folder), "sample_fps": 10}
        cache_clip_features(configure(world, tmp_path, data))
        return {
            name.split(".")[1] for name, time in times(latents).items() if time != before.get(name)
        }

    assert encode_again(clips) == {*PARTS}
    (clips / "1.txt").write_text("a dog falls")
    assert encode_again(clips) == {"content", "tokens"}
    for file in clips.iterdir():
        os.utime(file, (1.7e9, 1.7e9))
    assert encode_again(clips) == set()
    with contextlib.chdir(tmp_path):
        assert encode_again(Path("clips")) == set()
    assert encode_again(clips.rename(tmp_path / "footage")) == set()
    others = tmp_path / "others"
    others.mkdir()
    for number in range(3):  # same file names, different content
        write_numbered(others / f"{number}.mp4", 30, 10).with_suffix(".txt").write_text("a dog")
    with pytest.raises(ConfigError, match="computed from different clips"):
        encode_again(others)


def test_features_of_different_clips_are_not_mixed(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A missing video is replaced by another one until it appears.

    Video versions are not recorded here, as in a cache of 0.2.
    """
    monkeypatch.setattr(SourceChunks, "read_row_versions", lambda *_: None)
    videos = Path(shutil.copytree(world / "data/videos", tmp_path / "videos"))
    video = min(videos.iterdir())
    later = video.rename(tmp_path / "later.mp4")
    webvid = dataset(world, "webvid") | {"video_dir": str(videos)}
    cache_clip_features(configure(world, tmp_path, webvid, *LATENTS))
    later.rename(video)
    cache = cache_clip_features(configure(world, tmp_path, webvid))
    assert len({features["latents"].numpy().tobytes() for _, features in cache}) == CLIPS


def test_only_missing_features_are_encoded(world: Path, tmp_path: Path) -> None:
    encoded: list[str] = []
    base, folder = configure(world, tmp_path, "sprites", *LATENTS), tmp_path / "latents"
    assert len(cache_clip_features(base, lambda clip: encoded.append(clip.key))) == CLIPS
    assert len(encoded) == 10  # full chunks, reusable by larger runs
    names = [f"0000{n}.{part}.safetensors" for n in range(2) for part in ("latents", "tokens")]
    before = times(folder)
    assert sorted(before) == names
    # DEMO needs more features of the same clips, and existing files are reused.
    demo = configure(world, tmp_path, "sprites", "train_dataset.clips=9")
    clips = cache_clip_features(demo)
    assert (len(clips), sorted(clips[8][1])) == (9, PARTS)
    after = times(folder)
    assert len(after) == 2 * len(PARTS)
    assert {name: after[name] for name in names} == before
    # A partial file from an interrupted run is ignored, and a deleted file is recomputed.
    lost = folder / "00001.flow.safetensors"
    flows = load_file(lost, backend="pread")["flow"]
    lost.unlink()
    (folder / ".00001.flow.safetensors.1.partial").write_bytes(b"cut short")
    encoded.clear()
    cache_clip_features(demo, lambda clip: encoded.append(clip.key))
    assert encoded == [f"sprite {number}" for number in range(5, 10)]
    assert torch.equal(load_file(lost)["flow"], flows)
    again = times(folder)
    assert {name for name in after if after[name] != again[name]} == {lost.name}


@pytest.mark.parametrize(
    "change",
    [
        "train_dataset.data_seed=1",
        "num_frames=3",
        "vae/diffusion_pytorch_model.safetensors",
        "clip/model.safetensors",
        "content_encoder/model.safetensors",
        "tokenizer/tokenizer.json",
    ],
)
def test_cache_from_other_clips_or_models_is_rejected(
    world: Path, shared_cache: Path, tmp_path: Path, change: str
) -> None:
    overrides = [change]
    if "=" not in change:  # a model or tokenizer file
        for name in ("vae", "clip", "content_encoder", "tokenizer"):
            shutil.copytree(world / name, tmp_path / name)
        (tmp_path / change).write_text("{}")
        overrides = [f"autoencoder={tmp_path}", f"clip={tmp_path}"]
    changed = configure(world, tmp_path, "sprites", f"latents={shared_cache}", *overrides)
    with pytest.raises(ConfigError, match=r"computed from different .* Delete .*latents or set"):
        cache_clip_features(changed)


def test_resaving_a_model_keeps_the_cache_valid(
    world: Path, shared_cache: Path, tmp_path: Path
) -> None:
    AutoencoderKL.from_pretrained(world / "vae").save_pretrained(tmp_path / "vae")
    before = times(shared_cache)
    again = (f"latents={shared_cache}", f"autoencoder={tmp_path}")
    assert len(cache_clip_features(configure(world, tmp_path, "sprites", *again))) == CLIPS
    assert times(shared_cache) == before


def test_missing_and_corrupt_files_are_reported(
    world: Path, shared_cache: Path, tmp_path: Path
) -> None:
    config = configure(world, tmp_path)
    with pytest.raises(ConfigError, match=r"00000\..* missing.*`demo-t2v data encode"):
        open_cache(config)
    shutil.copytree(shared_cache, tmp_path / "latents")
    (tmp_path / "latents/00001.flow.safetensors").write_bytes(b"x")
    with pytest.raises(ConfigError, match=r"00001\.flow\.safetensors is corrupt. Delete it"):
        cache_clip_features(config)
    with pytest.raises(ConfigError, match="`latents` is not set"):
        cache_clip_features(config.model_copy(update={"latents": None}))


def test_number_of_open_files_is_limited(
    world: Path, shared_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = configure(world, tmp_path, "sprites", f"latents={shared_cache}")
    whole = [open_cache(config)[number] for number in range(CLIPS)]
    monkeypatch.setattr(cache_reader, "_OPEN_FILES", 1)
    cache = open_cache(config)
    for number in (*range(CLIPS), 0):
        caption, features = cache[number]
        assert caption == whole[number][0]
        assert all(torch.equal(features[name], known) for name, known in whole[number][1].items())
        assert cache._open_feature.cache_info().currsize == 1


@needs_launcher
def test_only_rank_0_checks_the_files_while_the_others_wait(world, tmp_path, monkeypatch):
    """Threads stand in for two nodes with two ranks each."""
    source = {"type": "folder", "folder": str(world / "data")}
    config, own = configure(world, tmp_path, source, *LATENTS), local()
    store = torch.distributed.HashStore()
    for module in (cache_ranks, rank_store):
        monkeypatch.setattr(module, "get_rank", lambda: own.rank)
    monkeypatch.setattr(cache_ranks, "get_local_rank", lambda: own.rank % 2)
    monkeypatch.setattr(cache_ranks, "get_node_name", lambda: own.rank // 2)
    monkeypatch.setattr(rank_store, "connect_to_store", lambda _: store)
    clips = len(cache_clip_features(config))
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    checking, get_file_stats = set(), VideoClips.get_file_stats

    def check(*args, **kwargs):
        checking.add(own.rank)
        return get_file_stats(*args, **kwargs)

    def prepare(rank):
        own.rank = rank
        prepare_feature_cache(config)
        return len(open_cache(config))

    monkeypatch.setattr(VideoClips, "get_file_stats", check)
    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(prepare, range(4))] == [clips] * 4
        assert checking == {0}
        next(config.latents.glob("*.latents.*")).unlink()
        assert [*pool.map(prepare, range(4))] == [clips] * 4
    assert checking <= {0, 2}


def test_data_commands_end_to_end(world: Path, tmp_path: Path) -> None:
    size = ("--resolution", 32, "--frames", 8, "--fps", 5, "--seed", 3)
    done = run(tmp_path, "data", "sprites", "--clips", 3, "--out", "made", *size)
    assert (done.returncode, slashes(done.stdout), done.stderr) == (0, "made/captions.csv\n", "")
    assert (tmp_path / "made/videos/sprites-3-32-8-5-000000.mp4").is_file()
    with (tmp_path / "made/captions.csv").open("a") as stream:
        stream.write("gone,a fish\n")
    named = ("--csv", "made/captions.csv", "--videos", "made/videos", "--out", "tars")
    with patch("demo_t2v.data.clips.shards.write_shards", wraps=write_shards) as write:
        done = run(tmp_path, "data", "shards", *named, "--megabytes", 1, "--seed", 5)
    assert write.call_args.kwargs == {"megabytes": 1, "seed": 5}
    assert (done.returncode, done.stdout) == (0, "tars\n")
    pairing, summary, *others = done.stderr.splitlines()
    assert summary.endswith("4 rows of 4 videos: 3 usable, 1 missing")
    assert slashes(pairing).startswith(
        "Paired videos with made/captions.csv (paths in `videoid`, captions"
    )
    assert others == ["Skipped gone: No such file or directory", "3 videos"]
    assert [file.name for file in (tmp_path / "tars").iterdir()] == ["00000.tar"]
    assert_one_line(run(tmp_path, "data", "shards", *named), 2, "tars already exists")
    source = {"type": "webvid", "csv_path": "made/captions.csv", "video_dir": "made/videos"}
    configure(world, tmp_path, source)
    encode = ("data", "encode", "--config", "train.yaml", "latents=kept")
    done = run(tmp_path, *encode)
    assert (done.returncode, done.stdout) == (0, "kept\n"), done.stderr
    assert done.stderr.splitlines() == [
        "Skipped gone: No such file or directory",
        "4 clips cached (4 newly encoded).",
    ]
    assert len(list((tmp_path / "kept").iterdir())) == len(PARTS)
    assert run(tmp_path, *encode).stderr == "4 clips cached (0 newly encoded).\n"
    refused = run(tmp_path, *encode, "num_frames=3")
    assert_one_line(refused, 2, "computed from different clips", "Delete kept")
    done = run(tmp_path, "train", "--config", "train.yaml", "latents=kept", "num_steps=2")
    assert done.returncode == 0, done.stderr
    assert "step 1" in done.stderr


@pytest.mark.parametrize(
    ("args", "line"),
    [
        ("sprites --clips 1 --out made --resolution 0", "Invalid value for '--resolution'"),
        ("sprites --clips 1 --out made --frames 0", "Invalid value for '--frames'"),
        ("sprites --clips 1 --out made --fps 0", "Invalid value for '--fps'"),
        ("sprites --clips 1 --out made --resolution 33", "even width and height"),
        ("shards --csv a.csv --videos . --out b", "Cannot read a.csv"),
        ("encode --config clip.yaml", "only denoiser training configs, but clip.yaml"),
    ],
)
def test_bad_input(tmp_path: Path, args: str, line: str) -> None:
    clip = "{task: clip, log_dir: a, num_steps: 1, batch_size: 1, lr: 1}"
    (tmp_path / "clip.yaml").write_text(clip)
    assert_one_line(run(tmp_path, "data", *args.split()), 2, line)


def test_cache_samples_the_same_captions_as_uncached_training(world: Path, tmp_path: Path) -> None:
    texts = ["a frog falls", "a car rises", "a bell spins"]
    first, second = sorted((world / "data/videos").iterdir())[:2]
    (tmp_path / "a.json").write_text(json.dumps({first.name: texts[0], second.name: texts[1:]}))
    source = dataset(world, "webvid") | {"csv_path": str(tmp_path / "a.json")}
    words = "model.motion=false", "batch_size=1"
    cached = configure(world, tmp_path, source, *words, f"latents={tmp_path}/latents")
    cache_clip_features(cached)
    uncached = configure(world, tmp_path, source, *words, "latents=null")
    sources = open_samples(cached), open_samples(uncached)
    pairs = [[source.sample(number) for source in sources] for number in range(12)]
    assert {sample.caption for sample, _ in pairs} == {*texts}
    for sample, expected in pairs:
        assert sample.caption == expected.caption
        assert torch.equal(sample.tokens, expected.tokens)
        assert torch.equal(sample.content, expected.content)
