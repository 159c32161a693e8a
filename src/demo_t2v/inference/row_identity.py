"""Identify the row of a prompt file that generated a video, from the video's record.

A row is identified by its prompt, its ID and its other cells. An image is identified by its
content, so its name may change. `generate` uses this to find the videos that it can keep, and
`evaluate` to find those of a prompt file's current rows.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from demo_t2v.inference.records import join_timeline, normalize_text
from demo_t2v.inference.upgrades import convert_float_id


class RowCells(NamedTuple):
    """The optional values of a row, each None if the row has none. Equal values compare equal."""

    motion: str | None = None
    negative_prompt: str | None = None
    image_hash: str | None = None
    seed: int | None = None


def make_cells(
    motion: str | None, negative_prompt: str | None, image_hash: str | None, seed: int | None
) -> RowCells:
    """Return a row's cells, with one spelling for timelines and line breaks."""
    motion = _normalize_cell(join_timeline(None, motion))
    return RowCells(motion, _normalize_cell(negative_prompt), image_hash, seed)


def read_used_cells(record: Mapping[str, Any]) -> RowCells:
    """Return the values that a video was generated with, from its row or else from the command."""
    keys = ("motion", "negative_prompt", "image_hash", "row_seed")
    return make_cells(*map(record.get, keys))


def read_own_cells(record: Mapping[str, Any]) -> RowCells:
    """Return the values that a video's row gave it, without those that equal the command's."""
    cells, settings = read_used_cells(record), record.get("settings", {})
    motion = join_timeline(settings.get("motion"), settings.get("motion_prompt"))
    if cells.motion == _normalize_cell(motion):
        cells = cells._replace(motion=None)
    if cells.negative_prompt == _normalize_cell(settings.get("negative_prompt")):
        cells = cells._replace(negative_prompt=None)
    if settings.get("image") and record.get("image") == settings["image"]:
        cells = cells._replace(image_hash=None)
    return cells


def list_row_ids(record: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the IDs that a video's row can have today: the recorded one and its upgrade."""
    name = record.get("id", "")
    return name, convert_float_id(name)


def _normalize_cell(value: object) -> str | None:
    return normalize_text(value) if value and isinstance(value, str) else None
