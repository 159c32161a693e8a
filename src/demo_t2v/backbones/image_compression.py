"""Compress an input image like a frame of the videos that the LTX models were trained on."""

from __future__ import annotations

from io import BytesIO

import numpy as np
from PIL import Image


def compress_with_h264(image: Image.Image, crf: int) -> Image.Image:
    """Encode and decode an image as Lightricks' code does. An odd last row or column is cropped."""
    import av  # FFmpeg loads slowly

    height, width = image.height // 2 * 2, image.width // 2 * 2
    pixels = np.asarray(image.convert("RGB").crop((0, 0, width, height)))
    # By default, x264 cuts a frame into one slice per core, which changes its pixels.
    options = {"crf": str(crf), "preset": "veryfast", "x264-params": "threads=1"}
    buffer = BytesIO()
    with av.open(buffer, "w", "mp4") as output:
        stream = output.add_stream("libx264", 1, options)
        assert isinstance(stream, av.VideoStream)
        stream.height, stream.width = height, width
        output.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        output.mux(stream.encode())
    with av.open(BytesIO(buffer.getvalue()), "r") as video:
        return Image.fromarray(next(video.decode(video=0)).to_ndarray(format="rgb24"))
