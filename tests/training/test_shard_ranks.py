"""Tests for how ranks divide many shards, and for errors that name one of the shards."""

import json
import tarfile
from itertools import chain, islice
from unittest.mock import Mock

import datasets
import pytest

from demo_t2v.core.errors import ClipError
from demo_t2v.data.clips.shards import ShardedClips
from helpers.numbered_videos import write_numbered


def write_shards(folder, count):
    """Write shards of two samples. The key "b1" is sample 1 of shard b."""
    video = write_numbered(folder / "video.mp4", 2, 3, (16, 16))
    (folder / "caption.json").write_text('{"caption": "a car"}')
    for shard in "abcdefghijklmnopq"[:count]:
        with tarfile.open(folder / f"{shard}.tar", "w") as tar:
            for number in range(2):
                tar.add(video, f"{shard}{number}.mp4")
                tar.add(folder / "caption.json", f"{shard}{number}.json")


def open_rank(folder, rank, state=None):
    stream = ShardedClips(folder, frames=2, resolution=16, rank=rank, world_size=2)
    if state:
        stream.load_state_dict(json.loads(json.dumps(state)))
    return stream


def read_keys(stream, count=None):
    return [clip.key for clip in islice(stream, count)]


@pytest.mark.parametrize(("count", "opened"), [(15, [15, 15]), (17, [9, 8])])
def test_ranks_open_only_their_shards_from_eight_per_rank(tmp_path, monkeypatch, count, opened):
    write_shards(tmp_path, count)
    calls, keys, open_tar = [], [], tarfile.open
    for rank in range(2):
        monkeypatch.setattr(tarfile, "open", lambda r=rank, **k: calls.append(r) or open_tar(**k))
        keys += read_keys(open_rank(tmp_path, rank))
    assert [calls.count(rank) for rank in range(2)] == opened
    assert len(keys) == len(set(keys)) == 2 * count


@pytest.mark.parametrize("is_old", [False, True])
def test_saved_position_keeps_its_split_across_epochs_and_restarts(tmp_path, monkeypatch, is_old):
    write_shards(tmp_path, 17)
    with monkeypatch.context() as patch:
        if is_old:  # as in version 0.11
            patch.setattr("demo_t2v.data.clips.shards._MIN_SHARDS_PER_RANK", 100)
        whole, stream = open_rank(tmp_path, 1), open_rank(tmp_path, 1)
    keys = read_keys(stream, 3)
    state = stream.state_dict()
    assert state["strategy"] == ("auto" if is_old else "shards")
    if is_old:
        del state["strategy"], state["shards_checksum"]
    stream = open_rank(tmp_path, 1, state)
    keys += read_keys(stream, 3)
    stream = open_rank(tmp_path, 1, stream.state_dict())
    assert keys + read_keys(chain(stream, stream)) == read_keys(chain(whole, whole))


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda data: data[:2000],
        lambda _: b"",
        lambda data: data.replace(b'{"caption', b"??caption"),
    ],
    ids=["truncated", "empty", "json"],
)
def test_error_names_the_corrupt_shard(tmp_path, corrupt):
    write_shards(tmp_path, 3)
    shard = tmp_path / "b.tar"
    shard.write_bytes(corrupt(shard.read_bytes()))
    with pytest.raises(ClipError, match=r"b\.tar: A shard is corrupt"):
        list(open_rank(tmp_path, 0))


@pytest.mark.parametrize("is_enabled", [True, False])
def test_local_shards_are_not_reported_to_the_download_counter(tmp_path, monkeypatch, is_enabled):
    write_shards(tmp_path, 2)
    get_session = Mock()
    monkeypatch.setattr("datasets.load.get_session", get_session)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", is_enabled)
    assert read_keys(open_rank(tmp_path, 0))
    get_session.assert_not_called()

    monkeypatch.setattr(datasets, "load_dataset", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        open_rank(tmp_path, 0)
    datasets.load.increase_load_count("webdataset")  # other callers keep their setting
    assert get_session.called == is_enabled


def save_state_after_one_clip(folder, count):
    folder.mkdir()
    write_shards(folder, count)
    stream = open_rank(folder, 0)
    read_keys(stream, 1)
    return stream.state_dict()


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [(3, 4, ""), (4, 2, ""), (15, 17, ""), (17, 1, ""), (2, 2, "name"), (2, 2, "size")],
)
def test_changed_shards_start_a_new_epoch(tmp_path, caplog, before, after, change):
    state = save_state_after_one_clip(tmp_path / "before", before)
    write_shards(tmp_path, after)
    if change == "name":
        (tmp_path / "a.tar").rename(tmp_path / "z.tar")
    if change == "size":
        with (tmp_path / "a.tar").open("ab") as shard:
            shard.write(bytes(512))
    expected = open_rank(tmp_path, 0)
    expected.epoch = 1
    stream = open_rank(tmp_path, 0, state)
    keys = read_keys(stream, 1)
    keys += read_keys(open_rank(tmp_path, 0, stream.state_dict()))
    assert keys == read_keys(expected)
    assert caplog.text.count("new epoch") == 1


def test_moved_shards_resume_at_the_same_sample(tmp_path):
    state = save_state_after_one_clip(tmp_path / "before", 4)
    moved = (tmp_path / "before").rename(tmp_path / "moved")
    assert read_keys(open_rank(moved, 0, state)) == read_keys(open_rank(moved, 0))[1:]


@pytest.mark.parametrize(("before", "after"), [(2, 4), (3, 4), (17, 1)])
def test_old_state_with_changed_shards_gets_advice_that_works(tmp_path, before, after):
    original = tmp_path / "before"
    state = save_state_after_one_clip(original, before)
    del state["shards_checksum"]
    write_shards(tmp_path, after)
    with pytest.raises(ClipError, match="Restore the original shards until"):
        read_keys(open_rank(tmp_path, 0, state))
    stream = open_rank(original, 0, state)
    assert read_keys(stream, 1) == read_keys(open_rank(original, 0), 2)[1:]
    assert read_keys(open_rank(tmp_path, 0, stream.state_dict()))
