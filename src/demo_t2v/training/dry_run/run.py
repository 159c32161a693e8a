"""List the datasets of a training stage, and mark the rows that validation takes away."""

from __future__ import annotations

from collections.abc import Sequence

from demo_t2v.core.errors import ClipError, ConfigError
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.summary import Status
from demo_t2v.training.config import FolderDatasetConfig, ShardsDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data.holdout import hold_out_clips
from demo_t2v.training.data.samples import check_uncached_options
from demo_t2v.training.dry_run.listing import Listing
from demo_t2v.training.dry_run.other_rows import list_shard_rows, list_source_rows
from demo_t2v.training.dry_run.plans import DataPlan
from demo_t2v.training.dry_run.video_rows import list_video_rows


def list_datasets(plan: DataPlan) -> list[Listing]:
    """List each dataset of a plan, even if training would stop for its unusable rows.

    Raises:
        UserError: If the options contradict each other, or a dataset's captions cannot be read.
    """
    if plan.config.latents is None and not plan.is_decoded_first:
        check_uncached_options(plan.config)
    listings = []
    for config in plan.config.split_by_dataset():
        match dataset := config.datasets[0]:
            case FolderDatasetConfig() | WebvidDatasetConfig():
                listing = list_video_rows(plan, dataset)
            case ShardsDatasetConfig():
                listing = list_shard_rows(config, dataset)
            case _:
                listing = list_source_rows(config)
        if plan.stage:
            listing.name += f" in stage {plan.stage}"
        listings.append(listing)
    if count := plan.config.validation_clips:
        try:
            with report_phase("choosing the validation clips"):
                _mark_held_out_rows(listings, count)
        except (ClipError, ConfigError) as error:
            if not any(listing.problem for listing in listings):
                listings[0].problem = str(error)
    return listings


def _mark_held_out_rows(listings: Sequence[Listing], count: int) -> None:
    datasets = [listing.list_clips() for listing in listings]
    remaining, _ = hold_out_clips(datasets, count)
    for listing, clips, shapes in zip(listings, datasets, remaining, strict=True):
        for row in listing.rows:
            if row.clip is None:
                is_held_out = row.file in clips.held_out_videos
            else:
                is_held_out = shapes[row.clip] is None
            if is_held_out and row.is_usable:
                row.status = Status.HELD_OUT
                row.reason = f"`validation_clips` holds out this video. {row.reason}".strip()
    rows = (row for listing in listings for row in listing.rows)
    if not any(row.is_usable and row.status is not Status.HELD_OUT for row in rows):
        raise ConfigError("`validation_clips` leaves no usable row. Reduce it or add more videos.")
