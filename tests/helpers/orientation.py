"""Videos with a display matrix."""

import struct
from pathlib import Path

import numpy as np

from demo_t2v.data.video import write_video


def write_oriented(file: Path, matrix: tuple[int, ...]) -> Path:
    """Write four gray quarters, 30 + 60 * [[0, 1], [2, 3]], with the matrix (a, b, c, d)."""
    corners = np.array([[0, 1], [2, 3]], np.uint8) * 60 + 30
    frame = corners.repeat(16, 0).repeat(32, 1)[..., None].repeat(3, -1)
    write_video(np.stack([frame] * 2), file, 8, "mp4")
    data, (a, b, c, d) = bytearray(file.read_bytes()), matrix
    start = data.index(b"tkhd") + 44
    values = a << 16, b << 16, 0, c << 16, d << 16, 0, 0, 0, 1 << 30
    data[start : start + 36] = struct.pack(">9i", *values)
    file.write_bytes(data)
    return file
