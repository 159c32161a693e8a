"""Renders a contact sheet of preprocessed training clips."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from PIL import Image

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.data.folder import SHEET_COMMENT
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDatasetConfig
from demo_t2v.training.data.sheet_clips import SheetClip, sample_sheet_clips
from demo_t2v.training.data.sources import derive_epoch_seed, open_clip_source
from demo_t2v.visualization.grids import (
    CAPTION_WIDTH,
    FRAME_HEIGHT,
    GAP,
    make_image_grid,
    sample_thumbnails,
)
from demo_t2v.visualization.labels import fit_labels, wrap_label
from demo_t2v.visualization.text import LINE_HEIGHT, draw_label

_ORIGIN_WIDTH: Final = 220
"""Width in pixels of the column with each clip's row, time and file."""
_MAX_CAPTION_LENGTH: Final = 400
"""More characters than a label can show."""


def write_clip_sheet(config: DenoiserTrainConfig, file: Path) -> list[str]:
    """Save a JPEG contact sheet of up to 12 training clips with their origins and captions.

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
    clips = sample_sheet_clips(source, derive_epoch_seed(dataset.data_seed, 0))
    with atomic_write(file) as partial:
        save_clip_sheet(clips, partial)
    return [clip.caption for clip in clips]


def save_clip_sheet(clips: Sequence[SheetClip], file: Path) -> None:
    """Save one row per clip as a JPEG: its origin, its caption and evenly spaced frames."""
    rows = [
        [_draw_origin(clip.origin), _draw_caption(clip.caption), *sample_thumbnails(clip.frames)]
        for clip in clips
    ]
    sheet = make_image_grid(rows or [[_draw_caption("No row gives a clip.")]], gap=GAP)
    sheet.save(file, "JPEG", quality=90, comment=SHEET_COMMENT)


def _draw_origin(lines: Sequence[str]) -> Image.Image:
    label = Image.new("RGB", (_ORIGIN_WIDTH, FRAME_HEIGHT), "white")
    top = (FRAME_HEIGHT - len(lines) * LINE_HEIGHT) // 2
    for number, line in enumerate(lines):
        (text,) = fit_labels([line], _ORIGIN_WIDTH, 1, ids=["file"])
        label.paste(draw_label(text, _ORIGIN_WIDTH, LINE_HEIGHT), (0, top + number * LINE_HEIGHT))
    return label


def _draw_caption(caption: str) -> Image.Image:
    # `fit_labels` may add a number, which would look like a row's.
    lines = wrap_label(caption[:_MAX_CAPTION_LENGTH], CAPTION_WIDTH)
    return draw_label(" ".join(lines), CAPTION_WIDTH, FRAME_HEIGHT)
