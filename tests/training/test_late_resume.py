"""Resume streamed shards without a saved position, as with another number of processes."""

from collections.abc import Callable

import pytest

from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.training.data import samples
from helpers.numbered_videos import write_numbered
from helpers.run_files import list_warnings


@pytest.fixture
def open_rank(tmp_path, monkeypatch) -> Callable[[int], samples.StreamedSamples]:
    for number in range(4):
        write_numbered(tmp_path / f"{number}.mp4", 2, 8, (16, 16))
        (tmp_path / f"{number}.txt").write_text(str(number))
    shards = tmp_path / "shards"
    write_shards(VideoClips(tmp_path, tmp_path), shards, megabytes=1)
    monkeypatch.setattr(samples, "extract_sample", lambda _, clip: clip.caption)
    monkeypatch.setattr(samples, "_MAX_REREAD_CLIPS", 3)

    def open_stream(rank: int) -> samples.StreamedSamples:
        monkeypatch.setattr(samples, "get_rank", lambda: rank)
        stream = ShardedClips(shards, frames=2, fps=8, resolution=16, rank=rank, world_size=2)
        return samples.StreamedSamples(stream, None, 2)

    return open_stream


def test_late_resume_starts_the_same_new_epoch_on_all_ranks(open_rank, caplog) -> None:
    captions = []
    for rank in range(2):
        source = open_rank(rank)
        captions.append(source.sample(9 + rank))
        assert source.state_dict()["stream"]["epoch"] == 9
        resumed = open_rank(rank)
        resumed.load_state_dict(source.state_dict())
        captions.append(resumed.sample(11 + rank))
    assert sorted(captions) == [*"0123"]
    assert sum("new epoch" in line for line in list_warnings(caplog)) == 1


def test_early_resume_rereads_the_shards(open_rank, caplog) -> None:
    source = open_rank(0)
    expected = [source.sample(number) for number in range(0, 8, 2)]
    assert open_rank(0).sample(6) == expected[-1]
    assert not list_warnings(caplog)
