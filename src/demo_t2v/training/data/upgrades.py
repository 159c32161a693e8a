"""Read the feature caches of earlier releases.

| Release | Difference |
|---|---|
| 0.1, 0.2 | The videos are not recorded |
| Before 0.5 | Other cache keys, one clip per video, and no video for each clip |
| Before 0.7 | Reader 0 ignores mirroring and pauses |
| 0.7, 0.8 | Reader 1 trusts wrong timestamps, and samples NTSC rates with uneven gaps |
| 0.9 | Reader 2 ignores all timestamps if a few overlap |
| Before 0.24 | The captions of shards are not recorded |
| Before 0.29 | No `inputs`, and a sample of a long table's videos and of a shard's captions |
| Before 0.29 | Reader 3 ignores time ranges, and takes stray images for frames |
| 0.29 | Reader 4 ignores the transparency of a WebM video whose alpha tag is in upper case |
| 0.29 to 0.32 | Readers 4 and 5 need less evidence to use a video whole as already cut |
| 0.29 to 0.32 | Readers 4 and 5 place a range in frames on the mean of a variable frame rate |
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import lru_cache
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError, ConfigError, VideoError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.data.clips.frame_folders import list_frames, list_images
from demo_t2v.data.clips.shards import hash_shard_captions, iter_shard_files
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.pairing.pairs import parse_captions
from demo_t2v.data.video.containers import convert_ffmpeg_errors, open_video
from demo_t2v.data.video.decoding import Timing, VideoReader
from demo_t2v.data.video.images import requires_pillow
from demo_t2v.data.video.reading import (
    get_frame_count_and_rate,
    get_orientation,
    has_overlapping_timestamps,
    open_reader,
    probe_video_length,
)
from demo_t2v.data.video.sampling import ClipSamplingConfig
from demo_t2v.training.config import DenoiserTrainConfig, SpritesDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data.cache_inputs import SavedChecks, TrackedInput
from demo_t2v.training.data.cache_metadata import (
    ChunkMetadata,
    InputVersion,
    RowVersions,
    VideoVersion,
)
from demo_t2v.training.data.chunks import (
    Chunks,
    ShardChunks,
    collect_dataset_settings,
    format_cache_key,
)
from demo_t2v.training.data.range_changes import had_other_cut
from demo_t2v.training.data.video_versions import READER_VERSION, record_inputs

_EVEN_GAPS_READER: Final = 2
_CHECKED_FRAMES: Final = 600
"""Number of frames to check, which covers two GOPs at the default settings of x264 and Xvid."""


def upgrade_chunk(
    file: Path, metadata: Mapping[str, str], hashes: Mapping[str, str]
) -> dict[str, str]:
    """Return the metadata of a cache file with today's keys. The file is not changed.

    `hashes` maps the hashes of `list_former_cache_keys` to the current ones. Raises ConfigError if
    a newer release wrote the file.
    """
    upgraded = {"videos": "{}", "reader": "0", **metadata}
    if int(upgraded["reader"]) > READER_VERSION:
        raise ConfigError(
            f"{file} was written by a newer version of demo-t2v. Upgrade demo-t2v, or set "
            "`latents` to another folder."
        )
    if "captions" in metadata and "videos_of_clips" not in metadata:
        upgraded["videos_of_clips"] = json.dumps([""] * len(json.loads(metadata["captions"])))
    if current := hashes.get(metadata.get("made_by", "")):
        upgraded |= {"made_by": current, "one_clip_per_video": "true"}
    return upgraded


def fill_in_inputs(
    chunks: Chunks,
    number: int,
    stored: Mapping[str, ChunkMetadata],
    rows: RowVersions | None,
    inputs: Mapping[str, TrackedInput],
    saved_checks: SavedChecks,
) -> dict[str, ChunkMetadata]:
    """Complete the metadata of a chunk's features with the files that it does not record.

    Such files are taken to be as they were when they were first seen, which `saved_checks`
    remembers. `rows` and `inputs` describe the current files.
    """
    completed = dict(stored)
    old = {name: metadata for name, metadata in stored.items() if metadata.inputs is None}
    if not old:
        return completed
    assumed_inputs = {}
    if isinstance(chunks, ShardChunks):
        file = chunks.files[number]
        stamp = inputs[file.name].stamp
        clips = stored["tokens"].clips if "tokens" in stored else None
        captions = clips.captions if clips else None
        mtime, _, digest = max(metadata.shard or "" for metadata in old.values()).partition(" ")
        if mtime == stamp or saved_checks.get_or_compute(
            "same captions", stamp, lambda: _has_captions(file, digest, captions)
        ):
            assumed_inputs = {file.name: InputVersion(stamp, "")}
    elif inputs:
        first = saved_checks.get_or_compute("first inputs", "", lambda: record_inputs(inputs))
        assumed_inputs = {name: InputVersion(*entry) for name, entry in first.items()}
    assumed_videos = _assume_unrecorded_videos(chunks.videos, rows, saved_checks)
    for name, metadata in old.items():
        stored_rows = metadata.rows
        if stored_rows is not None:
            stored_rows = replace(stored_rows, videos={**assumed_videos, **stored_rows.videos})
        completed[name] = replace(metadata, rows=stored_rows, inputs=assumed_inputs)
    return completed


def _assume_unrecorded_videos(
    source: VideoClips | None, rows: RowVersions | None, saved_checks: SavedChecks
) -> Mapping[str, VideoVersion]:
    """Return the first seen sizes of a chunk's videos, if only a sample of them was recorded."""
    if not source or rows is None or source.select_rows_to_check(range(len(source))).step == 1:
        return {}
    sizes = {name: values[:1] for name, values in rows.to_json().items()}
    first_sizes = saved_checks.get_or_compute("first sizes", "", lambda: sizes)
    return RowVersions.from_json(first_sizes).videos


def _has_captions(shard: Path, digest: str, cached: Sequence[str] | None) -> bool:
    """Return True unless a shard contradicts the cached captions or the hash of its first ones."""
    if not (current := hash_shard_captions(shard)):
        return True  # the shard may be a placeholder
    if digest not in ("", current) or (cached == [] and not digest):
        return False
    if cached is None:
        return True
    # The shard has the cached captions in the same order, with those of unusable videos between
    # them. Each `in` consumes the iterator up to its match, and so checks the order too.
    remaining = _iter_shard_captions(shard)
    return all(caption in remaining for caption in cached)


def _iter_shard_captions(shard: Path) -> Iterator[str]:
    for name, content in iter_shard_files(shard):
        with suppress(ValueError, AttributeError):
            if name.lower().endswith(".json"):
                yield from parse_captions(json.loads(content).get("caption"))
            else:
                yield from parse_captions(content.decode())


def list_former_cache_keys(config: DenoiserTrainConfig, chunks: Chunks) -> list[str]:
    """List the cache keys that earlier releases computed for this config."""
    (dataset,) = config.datasets
    settings = collect_dataset_settings(config, chunks)
    variants = [settings]
    if isinstance(dataset, SpritesDatasetConfig) and not dataset.poses:
        variants.append(settings | {"poses": 0.0})
    for key in settings.keys() & {"folder", "video_dir"}:  # the path may now be spelled differently
        variants += [settings | {key: name} for name in _list_path_variants(Path(settings[key]))]
    if isinstance(dataset, WebvidDatasetConfig):
        variants.append(settings | {"captions": hash_path(dataset.csv_path)})
    return [format_cache_key(config, variant) for variant in variants]


def _list_path_variants(path: Path) -> list[str]:
    """Return the absolute path, plus the relative path if `path` is under the working directory."""
    absolute, cwd = path.absolute(), Path.cwd()
    variants = [str(absolute)]
    if absolute.is_relative_to(cwd):
        variants.append(str(absolute.relative_to(cwd)))
    return variants


class MisreadVideoFinder:
    """Finds the videos of a cache from which an earlier video reader sampled other frames."""

    def __init__(self, folder: Path, chunks: Chunks) -> None:
        self._folder, self._chunks = folder, chunks
        self._find = lru_cache(None)(self._check_videos)
        self._find_other_cuts = lru_cache(1)(_list_other_cuts)

    def list_misread(
        self, number: int, metadata: ChunkMetadata, cached: Collection[str]
    ) -> list[str]:
        """List the videos of a chunk whose frames are wrong in the file with this metadata.

        `cached` holds the videos of the chunk's clips, which include any replacements.
        """
        if isinstance(self._chunks, ShardChunks) or (source := self._chunks.videos) is None:
            return []
        is_current = metadata.reader_version == READER_VERSION
        if is_current and source.are_most_cut in (None, metadata.were_most_cut):
            return []
        rows = self._chunks.get_rows(number)
        replacements = frozenset(cached) - {"", *map(source.get_display_name, rows)}
        if is_current:
            return self._find_other_cuts(source, (*rows, *_find_rows(source, replacements)))
        return self._find(number, metadata.reader_version, False, replacements)

    def list_mismatched(
        self, number: int, valid: Mapping[str, ChunkMetadata], names: Collection[str]
    ) -> tuple[list[str], list[str]]:
        """List the old features whose frames would differ from those of a newer feature.

        Uneven gaps are not wrong, but all features of a clip must come from the same frames.

        Args:
            number: The chunk.
            valid: The metadata of each feature that is otherwise up to date.
            names: All features that are computed from the frames.

        Returns:
            The features, and the videos whose frames differ.
        """
        old = [
            name
            for name in names
            if name in valid and valid[name].reader_version < _EVEN_GAPS_READER
        ]
        if not old or len(old) == len(names):
            return [], []
        videos = self._find(number, reader=0, checks_gaps=True, replacements=frozenset())
        if not videos:
            return [], []
        return old, videos

    def _check_videos(
        self, number: int, reader: int, checks_gaps: bool, replacements: Collection[str]
    ) -> list[str]:
        """Open the videos of a chunk. In a large cache, mark the chunk if none is affected."""
        if isinstance(self._chunks, ShardChunks) or (source := self._chunks.videos) is None:
            return []
        rows = self._chunks.get_rows(number)
        ranges = source.compute_range_checksum(rows)
        label = "ntsc" if checks_gaps else f"{reader}-{READER_VERSION}-{ranges}"
        if source.are_most_cut:  # rows of other chunks can change this, and with it the frames
            label += "-cut"
        if (marker := self._folder / f".{number:05d}.checked-{label}").exists():
            return []
        if checks_gaps:
            affected = [row for row in rows if _had_uneven_gaps(source, row)]
        else:
            used = [*rows, *_find_rows(source, replacements)]
            affected = [row for row in used if was_misread(source, row, reader)]
        found = [source.get_display_name(row) for row in affected]
        if not found and len(self._chunks) > 1:  # a small cache is quick to check again
            with suppress(OSError):  # the cache may be read-only
                marker.touch()
        return found


def _list_other_cuts(source: VideoClips, rows: Sequence[int]) -> list[str]:
    """List the videos that are affected now that most videos are cut, or no longer are."""
    before = not source.are_most_cut
    affected = (row for row in rows if had_other_cut(source, row, READER_VERSION, before))
    return [source.get_display_name(row) for row in affected]


def _find_rows(source: VideoClips, videos: Collection[str]) -> list[int]:
    return [row for video in sorted(videos) for row in source.find_rows(video)]


def was_misread(source: VideoClips, row: int, reader: int) -> bool:
    """Return True if version `reader` of the video reader sampled wrong frames for a row."""
    if reader < 4 and source.has_unreadable_range(row):
        return not source.is_missing(row)
    try:
        file, sampling = source.get_video(row)[1], source.sampling
        if not file.exists():
            return False
        if reader < 4 and _was_misread_before_0_29(source, row, file):
            return True
    except (ClipError, OSError):
        return False
    if reader in (4, 5) and had_other_cut(source, row, reader, were_most_cut=False):
        return True
    if reader < 5 and _was_misread_before_0_30(file):
        return True
    if reader < 1 and was_misread_before_0_7(file, sampling):
        return True
    if reader < 2 and was_misread_before_0_9(file):
        return True
    return reader < 3 and has_overlapping_timestamps(file)


def _was_misread_before_0_30(file: Path) -> bool:
    """Return True for a transparent video whose alpha tag is in upper case, which was ignored."""
    if file.suffix.lower() not in {".webm", ".mkv"}:
        return False
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        container, stream = open_video(file)
        with container:
            return stream.metadata.get("ALPHA_MODE") == "1"
    return False


def _was_misread_before_0_29(source: VideoClips, row: int, file: Path) -> bool:
    """Return True if a row has a part of its video, or if stray images counted as its frames."""
    try:
        whole = source.buckets.read_metadata(file) if source.get_time_range(row) else None
        images = list_images(file) if file.is_dir() else []
    except VideoError:
        return False
    with suppress(VideoError):  # the row was usable, but no longer is
        frames = [image for image in images if image.suffix.lower() == ".png"] or images
        is_part = whole is not None and whole.frames != source.read_metadata(row).frames
        return is_part or (bool(images) and frames != list_frames(file))
    return True


def was_misread_before_0_7(source: Path, sampling: ClipSamplingConfig) -> bool:
    """Return True for a mirrored video, or one with pauses that were sampled at the mean rate."""
    with (
        suppress(VideoError, OSError),
        convert_ffmpeg_errors(),
        closing(open_reader(source)) as video,
    ):
        total, rate = get_frame_count_and_rate(video, sampling)
        if rate != video.rate and total != video.count_frames():  # the video has pauses
            return True
        first_frame = next(video.iter_frames_at([video.first]))
        return sum(get_orientation(first_frame)) % 2 == 1  # an odd number of reflections
    return False


def was_misread_before_0_9(source: Path) -> bool:
    """Return True if the timestamps or the rate that FFmpeg reports do not match the frames."""
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        if source.is_dir() or requires_pillow(source):
            return False
        with closing(VideoReader(source)) as video:
            return _has_wrong_packets(source, video) or _has_wrong_frame_times(video)
    return False


def _has_wrong_packets(source: Path, video: VideoReader) -> bool:
    """Detect unusable timestamps, a wrong frame rate, and leading packets without a frame."""
    container, stream = open_video(source)
    with container:
        if container.format.name == "gif":
            return False
        packets = islice(container.demux(stream), _CHECKED_FRAMES)
        stored = (p.dts if video.uses_decode_order else p.pts for p in packets if not p.is_discard)
        times = [time for time in stored if time is not None]
        rate = stream.average_rate or stream.guessed_rate
    if not times:  # raw streams have always been read in order
        return False
    return video.timing is Timing.COUNTED or video.rate != rate or min(times) < video.first


def _has_wrong_frame_times(video: VideoReader) -> bool:
    """Detect frames that are displayed at another time than their packet says."""
    if video.timing is not Timing.SORTED:
        return False
    frames = islice(video.iter_timed_frames(), _CHECKED_FRAMES)
    if not video.uses_decode_order:
        return any(time != frame.pts for time, frame in frames)
    # These frames were counted from a keyframe, which fails for open GOPs and timestamp gaps.
    if any(time != frame.pts for time, frame in frames if frame.key_frame):
        return True
    times = [time for time in video.list_timestamps() if time is not None]
    interval = round(1 / video.rate / video.time_base) if video.rate else 1
    return any(later - time != interval for time, later in pairwise(times))


def _had_uneven_gaps(source: VideoClips, row: int) -> bool:
    """Return True for a rate such as 29.97 fps, whose stride readers 0 and 1 did not round."""
    with suppress(ClipError, VideoError, OSError):
        file, sampling = source.get_video(row)[1], source.sampling
        return file.is_file() and sampling.rounds_stride(probe_video_length(file, sampling)[1])
    return False
