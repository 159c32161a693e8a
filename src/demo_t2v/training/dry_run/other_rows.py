"""List what shards, and decoded, custom and synthetic datasets, can tell about their clips."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from demo_t2v.core.errors import ClipError, UserError, VideoError
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.bad_videos import BadVideoTracker, describe_failure
from demo_t2v.data.clips.decoded import DecodedClips
from demo_t2v.data.clips.range_cuts import parse_origin, parse_range
from demo_t2v.data.clips.shards import ShardedClips, StoredSample, list_shard_files
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.summary import RowCounts, Status, format_counts
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.folder import is_still_image
from demo_t2v.data.video.frame_grids import select_times
from demo_t2v.data.video.frame_spans import FrameIndex, FrameSpan, locate_on_grid
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDatasetConfig, ToysDatasetConfig
from demo_t2v.training.data.clip_lists import ANY_SHAPE, list_source_clips
from demo_t2v.training.data.holdout import ClipList, VideoHoldout
from demo_t2v.training.data.sheet_clips import (
    SHEET_CLIPS,
    SheetClip,
    sample_sheet_clip,
    select_evenly,
)
from demo_t2v.training.data.sources import (
    ValidatedClipSource,
    derive_epoch_seed,
    get_dataset_name,
    open_clip_source,
    open_stream,
)
from demo_t2v.training.dry_run.listing import DECODED_ROWS, ListedRow, Listing


def list_source_rows(config: DenoiserTrainConfig) -> Listing:
    """List the decoded, custom or synthetic dataset of a single-dataset config."""
    (dataset,) = config.datasets
    assert not isinstance(dataset, ShardsDatasetConfig)
    if isinstance(dataset, ToysDatasetConfig):  # only the VAE could decode these latents
        dataset = dataset.model_copy(update={"small_pictures": False})
    source, seed = open_clip_source(config, dataset), derive_epoch_seed(dataset.data_seed, 0)
    name, list_clips = get_dataset_name(dataset), partial(list_source_clips, config, source)
    listing = Listing(name, [], partial(_summarize, "clips"), list_clips)
    shown: Sequence[int] = select_evenly(range(len(source)))
    if isinstance(source, DecodedClips):
        segments = enumerate(source.iter_clip_segments())
        listing.rows = [ListedRow(n, part.key, part.captions, clip=n) for n, part in segments]
    elif isinstance(source, ValidatedClipSource):
        listing.rows, listing.problem = _read_custom_clips(source, seed)
        shown = select_evenly([index for index, row in enumerate(listing.rows) if row.is_usable])
    else:  # synthetic clips cannot be unusable, so only those on the sheet are rendered
        listing.rows = [_read_clip(source, index, seed) for index in shown]
        listing.summarize = lambda _: f"{len(source):,} synthetic clips, of which some are listed"
    rows = {row.clip: row for row in listing.rows}
    listing.sheet = [(rows[index], sample_sheet_clip(source, index, seed)) for index in shown]
    return listing


def _read_custom_clips(source: ValidatedClipSource, seed: int) -> tuple[list[ListedRow], str]:
    """Read every clip, and also return the first error, at which training would stop."""
    if isinstance(source.source, VideoClips):
        source.source.bad.max_share = 1
    rows, problem = [], ""
    with report_phase("reading the clips", len(source)) as advance:
        for index in range(len(source)):
            try:
                rows.append(_read_clip(source, index, seed))
            except Exception as error:  # the user's code may raise anything
                reason = str(error) if isinstance(error, UserError) else repr(error)
                rows.append(ListedRow(index, "", (), Status.UNUSABLE, reason, clip=index))
                problem = problem or f"{source.name}, clip {index}: {reason}"
            advance(1)
    return rows, problem


def _read_clip(source: ClipSource, index: int, seed: int) -> ListedRow:
    clip = source.clip(index, seed)
    if clip.skipped:  # another video has replaced this one
        return ListedRow(index, "", (), Status.UNUSABLE, clip.skipped[0], clip=index)
    return ListedRow(index, clip.key, clip.alternatives or (clip.caption,), clip=index)


def _summarize(noun: str, counts: RowCounts) -> str:
    return f"{sum(counts.by_status.values()):,} {noun}: {format_counts(counts)}"


def list_shard_rows(config: DenoiserTrainConfig, dataset: ShardsDatasetConfig) -> Listing:
    """List the samples of all shards, numbered from 1, and decode the first ones."""
    files = list_shard_files(dataset.folder)
    clips: list[tuple[Path, str]] = []
    list_clips = partial(_list_shard_clips, dataset.folder, clips)
    listing = Listing(str(dataset.folder), [], partial(_summarize, "samples"), list_clips)
    with report_phase("reading the shards", len(files)) as advance:
        for file in files:
            try:
                for row in _iter_samples(config, open_stream(config, dataset, file), listing):
                    if row.is_usable:
                        row.clip = len(clips)
                        clips.append((file, row.file))
                    listing.rows.append(row)
            except ClipError as error:  # the rest of the shard is corrupt
                listing.rows.append(ListedRow(None, file.name, (), Status.UNUSABLE, str(error)))
                listing.problem = listing.problem or str(error)
            advance(1)
    bad = BadVideoTracker(listing.name, dataset.max_bad_share, noun="sample")
    unusable = (row for row in listing.rows if row.status is Status.UNUSABLE)
    bad.reasons = {f"{row.file} in sample {row.number}": row.reason for row in unusable}
    try:
        bad.check_final_limit(len(clips) + bad.num_failed)
    except ClipError as error:
        listing.problem = listing.problem or str(error)
    return listing


def _iter_samples(
    config: DenoiserTrainConfig, stream: ShardedClips, listing: Listing
) -> Iterator[ListedRow]:
    """Describe the samples of one shard, and add the first ones to the sheet of `listing`."""
    for sample in stream.iter_stored_samples():
        number, shard = len(listing.rows) + 1, Path(stream.bad.where).name
        row = ListedRow(number, sample.key, sample.captions, reason=f"{sample.name} in {shard}")
        if sample.video is None:
            row.reject("The sample has no .mp4 file.", Status.MISSING)
        elif stream.skips_photos and is_still_image(sample.video):
            row.reject("The sample is a photo, which is skipped.", Status.MISSING)
        else:
            # The validation clips are chosen among all the samples that can be decoded.
            decodes = number <= DECODED_ROWS or config.validation_clips or not sample.captions
            try:
                frames = sample.decode() if decodes else None
                row.span = _locate_sample(stream, sample)
            except (ClipError, VideoError, OSError) as error:
                row.reject(describe_failure(error))
            else:
                if frames is not None and len(listing.sheet) < SHEET_CLIPS:
                    times = "within {:.2f} to {:.2f} s".format(*row.span)
                    clip = SheetClip((f"sample {number}", times, row.file), row.captions[0], frames)
                    listing.sheet.append((row, clip))
        yield row


def _locate_sample(stream: ShardedClips, sample: StoredSample) -> FrameSpan:
    """Return a sample's part of its source video. A cut does not record the frame numbers."""
    time_range = parse_range(sample.time_range) if sample.time_range else None
    sampling = replace(stream.sampling, time_range=time_range)
    if sample.origin and time_range:
        origin = parse_origin(sample.origin, stream.bad.where)
        to_source = replace(origin, offset=-origin.offset)
        sampling = replace(sampling, time_range=to_source.shift_to_cut(time_range))
        grid = origin.timing.choose_grid(sampling)
        span = FrameSpan(*locate_on_grid(*grid, sampling)[:2])
    else:
        index = FrameIndex.read(io.BytesIO(sample.video or b""))
        grid, span = index.timing.choose_grid(sampling), index.locate(sampling)
    select_times(grid, sampling, None)  # raises if the part is too short for a clip
    return span


def _list_shard_clips(folder: Path, clips: Sequence[tuple[Path, str]]) -> ClipList:
    """List the (shard, key) `clips` as a feature cache holds them, with one chunk per shard."""
    keys = [key for _, key in clips]

    def find_siblings(clip: int) -> list[int]:
        return [other for other in range(len(clips)) if clips[other] == clips[clip]]

    holdout = VideoHoldout(lambda: keys, keys.__getitem__, folder, has_unique_keys=False)
    return ClipList([ANY_SHAPE] * len(clips), find_siblings, holdout)
