"""Feature caches of earlier releases are reused, unless their clips changed or were misread."""

import os
import shutil
import tarfile
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load, save

from helpers.program import assert_one_line
from helpers.stored_data import (
    assert_losses,
    copy_files,
    delete,
    locate,
    read_times,
    run,
    succeed,
    unpack,
    write_gray_video,
    write_lora_config,
)
from helpers.variations import slow


def read_feature(cache: Path, name: str) -> dict[str, np.ndarray]:
    """Read the tensors of one feature in the first chunk."""
    return load((cache / f"00000.{name}.safetensors").read_bytes())


def count_clips(cache: Path, name: str) -> int:
    tensors = read_feature(cache, name)
    return len(tensors[name]) if name in tensors else len(tensors)


def read_all_times(folder: Path) -> dict[Path, int]:
    """Include the times of the folders, which reveal even a temporary file."""
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


def encode_shards(stored: Path) -> bytes:
    """Update the cache of `train.yaml`, and return the contents of its files."""
    succeed(stored, "data encode --config train.yaml")
    return b"".join(file.read_bytes() for file in stored.glob("latents/*.safetensors"))


def write_shard(file: Path, caption: str | None) -> None:
    """Write a shard with one black video. Its size does not depend on the caption."""
    file.parent.mkdir(exist_ok=True)
    video, text = (file.parents[1] / f"{file.stem}.{extension}" for extension in ("mp4", "txt"))
    write_gray_video(video, 0)
    with tarfile.open(file, "w") as shard:
        shard.add(video, video.name)
        if caption:
            text.write_text(caption)
            shard.add(text, text.name)


@pytest.mark.parametrize(
    ("release", "name", "cache", "videos", "losses"),
    [
        slow("0.3", "demo", "runs/latents", "table/videos/*.mp4", (1.36244, 1.41235)),
        slow("0.4", "demo", "runs/latents", "table/videos/*.mp4", (1.36244, 1.41235)),
        ("0.6", "captions", "runs/captions-latents", "clips/*.mp4", (1.02073, 1.22808)),
        slow("0.6", "full", "runs/full-latents", "clips/*.mp4", (0.99362, 1.21397)),
    ],
)
def test_complete_cache_needs_neither_its_videos_nor_write_access(
    release, name, cache, videos, losses, tmp_path
) -> None:
    stored = unpack(release, tmp_path)
    delete(read_times(stored, videos))
    before = read_all_times(stored / cache)
    succeed(stored, f"train --config {name}.yaml")
    assert_losses(stored / "runs" / name, losses)
    assert read_all_times(stored / cache) == before


@pytest.mark.parametrize(
    ("release", "config", "cache"),
    [
        slow("0.1", "demo.yaml", "runs/latents"),
        slow("0.2", "demo.yaml", "runs/latents"),
        ("0.3", "buckets.yaml", "runs/buckets-latents"),  # its key has the path of the videos
        slow("0.3", "lora.yaml", "runs/lora-latents"),
        slow("0.4", "list.yaml", "runs/list-latents"),
        slow("0.5", "runs/my-motion.yaml", "runs/my-motion/latents"),
        slow("0.7", "runs/my-motion.yaml", "runs/my-motion/latents"),
        slow("0.9", "cached.yaml", "runs/cached/latents"),
        ("0.28", "finished.yaml", "latents"),
        ("0.29", "finished.yaml", "latents"),
        ("0.30", "finished.yaml", "latents"),
        ("0.31", "finished.yaml", "latents"),
        slow("0.32", "finished.yaml", "latents"),
    ],
)
def test_encoding_writes_nothing_into_a_complete_cache(release, config, cache, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    before = read_all_times(stored / cache)
    succeed(stored, f"data encode --config {config}")
    assert read_all_times(stored / cache) == before


@pytest.mark.parametrize(
    ("release", "config", "folder"),
    [
        slow("0.11", "shards-cached.yaml", "runs/shards-cached/latents"),  # unrecorded shards
        ("0.29", "ranges.yaml", "ranges-latents"),  # a copied table with time ranges
        ("0.32", "shards.yaml", "shards-latents"),  # copied shards, packed with `--time-columns`
    ],
)
def test_checking_the_inputs_once_keeps_the_features(release, config, folder, tmp_path) -> None:
    stored = unpack(release, tmp_path)
    cache = stored / folder
    features = read_times(cache, "*.safetensors")
    succeed(stored, f"data encode --config {config}")
    assert read_times(cache, "*.safetensors") == features
    checked = read_all_times(cache)
    succeed(stored, f"data encode --config {config}")
    assert read_all_times(cache) == checked


def test_cache_of_a_newer_release_is_refused(tmp_path: Path) -> None:
    stored = unpack("0.28", tmp_path)
    for file in stored.glob("latents/*.safetensors"):
        with safe_open(file, "np") as opened:
            metadata = opened.metadata() | {"reader": "99"}
        file.write_bytes(save(load(file.read_bytes()), metadata))
    before = read_all_times(stored / "latents")
    assert_one_line(run(stored, "data encode --config finished.yaml"), 2, "latents", "newer")
    assert read_all_times(stored / "latents") == before


def test_feature_added_to_an_early_cache_has_one_clip_per_video(tmp_path: Path) -> None:
    stored = unpack("0.3", tmp_path)
    shutil.rmtree(stored / "clips")
    (unpack("0.5", tmp_path, "clips") / "clips").rename(stored / "clips")  # includes a long video
    cache = copy_files("0.3", tmp_path, "long-video-cache") / "long-video-cache"
    before = read_times(cache, "*")
    succeed(stored, "data encode --config buckets.yaml latents=long-video-cache encode_text=true")
    assert before.items() < read_times(cache, "*").items()
    assert count_clips(cache, "content") == count_clips(cache, "latents")
    succeed(stored, "data encode --config buckets.yaml latents=fresh")
    assert count_clips(stored / "fresh", "latents") > count_clips(cache, "latents")


@pytest.mark.parametrize(
    ("release", "fixed_in", "name"), [("0.8", "0.9", "cached"), slow("0.9", "0.10", "changed")]
)
def test_misread_videos_are_encoded_again(release, fixed_in, name, tmp_path) -> None:
    """`release` cached the clips that the next release stored, one of which it misread."""
    stored = unpack(fixed_in, tmp_path)
    cache = shutil.copytree(locate(release, "misread-cache"), stored / "misread-cache")
    expected = read_feature(stored / "runs" / name / "latents", "latents")["latents"]
    assert not np.allclose(read_feature(cache, "latents")["latents"], expected, atol=0.05)
    succeed(stored, f"data encode --config {name}.yaml latents=misread-cache")
    assert np.allclose(read_feature(cache, "latents")["latents"], expected, atol=0.05)


@pytest.mark.slow
def test_interrupted_encoding_reuses_its_saved_part(tmp_path: Path) -> None:
    stored = unpack("0.12", tmp_path)
    cache = stored / "cache"
    (part,) = (cache / ".00000.latents.parts").iterdir()
    # Negate the saved latents, so that the finished cache shows which clips were reused.
    part.write_bytes(save({key: -value for key, value in load(part.read_bytes()).items()}))
    succeed(stored, "data encode --config footage.yaml")
    for name in ("latents", "tokens"):
        found = read_feature(cache, name)[name]
        expected = read_feature(stored / "expected/cache", name)[name]
        if name == "latents":
            found = np.concatenate([-found[:100], found[100:]])
        assert found.shape == expected.shape
        assert np.allclose(found, expected, atol=0.05), name
    assert not list(cache.glob(".*.parts"))


@pytest.mark.slow
def test_new_caption_in_a_shard_of_the_same_size_is_noticed(tmp_path: Path) -> None:
    stored = copy_files("0.24", tmp_path, "latents")
    write_lora_config(
        stored, train_dataset={"type": "shards", "folder": "shards"}, latents="latents"
    )
    # The cached clip was gray and the shard's clip is black, so encoding it again is visible.
    gray = read_feature(stored / "latents", "latents")["latents"].tobytes()
    for caption, is_reused in (("a frog falls", True), ("a bell falls", False)):
        write_shard(stored / "shards/0.tar", caption)
        cache = encode_shards(stored)
        assert caption.encode() in cache
        assert (gray in cache) == is_reused, caption


@pytest.mark.slow
def test_cache_outlives_a_placeholder_shard(tmp_path: Path) -> None:
    stored = copy_files("0.25", tmp_path, "latents")
    dataset = {"type": "shards", "folder": "shards", "max_bad_share": 1}
    write_lora_config(stored, train_dataset=dataset, latents="latents")
    latents = read_feature(stored / "latents", "latents")["latents"].tobytes()
    write_shard(stored / "shards/1.tar", None)  # as when it was cached
    os.utime(stored / "shards/1.tar", ns=(10**18, 10**18))  # the recorded time
    (stored / "shards/0.tar").write_bytes(bytes(10240))  # the recorded size, but a new time
    cache = encode_shards(stored)
    assert b"a frog falls" in cache
    assert latents in cache
    succeed(stored, "train --config train.yaml")  # the only usable clip is in the cache
    (state,) = stored.glob("run/checkpoints/*/state.json")
    assert int(state.parent.name) == 1
    write_shard(stored / "shards/1.tar", "a bell falls")  # the recorded empty hash must not match
    cache = encode_shards(stored)
    assert b"a frog falls" in cache
    assert b"a bell falls" in cache


def test_cache_is_kept_only_for_the_same_time_columns(tmp_path: Path) -> None:
    stored = unpack("0.32", tmp_path, "model", "footage", "unfinished.yaml", "ranges-latents")
    command = "data encode --config unfinished.yaml --time-columns"
    latents = read_feature(stored / "ranges-latents", "latents")["latents"].tobytes()
    before = read_times(stored, "ranges-latents/*.safetensors")
    succeed(stored, command, "a,b:frames")
    assert read_times(stored, "ranges-latents/*.safetensors") == before
    succeed(stored, command, "a,c:frames")
    assert read_feature(stored / "ranges-latents", "latents")["latents"].tobytes() != latents
