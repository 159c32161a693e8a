"""List the rows of a dataset of video files."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, partial

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.bad_videos import BadVideoTracker, describe_failure
from demo_t2v.data.clips.decoded import list_decoding_order
from demo_t2v.data.clips.summary import Status, classify_row, format_summary
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.frame_spans import FrameIndex, FrameSpan, locate_on_grid
from demo_t2v.data.video.sampling import TimeRange
from demo_t2v.training.config import FolderDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data.chunks import SourceChunks
from demo_t2v.training.data.clip_lists import ANY_SHAPE, list_cached_clips, list_uncached_clips
from demo_t2v.training.data.holdout import ClipList, VideoHoldout
from demo_t2v.training.data.sheet_clips import sample_sheet_clip, select_evenly
from demo_t2v.training.data.sources import derive_epoch_seed, open_videos, split_videos
from demo_t2v.training.dry_run.listing import DECODED_ROWS, ListedRow, Listing
from demo_t2v.training.dry_run.plans import DataPlan


def list_video_rows(plan: DataPlan, dataset: FolderDatasetConfig | WebvidDatasetConfig) -> Listing:
    """Open every video of a dataset, and decode the clips of some rows."""
    unlimited = dataset.model_copy(update={"max_bad_share": 1.0})
    with report_phase("reading the captions"):
        videos = open_videos(plan.config, unlimited, plan.multiple)
    inform(videos.pairing)
    rows = _open_all_videos(videos)
    seed = derive_epoch_seed(dataset.data_seed, 0)
    _decode_some_rows(videos, rows, seed)
    list_clips = partial(_list_clips, plan, videos, rows, dataset.data_seed)
    listing = Listing(videos.bad.where, rows, partial(format_summary, videos), list_clips)
    for index in select_evenly([index for index, row in enumerate(rows) if row.is_usable]):
        with suppress(ClipError):  # no video can replace a corrupt clip
            if (clip := sample_sheet_clip(videos, index, seed)).origin:
                listing.sheet.append((rows[index], clip))
    try:
        if missing := videos.describe_missing():
            warn_once(missing)
        _check_limit(videos, rows, dataset.max_bad_share)
    except ClipError as error:
        listing.problem = str(error)
    return listing


def _open_all_videos(videos: VideoClips) -> list[ListedRow]:
    """List the rows video by video, so that each file's timestamps are read once."""
    by_video: dict[str, list[int]] = {}
    for index in range(len(videos)):
        by_video.setdefault(videos.get_key(index), []).append(index)
    rows: dict[int, ListedRow] = {}
    with report_phase("opening the videos", len(videos)) as advance:
        for indices in by_video.values():
            videos.open_rows(indices)
            rows.update(_describe_rows(videos, indices))
            advance(len(indices))
    return [rows[index] for index in range(len(videos))]


def _describe_rows(videos: VideoClips, indices: Sequence[int]) -> Iterator[tuple[int, ListedRow]]:
    """Describe the opened rows of one video."""
    read_index = cache(FrameIndex.read_if_needed)
    for index in indices:
        check = videos.checks[index]
        status = classify_row(check, is_held_out=False)
        key, captions = videos.get_key(index), videos.get_captions(index)
        row = ListedRow(videos.get_table_row(index), key, captions, status, check.problem)
        if check.file and row.is_usable and not check.file.rate:
            row.reason = "An image gives a clip of one frame."
        elif check.file and row.is_usable:
            try:
                sampling = videos.get_row_sampling(index)
                if frame_index := read_index(videos.get_video(index)[1]):
                    row.span = frame_index.locate(sampling)
                else:
                    row.span = locate_on_grid(check.file.frames, check.file.rate, sampling)
                row.reason = _explain_range(videos.get_table_range(index), check.is_cut)
                row.reason += _explain_repeats(row.span, sampling.frames)
            except (ClipError, VideoError, OSError) as error:
                row.reject(describe_failure(error))
        yield index, row


def _explain_range(time_range: TimeRange | None, is_cut: bool) -> str:
    if time_range is None:
        return "The whole video is used."
    start, end = (f"{bound:.10g}" for bound in time_range[:2])
    is_open = math.isinf(time_range.end)
    if time_range.in_frames:
        given = f"from frame {start} to {'the end' if is_open else end}"
    else:
        given = f"from {start} s to the end" if is_open else f"from {start} to {end} s"
    if is_cut:
        return f"The whole video is used, because it is already cut to its range {given}."
    return f"The range is {given}."


def _explain_repeats(span: FrameSpan, frames: int) -> str:
    count = (span.last_frame or 0) - (span.first_frame or 0) + 1
    return f" A clip has {frames} frames, so it repeats these {count}." if count < frames else ""


def _decode_some_rows(videos: VideoClips, rows: Sequence[ListedRow], seed: int) -> None:
    """Reject the evenly spaced rows whose first clip is corrupt."""
    usable = [index for index, row in enumerate(rows) if row.is_usable]
    indices = select_evenly(usable, DECODED_ROWS)
    with report_phase("decoding some clips", len(indices)) as advance:
        for index in indices:
            videos.check_row(index, seed)
            if reason := videos.bad.reasons.get(videos.get_clip_name(index)):
                rows[index].reject(reason)
            advance(1)


def _check_limit(videos: VideoClips, rows: Sequence[ListedRow], max_share: float) -> None:
    """Raise the ClipError with which training stops if too many rows are unusable."""
    bad = BadVideoTracker(videos.bad.where, max_share)
    bad.noun, bad.advise = videos.bad.noun, videos.bad.advise
    names = set()
    for index, row in enumerate(rows):
        if row.status is not Status.MISSING:
            names.add(name := videos.get_clip_name(index))
            if row.status is Status.UNUSABLE:
                bad.reasons[name] = row.reason
    bad.check_final_limit(len(names))


def _list_clips(
    plan: DataPlan, videos: VideoClips, rows: Sequence[ListedRow], data_seed: int
) -> ClipList:
    """List the clips among which training chooses the validation clips."""
    if plan.is_decoded_first:  # as in `make_source_holdout`, each decoded video is a candidate
        keys = [rows[index].file for index in list_decoding_order(videos) if rows[index].span]
        holdout = VideoHoldout(lambda: keys, keys.__getitem__, videos.folder, candidates={*keys})
        return ClipList([ANY_SHAPE] * len(keys), holdout=holdout)
    if plan.config.latents is None:
        videos.varies_replacements = True
        return list_uncached_clips(split_videos(videos), data_seed)
    videos.keeps_row_shape = False
    return list_cached_clips(SourceChunks(videos, data_seed, endless=False))
