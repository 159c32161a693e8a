"""Tests that all features of a cached clip come from one video, however the dataset is edited."""

import os
import random
import shutil
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.data import cache_files, cache_reader, feature_cache, video_versions
from helpers.cache_model import (
    EDITS,
    MODES,
    Dataset,
    hash_caption,
    refresh,
    refresh_in_mode,
    stand_ins,
)
from helpers.run_files import refused


@pytest.fixture(autouse=True)
def _stand_ins():
    with stand_ins():
        yield


def read_files(data):
    return {file.name: file.read_bytes() for file in data.root.glob("cache/*.safetensors")}


def assert_consistent(data, config, clips):
    current = data.list_clips()
    for caption, features in clips:
        assert features.get("flow", features["latents"]) == features["latents"]
        assert caption in data.captions_of[features["latents"][0]]
        assert features["tokens"] == (hash_caption(caption),)
    serials = {(serial, caption) for (serial, _), caption in current}
    for caption, features in clips:  # also if the clip replaces a missing video of another chunk
        name = data.name_of[features["latents"][0]]
        assert not data.path(name).exists() or (features["latents"][0], caption) in serials
    assert current <= {(features["latents"], caption) for caption, features in clips}
    assert refresh(config, lambda _: pytest.fail("A complete cache was encoded again.")) == clips
    assert not list(config.latents.glob(".*tokens*"))


def check_refusal(data, message):
    if "computed from different clips" not in message:  # no video is left in its former chunk
        assert any(name in message and not data.path(name).exists() for name, _ in data.rows)


@pytest.mark.parametrize(
    "seeds",
    [range(10), pytest.param(range(10, 300), marks=pytest.mark.extended)],
    ids=["few", "many"],
)
def test_random_edits_and_interruptions_keep_the_cache_consistent(tmp_path, seeds):
    checked = 0
    for seed in seeds:
        rng = random.Random(seed)
        random.seed(seed)  # the order of the chunks
        (root := tmp_path / str(seed)).mkdir()
        data = Dataset(root, rng)
        for _ in range(8):
            edits = rng.choices(EDITS, k=rng.choice([1, 1, 2]))
            mode = rng.choice(MODES)
            print(seed, edits, mode)  # shown on failure
            for edit in edits:
                getattr(data, edit)()
            data.list_clips()  # records the current captions
            config = data.configure("cache")
            before = read_files(data)
            try:
                clips = refresh_in_mode(config, mode, rng)
            except KeyboardInterrupt:
                continue
            except ConfigError as error:
                check_refusal(data, str(error))
                assert read_files(data) == before
                shutil.rmtree(config.latents)
                continue
            assert_consistent(data, config, clips)
            if all(data.path(name).exists() for name, _ in data.rows):
                assert refresh(data.configure(f"fresh{checked}")) == clips
            checked += 1
    assert checked > 5 * len(seeds)


@pytest.fixture(params=["one caption", "distinct captions"])
def table(request, tmp_path):
    """A cached table of three chunks without flow, in which the video of row 2 is missing."""
    data = Dataset(tmp_path, random.Random(0))
    data.is_table, data.flow, data.missing, data.rows = True, False, 0, []
    data.has_labels = request.param == "one caption"
    for _ in range(18):
        data.add(last=True)
    data.path(data.rows[2][0]).unlink()
    data.list_clips()
    refresh(data.configure("cache"))
    return data


def add_flow(data):
    data.flow = True
    config = data.configure("cache")
    assert_consistent(data, config, refresh(config))


def test_append_encodes_only_the_chunk_whose_replacement_changed(table, caplog):
    before = read_files(table)
    table.append()
    add_flow(table)
    changed = {name for name, _ in before.items() - read_files(table).items()}
    assert changed == {"00000.latents.safetensors", "00000.tokens.safetensors"}
    assert caplog.text.count("replacements") == 1


def test_deleted_video_is_named_and_the_cache_is_kept(table):
    name, _ = table.rows[8]
    table.path(name).unlink()
    refresh(table.configure("cache"))
    table.append()
    with refused(table.root / "cache", name, error=ConfigError):
        add_flow(table)
    del table.rows[8]
    add_flow(table)


def test_deleting_the_named_chunk_is_enough_after_an_edit(table):
    del table.rows[12:]
    table.add(last=True)
    config = table.configure("cache")
    with refused(config.latents, "00002.*.safetensors", error=ConfigError):
        refresh(config)
    for file in config.latents.glob("00002.*.safetensors"):
        file.unlink()
    table.list_clips()
    encoded = []
    assert_consistent(table, config, refresh(config, encoded.append))
    assert len(encoded) == 1
    config.resolution = 32
    with pytest.raises(ConfigError, match=r"different clips.* another folder\.$"):
        refresh(config)


def test_deleted_tokens_are_not_paired_with_the_old_replacement(table):
    table.append()
    (table.root / "cache/00000.tokens.safetensors").unlink()
    add_flow(table)


def test_unused_feature_is_dropped_when_the_replacement_changes(table):
    add_flow(table)
    table.flow = False
    table.append()
    table.rows[0][1] += " fast"
    (table.root / "cache/00000.latents.safetensors").unlink()
    refresh(table.configure("cache"))
    add_flow(table)


def test_edited_caption_of_a_replacement_is_not_refused(table):
    for row in table.rows[6:]:
        row[1] += " fast"
    add_flow(table)
    assert refresh(table.configure("cache"))[2][0].endswith("fast")


@pytest.mark.parametrize("table", ["distinct captions"], indirect=True)
def test_cache_without_recorded_videos_is_checked_by_its_captions(table):
    file = table.root / "cache/00000.tokens.safetensors"
    with safe_open(file, "pt", backend="pread") as stored:
        metadata = stored.metadata()
    del metadata["videos_of_clips"]
    save_file(load_file(file, backend="pread"), file, metadata)
    before = read_files(table)
    table.append()
    with pytest.raises(ConfigError, match=file.name):
        add_flow(table)
    assert read_files(table).items() >= before.items()


@pytest.fixture
def downloaded(tmp_path):
    """A cached table of one chunk with flow, whose first video was downloaded after caching."""
    data = Dataset(tmp_path, random.Random(0))
    data.is_table, data.flow, data.missing, data.rows = True, True, 0, []
    data.has_labels = False
    for _ in range(3):
        data.add(last=True)
    data.path(data.rows[0][0]).unlink()
    refresh(data.configure("cache"))
    data.write(data.rows[0][0])
    data.list_clips()
    return data


@pytest.mark.parametrize("undo", [False, True])
@pytest.mark.parametrize("changes", range(1, 6))
def test_kill_between_any_two_files_never_mixes_videos(downloaded, monkeypatch, changes, undo):
    """If the video is deleted again, both the old and the new files look up to date."""
    config, counter = downloaded.configure("cache"), count(1)

    def kill_after(operation):
        def run(*paths, **options):
            operation(*paths, **options)
            if str(paths[-1]).endswith(".safetensors") and next(counter) == changes:
                raise KeyboardInterrupt

        return run

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", kill_after(os.replace))
        patch.setattr(os, "unlink", kill_after(os.unlink))
        with pytest.raises(KeyboardInterrupt):
            refresh(config)
    if undo:
        downloaded.path(downloaded.rows[0][0]).unlink()
    try:
        clips = refresh(config)
    except ConfigError as error:
        check_refusal(downloaded, str(error))
    else:
        assert_consistent(downloaded, config, clips)


@pytest.mark.parametrize("role", ["encoder", "reader"])
def test_chunk_may_be_deleted_before_any_read(downloaded, monkeypatch, role):
    """Another process deletes the files, and has written them again after one poll."""
    config = downloaded.configure("cache")
    old = read_files(downloaded)
    expected = refresh(config)
    new = read_files(downloaded)

    def write(files):
        for name, content in files.items():
            (config.latents / name).write_bytes(content)

    def delete_and_open(*args, **options):
        nonlocal countdown
        countdown -= 1
        for name in new if countdown == 0 else ():
            (config.latents / name).unlink(missing_ok=True)
        return safe_open(*args, **options)

    monkeypatch.setattr(cache_files, "safe_open", delete_and_open)
    monkeypatch.setattr(cache_files, "time", SimpleNamespace(sleep=lambda _: write(new)))
    for reads in count(1):
        countdown = reads
        if role == "encoder":
            write(old)
            assert refresh(config) == expected
        else:
            assert len(cache_reader.get_cached_video_sizes(config.latents)) == 3
            cache = feature_cache.open_cache(config)
            assert cache.read_video_key(0) == downloaded.rows[0][0]
            assert cache[0][0] == expected[0][0]
        if countdown > 0:
            break
    assert reads > 5


def test_opening_waits_a_limited_time_for_a_missing_file(downloaded, monkeypatch):
    config = downloaded.configure("cache")
    (config.latents / "00000.flow.safetensors").unlink()
    monkeypatch.setattr(cache_files, "time", SimpleNamespace(sleep=lambda _: None))
    with pytest.raises(ConfigError, match=r"00000\.flow\.safetensors is missing"):
        feature_cache.open_cache(config)
    monkeypatch.setattr(cache_files, "time", SimpleNamespace(sleep=lambda _: refresh(config)))
    assert len(feature_cache.open_cache(config)) == 3


def test_waiting_reader_does_not_combine_old_and_new_files(downloaded, monkeypatch):
    config = downloaded.configure("cache")
    cache = feature_cache.open_cache(config)
    (config.latents / "00000.flow.safetensors").unlink()
    monkeypatch.setattr(cache_files, "time", SimpleNamespace(sleep=lambda _: refresh(config)))
    caption, features = cache[0]
    assert caption == downloaded.rows[0][1]
    assert features["latents"].equal(features["flow"])


def test_encoder_recovers_after_deleting_the_new_files_of_another(downloaded, monkeypatch):
    config, unlink = downloaded.configure("cache"), Path.unlink

    def finish_and_unlink(file, **options):
        if file.suffix == ".safetensors":
            monkeypatch.setattr(Path, "unlink", unlink)
            refresh(config)
        unlink(file, **options)

    monkeypatch.setattr(Path, "unlink", finish_and_unlink)
    assert_consistent(downloaded, config, refresh(config))
    assert Path.unlink is unlink


def test_encoder_does_not_wait_for_files_that_it_can_write(table, monkeypatch):
    """Another process deletes a chunk as outdated while this one hashes the chunk's videos."""
    record_videos = video_versions.VideoChangeDetector.record_videos

    def delete_and_build(self, number):
        for file in table.root.glob(f"cache/{number:05d}.*.safetensors"):
            file.unlink()
        return record_videos(self, number)

    monkeypatch.setattr(video_versions.VideoChangeDetector, "record_videos", delete_and_build)
    monkeypatch.setattr(
        cache_files, "time", SimpleNamespace(sleep=lambda _: pytest.fail("The encoder waited."))
    )
    add_flow(table)
