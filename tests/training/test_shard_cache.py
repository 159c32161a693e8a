"""The feature cache notices new captions in shards whose sizes are unchanged."""

import io
import os
import shutil
import tarfile
from unittest.mock import Mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.errors import ClipError, ConfigError
from demo_t2v.data.clips.shards import hash_shard_captions
from demo_t2v.training.data.feature_cache import cache_clip_features
from helpers.datasets import LATENTS, configure, make_world

WARNING = "0.tar"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    return make_world(tmp_path_factory.mktemp("world"))


def write_tar(file, entries):
    file.parent.mkdir(exist_ok=True)
    mtime = file.stat().st_mtime if file.exists() else 1e9
    with tarfile.open(file, "w") as tar:
        for name, content in entries:
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    os.utime(file, (mtime + 10, mtime + 10))


class Shards:
    """Two shards of two videos each, and their cache."""

    def __init__(self, world, folder):
        self.world, self.folder = world, folder
        self.videos = sorted(world.glob("data/videos/*.mp4"))
        self.write(0, {0: "a car", 1: "a fish"})
        self.write(1, {2: "a ball", 3: "a star"})

    def write(self, number, captions):
        entries = []
        for video, caption in captions.items():
            entries.append((f"{video}.mp4", self.videos[video].read_bytes()))
            entries.append((f"{video}.txt", caption.encode()))
        write_tar(self.folder / f"shards/{number}.tar", entries)

    def cache(self, name="shards", overrides=LATENTS):
        """Return the latents by caption, and the number of clips that were encoded."""
        source = {"type": "shards", "folder": str(self.folder / name)}
        encoded = []
        config = configure(self.world, self.folder, source, *overrides)
        cache = cache_clip_features(config, encoded.append)
        self.latents = config.latents
        return {caption: features["latents"] for caption, features in cache}, len(encoded)

    def remove_versions(self):
        """Make the cache look like one of 0.23."""
        for file in self.latents.glob("*.safetensors"):
            with safe_open(file, "pt") as stored:
                metadata = stored.metadata()
            del metadata["inputs"]
            save_file({k: v.clone() for k, v in load_file(file).items()}, file, metadata)


@pytest.fixture
def shards(world, tmp_path):
    return Shards(world, tmp_path)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_new_captions_stay_with_their_videos(shards, caplog, order):
    old, _ = shards.cache()
    captions = {0: "a car moves up", 1: "a fish"}
    shards.write(0, {video: captions[video] for video in order})
    new, encoded = shards.cache()
    assert encoded == 2
    assert WARNING in caplog.text
    assert new.keys() == {"a car moves up", "a fish", "a ball", "a star"}
    assert torch.equal(new["a car moves up"], old["a car"])
    assert torch.equal(new["a fish"], old["a fish"])
    assert shards.cache()[1] == 0


def test_unchanged_shards_are_not_read_and_copies_are_not_encoded(shards, monkeypatch, caplog):
    shards.cache()
    shutil.copytree(shards.folder / "shards", shards.folder / "copy", copy_function=shutil.copyfile)
    assert shards.cache("copy")[1] == 0
    monkeypatch.setattr(tarfile.TarFile, "extractfile", Mock(side_effect=AssertionError))
    assert shards.cache("copy")[1] == 0
    assert shards.cache()[1] == 0
    assert WARNING not in caplog.text


def test_an_older_cache_stays_valid_until_a_newer_feature_shows_a_change(shards):
    shards.cache()
    shards.remove_versions()
    shards.write(0, {0: "a car", 1: "a fish"})
    assert shards.cache()[1] == 0
    with_text = ("model.motion=false",)
    assert shards.cache(overrides=with_text)[1] == 4
    shards.write(0, {0: "a bell", 1: "a fish"})
    assert "a bell" in shards.cache(overrides=with_text)[0]


@pytest.mark.parametrize("kind", ["zeros", "no tar file", "started copy", "zeroed caption"])
def test_a_shard_without_readable_captions_keeps_its_features(shards, caplog, kind):
    old, _ = shards.cache()
    file = shards.folder / "shards/0.tar"
    original = file.read_bytes()
    start = {
        "zeros": b"",
        "no tar file": b"x" * 2000,
        "started copy": original[:1024],
        "zeroed caption": original[: original.index(b"a car")],
    }[kind]
    for content in (start.ljust(len(original), b"\0"), original):
        file.write_bytes(content)
        new, encoded = shards.cache()
        assert (new.keys(), encoded) == (old.keys(), 0)
    assert WARNING not in caplog.text


def test_a_truncated_shard_is_reported_as_before(shards):
    shards.cache()
    file = shards.folder / "shards/0.tar"
    file.write_bytes(file.read_bytes()[:700])
    with pytest.raises(ConfigError, match="was computed from different clips"):
        shards.cache()
    shutil.rmtree(shards.latents)
    with pytest.raises(ClipError, match="A shard is corrupt"):
        shards.cache()


@pytest.mark.parametrize("is_old", [False, True])
def test_last_caption_of_a_long_shard_is_checked(shards, monkeypatch, is_old):
    monkeypatch.setattr("demo_t2v.data.clips.shards._HASHED_SAMPLES", 1)
    shards.cache()
    if is_old:
        shards.remove_versions()
    first_captions = hash_shard_captions(shards.folder / "shards/0.tar")
    shards.write(0, {0: "a car", 1: "a bell"})
    assert hash_shard_captions(shards.folder / "shards/0.tar") == first_captions
    assert shards.cache()[0].keys() == {"a car", "a bell", "a ball", "a star"}


def test_swapped_captions_are_noticed_in_an_older_cache(shards):
    old, _ = shards.cache()
    shards.remove_versions()
    shards.write(0, {0: "a fish", 1: "a car"})
    assert torch.equal(shards.cache()[0]["a fish"], old["a car"])


def test_video_of_the_same_size_is_checked(shards):
    shards.cache()
    file = shards.folder / "shards/0.tar"
    file.write_bytes(file.read_bytes().replace(b"x264 - core", b"x264 - edit"))
    assert shards.cache()[1] == 2
