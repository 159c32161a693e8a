"""The stored strings of a feature cache's metadata, and the reasons for encoding a chunk again."""

import random

import pytest
import torch
from safetensors.torch import save_file

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.data.cache_files import read_clips, read_metadata
from demo_t2v.training.data.cache_metadata import (
    CachedClips,
    CaptionAlternatives,
    ChunkMetadata,
    InputVersion,
    RowVersions,
    VideoVersion,
)
from demo_t2v.training.data.cache_staleness import CacheChecker
from helpers.cache_model import Dataset, refresh, stand_ins

ALL_FEATURES = {"latents", "tokens"}


def write_file(folder, metadata):
    file = folder / "00000.tokens.safetensors"
    save_file({"tokens": torch.zeros(1)}, file, metadata)
    return file


def test_every_field_has_its_stored_string(tmp_path):
    metadata = ChunkMetadata(
        made_by="hash",
        reader_version=4,
        rows=RowVersions({"a.mp4": VideoVersion(10, 20, "sha")}, [1], [2]),
        folder="/videos",
        inputs={"time ranges": InputVersion("t", "u"), "b.mp4": InputVersion("v", "w")},
        one_clip_per_video=True,
        clips=CachedClips(
            captions=["café"],
            videos=["a.mp4"],
            prompts=[["a frog", "falls"]],
            alternatives={0: CaptionAlternatives("a.mp4", 3, ["café", "tea"])},
        ),
    )
    stored = {
        "made_by": "hash",
        "videos": '{"captions": [1], "paths": [2], "a.mp4": [10, 20, "sha"]}',
        "folder": "/videos",
        "reader": "4",
        "one_clip_per_video": "true",
        "inputs": '{"b.mp4": ["v", "w"], "time ranges": ["t", "u"]}',
        "captions": r'["caf\u00e9"]',
        "videos_of_clips": '["a.mp4"]',
        "prompts": '[["a frog", "falls"]]',
        "alternatives": r'{"0": ["a.mp4", 3, ["caf\u00e9", "tea"]]}',
    }
    assert list(metadata.to_strings().items()) == list(stored.items())
    assert read_metadata(write_file(tmp_path, stored)) == metadata


def test_unrecorded_fields_are_unknown(tmp_path):
    file = write_file(tmp_path, {"made_by": "hash", "captions": '["a frog"]'})
    assert read_metadata(file) == ChunkMetadata(
        made_by="hash",
        reader_version=0,
        rows=None,
        folder=None,
        inputs=None,
        clips=CachedClips(captions=["a frog"], videos=[""], prompts=[], alternatives={}),
    )


def test_tokens_without_captions_are_corrupt(tmp_path):
    write_file(tmp_path, {"made_by": "hash"})
    with pytest.raises(ConfigError, match=r"00000\.tokens\.safetensors is corrupt"):
        read_clips(tmp_path, 0)


@pytest.fixture
def table(tmp_path):
    """A cached table of the videos v0 to v11, in two chunks."""
    with stand_ins():
        data = Dataset(tmp_path, random.Random(0))
        data.is_table, data.flow = True, False
        data.rows = [[f"v{number}", f"a dog runs {number} m"] for number in range(12)]
        for name, _ in data.rows:
            data.write(name)
        refresh(data.configure("cache"))
        yield data


def explain(table):
    """Return the features to encode and the changes, for each stale chunk."""
    stale = CacheChecker(table.configure("cache")).stale_chunks
    return {number: (set(item.features), set(item.changes)) for number, item in stale.items()}


def test_moved_touched_and_deleted_videos_are_not_changes(table):
    table.videos = table.videos.rename(table.root / "moved")
    table.path("v1").touch()
    table.path("v2").unlink()
    assert explain(table) == {}


def test_new_feature_is_only_missing(table):
    table.flow = True
    assert explain(table) == {0: ({"flow"}, set()), 1: ({"flow"}, set())}


def test_replaced_video_is_named(table):
    table.write("v7")
    assert explain(table) == {1: (ALL_FEATURES, {"v7"})}


def test_edited_caption_outdates_only_the_text(table):
    table.rows[1][1] += " fast"
    assert explain(table) == {0: ({"tokens"}, {"captions"})}


def test_removed_row_outdates_the_later_chunks(table):
    del table.rows[1]
    assert explain(table) == {
        0: (ALL_FEATURES, {"v6", "captions", "paths"}),
        1: (ALL_FEATURES, {"captions", "paths"}),
    }


def test_changed_row_of_a_replacement_is_named(table):
    table.rows[2][0] = "missing"
    config = table.configure("cache")
    refresh(config)
    replacement = read_clips(config.latents, 0).videos[2]
    row = int(replacement[1:])
    assert row >= 6
    table.rows[row][1] += " fast"
    assert explain(table) == {
        0: (ALL_FEATURES, {f"the row of {replacement}"}),
        1: ({"tokens"}, {"captions"}),
    }
