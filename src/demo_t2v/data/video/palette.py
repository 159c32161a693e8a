"""Pictures in 256 colours, as GIF has them, by filters of FFmpeg."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from fractions import Fraction
from itertools import chain

import av


def with_palette(
    pictures: Iterator[av.VideoFrame], palette: av.VideoFrame
) -> Iterator[av.VideoFrame]:
    """The pictures in the colours of the palette, dithered."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, colours = _add_source(graph, first), _add_source(graph, palette)
    quantise, sink = graph.add("paletteuse", "dither=sierra2_4a"), graph.add("buffersink")
    source.link_to(quantise, 0, 0)
    colours.link_to(quantise, 0, 1)
    quantise.link_to(sink)
    graph.configure()
    colours.push(palette)
    colours.push(None)
    for picture in chain([first], pictures, [None]):
        source.push(picture)
        yield from _pull(sink)


def best_palette(pictures: Iterator[av.VideoFrame]) -> av.VideoFrame:
    """The best 256 colours for the pictures."""
    first = next(pictures)
    graph = av.filter.Graph()
    source, sink = _add_source(graph, first), graph.add("buffersink")
    generate = graph.add("palettegen", "reserve_transparent=0")
    source.link_to(generate)
    generate.link_to(sink)
    graph.configure()
    for picture in chain([first], pictures, [None]):
        source.push(picture)
    (palette,) = _pull(sink)
    return palette


def _add_source(graph: av.filter.Graph, picture: av.VideoFrame) -> av.filter.context.FilterContext:
    """An input of a graph for pictures like this one."""
    return graph.add_buffer(
        width=picture.width,
        height=picture.height,
        format=picture.format,
        time_base=picture.time_base or Fraction(1),
    )


def _pull(sink: av.filter.context.FilterContext) -> Iterator[av.VideoFrame]:
    """The pictures that are ready."""
    with suppress(BlockingIOError, EOFError):
        while True:
            picture = sink.pull()
            assert isinstance(picture, av.VideoFrame)
            yield picture
