"""The videos, shards and stream states of earlier releases yield the same clips."""

from itertools import chain, islice, repeat
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.data.clips.shards import ShardedClips
from demo_t2v.data.video import ClipSamplingConfig, sample_video
from helpers.stored_data import read_frames, read_records, unpack

SAMPLING = {"frames": 4, "fps": 8, "resolution": 16}


@pytest.mark.slow
@pytest.mark.parametrize(("release", "count"), [("0.11", 14), ("0.12", 20)])
def test_each_rank_continues_its_stream_with_the_same_samples(release, count, tmp_path) -> None:
    cases = read_records(unpack(release, tmp_path, "streams.jsonl") / "streams.jsonl")
    for number, case in enumerate(cases):
        shards = (f"shards/{index:05d}.tar" for index in range(case["shards"]))
        folder = unpack(release, tmp_path / str(number), *shards) / "shards"
        stream = ShardedClips(folder, **SAMPLING, rank=case["rank"], world_size=2)
        stream.load_state_dict(case["state"])
        clips = islice(chain.from_iterable(repeat(stream, 30)), count)
        assert " ".join(clip.key for clip in clips) == case["next"], case


def test_samples_without_a_video_do_not_count_as_bad(tmp_path: Path) -> None:
    clips = ShardedClips(unpack("0.11", tmp_path, "shards") / "shards", **SAMPLING, max_bad_share=0)
    assert " ".join(sorted(clip.key for clip in clips)) == "a0 a2 a3 b0 b1 b2 c0 c1 c2 d0 d1 d2"


def test_eight_shards_per_rank_are_read_by_one_rank_each(tmp_path: Path) -> None:
    shards = unpack("0.12", tmp_path, "shards") / "shards"
    first, second = (
        [clip.key for clip in ShardedClips(shards, **SAMPLING, rank=rank, world_size=2)]
        for rank in (0, 1)
    )
    assert len(first + second) == len({*first, *second}) == 34
    assert not {key[0] for key in first} & {key[0] for key in second}  # the letter names the shard


def test_cut_samples_give_the_frames_of_their_time_ranges(tmp_path: Path) -> None:
    clips = ShardedClips(unpack("0.30", tmp_path, "shards") / "shards", **SAMPLING)
    found = {clip.caption: {round(frame.mean() / 5) for frame in clip.frames} for clip in clips}
    assert found["a dog runs"] <= {*range(12, 20)}
    assert found["a dog sits"] <= {*range(34, 42)}


def test_mirrored_video_is_read_as_it_is_displayed(tmp_path: Path) -> None:
    clips = unpack("0.7", tmp_path, "clips") / "clips"
    plain, mirrored = (read_frames(clips / f"{name}.mp4") for name in ("long", "mirrored"))
    assert np.array_equal(mirrored, plain[:, :, ::-1])


@pytest.mark.parametrize(("name", "fps", "gap"), [("packed.avi", 25, 1), ("ntsc.mp4", 10, 3)])
def test_sampled_frames_have_even_gaps(name: str, fps: int, gap: int, tmp_path: Path) -> None:
    file = unpack("0.9", tmp_path, "clips") / "clips" / name
    frames = read_frames(file)
    for rng in (None, *map(np.random.default_rng, range(4))):
        clip = sample_video(file, ClipSamplingConfig(8, fps, 64), rng)
        numbers = [np.abs(frames - frame).mean((1, 2, 3)).argmin() for frame in clip]
        assert set(np.diff(numbers)) == {gap}


def test_repeated_timestamps_do_not_remove_a_pause(tmp_path: Path) -> None:
    file = unpack("0.10", tmp_path, "clips") / "clips/joined.mkv"
    clip = sample_video(file, ClipSamplingConfig(8, 5, 32), None)
    assert [round((frame.mean() - 20) / 5) for frame in clip] == [0, 2, 4, 6, 8, 9, 9, 9]
