"""Quantize frames to a 256-color GIF palette with FFmpeg filters."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from fractions import Fraction
from itertools import chain

import av


def apply_palette(
    pictures: Iterator[av.VideoFrame], palette: av.VideoFrame
) -> Iterator[av.VideoFrame]:
    """Map the frames to the palette, with dithering."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, colors = _add_source(graph, first), _add_source(graph, palette)
    quantize, sink = graph.add("paletteuse", "dither=sierra2_4a"), graph.add("buffersink")
    source.link_to(quantize, 0, 0)
    colors.link_to(quantize, 0, 1)
    quantize.link_to(sink)
    graph.configure()
    colors.push(palette)
    colors.push(None)
    for frame in chain([first], pictures, [None]):
        source.push(frame)
        yield from _pull_frames(sink)


def compute_palette(pictures: Iterator[av.VideoFrame]) -> av.VideoFrame:
    """Compute the optimal 256-color palette for the frames."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, sink = _add_source(graph, first), graph.add("buffersink")
    generate = graph.add("palettegen", "reserve_transparent=0")
    source.link_to(generate)
    generate.link_to(sink)
    graph.configure()
    for frame in chain([first], pictures, [None]):
        source.push(frame)
    (palette,) = _pull_frames(sink)
    return palette


def _add_source(graph: av.filter.Graph, frame: av.VideoFrame) -> av.filter.context.FilterContext:
    """Add a graph input that matches the size and format of the given frame."""
    return graph.add_buffer(
        width=frame.width,
        height=frame.height,
        format=frame.format,
        time_base=frame.time_base or Fraction(1),
    )


def _pull_frames(sink: av.filter.context.FilterContext) -> Iterator[av.VideoFrame]:
    """Yield the frames that the filter graph has finished."""
    with suppress(BlockingIOError, EOFError):
        while True:
            frame = sink.pull()
            assert isinstance(frame, av.VideoFrame)
            yield frame
