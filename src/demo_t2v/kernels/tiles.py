"""Tile arithmetic. Triton's own versions take microseconds on the host, in every launch."""

from __future__ import annotations


def count_tiles(size: int, tile: int) -> int:
    """Return the number of tiles that cover `size` elements."""
    return (size + tile - 1) // tile


def round_up_to_power_of_2(size: int) -> int:
    """Return the smallest tile size that holds `size` elements."""
    return 1 << (size - 1).bit_length()
