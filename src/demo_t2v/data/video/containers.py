"""Open video containers and filter their packets."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeAlias

import av
from av.container import InputContainer
from av.packet import Packet
from av.stream import Disposition
from packaging.version import Version

from demo_t2v.core.errors import VideoError
from demo_t2v.core.text_files import describe_wrong_format

Packets: TypeAlias = "Iterator[Packet[av.VideoStream]]"
_SPLICE_WINDOW: Final = 3
"""Number of packets before an MPEG-TS splice point that FFmpeg may falsely flag as corrupt."""
_METADATA_OPTIONS: Final[dict[str, Any]] = (
    {"metadata_errors": "replace"} if Version(av.__version__).major < 19 else {}
)
"""Options for reading tags that are not UTF-8. PyAV 19 always accepts such tags."""


@contextmanager
def convert_ffmpeg_errors() -> Iterator[None]:
    """Convert FFmpeg errors to VideoError, unless they are also OSErrors."""
    try:
        yield
    except av.error.FFmpegError as error:
        if isinstance(error, OSError):
            raise
        raise VideoError(f"FFmpeg cannot read this file as a video ({error.strerror}).") from None


def to_ffmpeg_path(file: Path) -> str:
    """Format a path so that FFmpeg does not mistake text before a colon for a protocol."""
    return str(file) if file.is_absolute() else f"./{file}"


def open_video(source: Path | BinaryIO) -> tuple[InputContainer, av.VideoStream]:
    """Open a container and its main video stream (not cover art). Raises VideoError on failure."""
    try:
        file = to_ffmpeg_path(source) if isinstance(source, Path) else source
        container = av.open(file, "r", **_METADATA_OPTIONS)
    except av.error.InvalidDataError:
        if isinstance(source, Path):
            with source.open("rb") as raw:
                if problem := describe_wrong_format(raw.read(100)):
                    raise VideoError(problem) from None
        raise
    stream = _find_main_stream(container)
    if stream and stream.codec_context:
        return container, stream
    container.close()
    if stream:
        raise VideoError(
            "The video is corrupt, or FFmpeg has no decoder for it. Replace it with an intact copy "
            "or export it as H.264."
        )
    raise VideoError("The file has no video stream.")


def is_video_file(file: Path) -> bool:
    """Return whether a file's content is a video, as opposed to a still image or text."""
    # The first few bytes identify the format. By default, FFmpeg would probe 1 MB of any file that
    # it does not recognize.
    options = {"formatprobesize": "4096"}
    try:
        with av.open(
            to_ffmpeg_path(file), "r", container_options=options, **_METADATA_OPTIONS
        ) as container:
            still = container.format.name.endswith(("_pipe", "image2", "tty"))
            return not still and _find_main_stream(container) is not None
    except av.error.FFmpegError:
        return False


def has_side_alpha(stream: av.VideoStream) -> bool:
    """Return True if Matroska stores an alpha channel next to the stream's packets.

    The tag is in upper case if FFmpeg copied it from another file.
    """
    return "1" in (stream.metadata.get("alpha_mode"), stream.metadata.get("ALPHA_MODE"))


def create_decoder(stream: av.VideoStream) -> av.VideoCodecContext:
    """Return a transparency-preserving decoder for the stream.

    FFmpeg's native VP8 and VP9 decoders drop the alpha channel.
    """
    name = {"vp8": "libvpx", "vp9": "libvpx-vp9"}.get(stream.codec_context.name)
    if not name or not has_side_alpha(stream):
        return stream.codec_context
    decoder = av.CodecContext.create(name, "r")
    assert isinstance(decoder, av.VideoCodecContext)
    return decoder


def _find_main_stream(container: InputContainer) -> av.VideoStream | None:
    for stream in (container.streams.best("video"), *container.streams.video):
        if isinstance(stream, av.VideoStream) and not stream.disposition & Disposition.attached_pic:
            return stream
    return None


def drop_truncated_packet(
    packets: Packets,
) -> Packets:
    """Drop the incomplete packet that ends a truncated file. Raises VideoError for any other."""
    is_broken = False
    for packet in packets:
        if packet.is_corrupt:
            is_broken = True
        elif is_broken and packet.size:
            raise VideoError("The video is corrupt: a packet is incomplete.")
        else:
            yield packet


def clear_splice_flags(
    packets: Packets,
) -> Packets:
    """Clear the false corruption flags that FFmpeg sets at MPEG-TS splice points.

    A splice made with `cat` is closely followed by a keyframe, which is rarely the case for real
    corruption. The keyframe is therefore used to tell the two apart.
    """
    waiting: deque[Packet[av.VideoStream]] = deque()
    for packet in packets:
        if packet.is_keyframe:
            for earlier in waiting:
                earlier.is_corrupt = False
        waiting.append(packet)
        if len(waiting) > _SPLICE_WINDOW:
            yield waiting.popleft()
    yield from waiting


def is_displayed(packet: Packet[av.VideoStream]) -> bool:
    """Return True if the packet's frame is displayed rather than hidden by an edit list."""
    has_frame = packet.size > 0 or is_repeat(packet)
    return has_frame and not packet.is_discard and not packet.is_corrupt


def is_repeat(packet: Packet[av.VideoStream]) -> bool:
    """Return True for the empty packet with which Theora repeats the previous frame.

    The packet that flushes the decoder is also empty, but has no timestamp.
    """
    if packet.size or packet.dts is None:
        return False
    return packet.stream.codec_context.name == "theora"
