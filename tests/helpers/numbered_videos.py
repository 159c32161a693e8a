"""Test videos in which each frame encodes its index as black and white stripes."""

from fractions import Fraction
from pathlib import Path

import av
import numpy as np
from numpy.typing import NDArray

BITS = 8


def picture(number: int, height: int = 64, width: int = 64) -> NDArray[np.uint8]:
    """Draw the bits of `number`, lowest first, as stripes in a centered square on red."""
    frame = np.zeros((height, width, 3), dtype=np.uint8)
    frame[:] = (255, 0, 0)
    side = min(height, width)
    top, left = (height - side) // 2, (width - side) // 2
    stripes = np.repeat([255 * (number >> bit & 1) for bit in range(BITS)], side // BITS)
    frame[top : top + side, left : left + side] = stripes[None, :, None]
    return frame


def numbers(frames: NDArray[np.uint8]) -> list[int]:
    """Decode the index shown in each frame of (F, size, size, 3)."""
    middles = [int((bit + 0.5) * frames.shape[2] / BITS) for bit in range(BITS)]
    bits = frames[:, frames.shape[1] // 2, middles].mean(-1) > 128  # (F, BITS)
    return [int(row @ (1 << np.arange(BITS))) for row in bits]


def write_numbered(
    file: Path,
    total: int,
    rate: int = 30,
    size: tuple[int, int] = (64, 64),
    format: str = "mp4",  # noqa: A002
    codec: str = "libx264",
    rotation: int | None = None,
    pixel: Fraction | None = None,
    **options: str,
) -> Path:
    """Write `total` numbered frames at `rate` fps and return `file`."""
    with av.open(str(file), "w", format=format) as container:
        stream = container.add_stream(codec, rate=rate, options=options)
        stream.height, stream.width = size
        stream.pix_fmt = "yuv420p"
        if pixel:
            stream.codec_context.sample_aspect_ratio = pixel
        if rotation:
            stream.set_display_rotation(rotation)
        for number in range(total):
            frame = av.VideoFrame.from_ndarray(picture(number, *size))
            frame.pts, frame.time_base = number, Fraction(1, rate)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return file


def damage(file: Path, first: int, last: int, intact: float = 0.0, rate: int = 30) -> Path:
    """Corrupt the packets of frames `first` to `last`, keeping the first `intact` fraction."""
    content = bytearray(file.read_bytes())
    with av.open(str(file)) as container:
        for packet in container.demux(video=0):
            if packet.pts is None or packet.pos is None:
                continue
            if first <= round(packet.pts * packet.time_base * rate) <= last:
                begin, end = packet.pos + int(packet.size * intact), packet.pos + packet.size
                content[begin:end] = b"\xff" * (end - begin)
    file.write_bytes(content)
    return file


def write_variable_rate(file: Path) -> Path:
    """Write 50 numbered frames at 10 fps, followed by 100 at 20 fps, and return `file`."""
    ticks = [*range(0, 100, 2), *range(100, 200)]
    options = {"preset": "ultrafast", "g": "10"}
    with av.open(str(file), "w") as container:
        stream = container.add_stream("libx264", rate=20, options=options)
        stream.height, stream.width, stream.pix_fmt = 32, 32, "yuv420p"
        for number, tick in enumerate(ticks):
            frame = av.VideoFrame.from_ndarray(picture(number, 32, 32))
            frame.pts, frame.time_base = tick, Fraction(1, 20)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return file
