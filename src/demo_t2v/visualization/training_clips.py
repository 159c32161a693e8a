"""Renders a contact sheet of preprocessed training clips."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.data.folder import SHEET_COMMENT
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDatasetConfig
from demo_t2v.training.data.sources import derive_epoch_seed, open_clip_source
from demo_t2v.visualization.grids import draw_captioned_strips, sample_thumbnails

_ROWS: Final = 12


def write_clip_sheet(config: DenoiserTrainConfig, file: Path) -> list[str]:
    """Save a JPEG contact sheet of up to 12 training clips with their captions.

    The clips are sampled evenly from the first dataset and preprocessed as in training. Nothing is
    written if the dataset is streamed from shards.

    Returns:
        The captions of the clips on the sheet.

    Raises:
        ClipError: If the clips cannot be read.
        ConfigError: If the dataset config is invalid.
        OSError: If the file cannot be written.
    """
    dataset = config.datasets[0]
    if isinstance(dataset, ShardsDatasetConfig):
        return []
    source = open_clip_source(config, dataset)
    seed = derive_epoch_seed(dataset.data_seed, 0)
    indices = get_evenly_spaced_indices(len(source), min(len(source), _ROWS))
    clips = (source.clip(index, seed) for index in indices)
    # The dataset replaces an unreadable video with another clip, which can produce duplicates.
    unique = {(clip.key, clip.caption): clip for clip in clips}
    rows = [(clip.caption, sample_thumbnails(clip.frames)) for clip in unique.values()]
    with atomic_write(file) as partial:
        draw_captioned_strips(rows).save(partial, "JPEG", quality=90, comment=SHEET_COMMENT)
    return [caption for caption, _ in rows]
