"""List the clips of a dataset without computing features, to find out which are held out."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice, repeat
from typing import Final

from demo_t2v.data.clips.decoded import DecodedClips
from demo_t2v.data.clips.packed_strings import PackedStringList
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipShape
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.chunks import SourceChunks
from demo_t2v.training.data.holdout import ClipList, VideoHoldout
from demo_t2v.training.data.sources import ValidatedClipSource, derive_epoch_seed

ANY_SHAPE: Final = ClipShape(1, 1, 1)
"""Stands for the shape of a cached clip, which has no effect on the choice of validation clips."""


def list_uncached_clips(clips: VideoClips | SegmentedClips, data_seed: int) -> ClipList:
    """List the clips that a run without a feature cache samples from video files."""
    videos = clips.videos if isinstance(clips, SegmentedClips) else clips

    def iter_keys() -> Iterator[str]:
        for row in range(len(videos)):
            count = 1 if clips is videos else videos.count_segments(row)
            yield from repeat(videos.get_display_name(row), count)

    def read_key(clip: int) -> str:
        return clips.clip(clip, derive_epoch_seed(data_seed, 0)).key

    holdout = VideoHoldout(iter_keys, read_key, videos.folder, videos)
    return ClipList(clips.get_clip_shapes(), clips.get_sibling_indices, holdout)


def list_cached_clips(
    chunks: SourceChunks, read_videos: Callable[[int], Sequence[str] | None] = lambda _: None
) -> ClipList:
    """List the clips that a feature cache of video files will hold once it is complete.

    `read_videos` returns the video of each clip in a chunk, or None if it is not encoded yet.
    """
    videos = chunks.videos
    assert videos is not None
    keys, starts, encoded = PackedStringList(), [], set()
    for number in range(len(chunks)):
        starts.append(len(keys))
        if (found := read_videos(number)) is None:
            positions = chunks.iter_positions(number, split=True)
            found = [videos.get_display_name(row) for row, _, _ in positions]
        else:
            encoded.add(number)
        for key in found:
            keys.append(key)

    def read_key(clip: int) -> str:
        number = bisect_right(starts, clip) - 1
        if number in encoded:
            return keys[clip]
        positions = chunks.iter_positions(number, split=True)
        row, segment, _ = next(islice(positions, clip - starts[number], None))
        return videos.clip(row, derive_epoch_seed(chunks.seed, 0), segment).key  # may be replaced

    iter_keys = partial(map, keys.__getitem__, range(len(keys)))
    holdout = VideoHoldout(iter_keys, read_key, videos.folder)
    return ClipList([ANY_SHAPE] * len(keys), holdout=holdout)


def list_source_clips(config: DenoiserTrainConfig, source: ClipSource) -> ClipList:
    """List the clips of the synthetic, decoded or custom dataset of a single-dataset config."""
    shape = ClipShape(config.num_frames, config.resolution, config.resolution)
    seed = derive_epoch_seed(config.datasets[0].data_seed, 0)
    return ClipList([shape] * len(source), holdout=make_source_holdout(source, seed))


def make_source_holdout(source: ClipSource, seed: int = 0) -> VideoHoldout | None:
    """Describe the videos of a decoded dataset, or of a custom one that is a `VideoClips`."""

    def read_key(clip: int) -> str:
        return source.clip(clip, seed).key

    if isinstance(source, DecodedClips):
        # Choosing among videos lets all stages of a run hold out the same ones at any clip length.
        keys = {segment.key for segment in source.segments if segment.length > 1}
        return VideoHoldout(source.iter_keys, read_key, source.folder, candidates=keys or None)
    if isinstance(source, ValidatedClipSource) and type(videos := source.source) is VideoClips:
        rows = range(len(videos))
        iter_keys = partial(map, videos.get_display_name, rows)
        return VideoHoldout(iter_keys, read_key, videos.folder, videos)
    return None
