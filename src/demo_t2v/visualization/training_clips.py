"""A picture of what a training sees."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.data.clips.whole_clips import spread_indices
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDataset
from demo_t2v.training.data.sources import epoch_seed, open_source
from demo_t2v.visualization.grids import CAPTION, frame_cells, labelled_grid

_ROWS: Final = 12


def write_clip_sheet(config: DenoiserTrainConfig, file: Path) -> None:
    """Write a JPEG with a row for each of up to twelve clips: its caption, then its frames.

    They are cut as for the training, from videos that are evenly spread over the first data set. A
    stream of shards has no picture. Raises ClipError, ConfigError, OSError.
    """
    dataset = config.datasets[0]
    if isinstance(dataset, ShardsDataset):
        return
    source = open_source(config, dataset)
    seed = epoch_seed(dataset.data_seed, 0)
    numbers = spread_indices(len(source), min(len(source), _ROWS))
    clips = (source.clip(number, seed) for number in numbers)
    shown = {(clip.key, clip.caption): clip for clip in clips}  # others replace bad videos
    rows = [(clip.caption, frame_cells(clip.frames)) for clip in shown.values()]
    with atomic_write(file) as partial:
        labelled_grid(rows, label_width=CAPTION).save(partial, "JPEG", quality=90)
