"""Change the packets of a test video without re-encoding it."""

from collections.abc import Callable
from fractions import Fraction
from itertools import pairwise
from pathlib import Path

import av

from helpers.video_kinds import RATE, Kind, write_kind

Packets = list[av.Packet]
Edit = Callable[[Packets], Packets]
VOP = b"\0\0\1\xb6"
"""Start code of an MPEG-4 frame."""
XVID = Kind("avi", "mpeg4", encoder={"bf": "2", "g": "18", "sc_threshold": "1000000000"})


def remux(file: Path, container: str, *edits: Edit) -> Path:
    """Copy a video's packets into another container, in place, after applying `edits`."""
    copy = file.with_name("remuxed")
    with av.open(str(file)) as source, av.open(str(copy), "w", format=container) as target:
        stream = target.add_stream_from_template(source.streams.video[0], opaque=True)
        stream.time_base = Fraction(1, RATE)
        packets = [packet for packet in source.demux(video=0) if packet.size]
        for edit in edits:
            packets = edit(packets)
        for packet in packets:
            packet.stream = stream
            target.mux(packet)
    return copy.replace(file)


def retime(time: Callable[[int], int] = int) -> Edit:
    """Show packet n at `time(n)` frame intervals. The default is the decode order, as in AVI."""

    def edit(packets: Packets) -> Packets:
        times = [time(number) for number in range(len(packets))]
        for number, packet in enumerate(packets):
            packet.time_base, packet.duration = Fraction(1, RATE), 1
            packet.pts, packet.dts = times[number], min(times[number:])
        return packets

    return edit


def join(keyframe: int, overlap: float, gap: int = 1) -> Edit:
    """Start a keyframe `overlap` frames early, and keep decode times `gap` apart, like FFmpeg."""

    def edit(packets: Packets) -> Packets:
        first = [number for number, packet in enumerate(packets) if packet.is_keyframe][keyframe]
        for previous, packet in pairwise(packets[first - 1 :]):
            shift = round(overlap / RATE / packet.time_base)
            packet.dts = max(packet.dts - shift, previous.dts + gap)
            packet.pts = max(packet.pts - shift, packet.dts)
        return packets

    return edit


def write_joined(file: Path) -> Path:
    """Write an MP4 with B-frames in which a few timestamps overlap."""
    return remux(write_kind(file, Kind("mp4")), "mp4", join(2, 5))


def cut_start(packets: Packets) -> Packets:
    """Start at the second keyframe, as `ffmpeg -ss ... -c copy` does."""
    keyframes = [number for number, packet in enumerate(packets) if packet.is_keyframe]
    return packets[keyframes[1] :]


def cut_end(packets: Packets) -> Packets:
    """Stop before the last B-frames, which leaves a gap in the timestamps."""
    ends = [n for n in range(1, len(packets)) if packets[n].pts < packets[n - 1].pts]
    return packets[: ends[-2]]


def pack(packets: Packets) -> Packets:
    """Move each group's first B-frame into the previous packet, and add a placeholder frame.

    The placeholder of a keyframe is marked as a keyframe, as in files that FFmpeg has copied.
    """
    groups: list[Packets] = []
    for packet in packets:
        if bytes(packet).partition(VOP)[2][0] >> 6 != 2:  # not a B-frame
            groups.append([])
        groups[-1].append(packet)
    packed = []
    for anchor, *others in groups:
        content = bytes(anchor)
        if anchor.is_keyframe:
            content = content.replace(VOP, b"\0\0\1\xb2DivX503b1393p" + VOP)
        packed.append(_make_packet(content + b"".join(map(bytes, others[:1])), anchor.is_keyframe))
        if others:
            packed += [*others[1:], _make_packet(_make_placeholder(content), anchor.is_keyframe)]
    return packed


def add_empty_keyframe(packets: Packets) -> Packets:
    """Make the second packet a keyframe without an image, as in HMDB51."""
    return [packets[0], _make_packet(b"\x7f", True), *packets[1:]]


def write_packed(file: Path) -> Path:
    """Write an Xvid AVI with packed B-frames, as in UCF-101."""
    return remux(write_kind(file, XVID), "avi", pack, retime())


def _make_packet(content: bytes, is_keyframe: bool) -> av.Packet:
    packet = av.Packet(content)
    packet.is_keyframe = is_keyframe
    return packet


def _make_placeholder(frame: bytes) -> bytes:
    """Return an uncoded P-frame with the time of `frame`."""
    header = f"{int.from_bytes(frame.partition(VOP)[2][:4]):032b}"
    time = header[2 : header.index("0", 2) + 3 + (RATE - 1).bit_length()]
    bits = f"01{time}00"
    bits += "1" * (-len(bits) % 8)
    return VOP + int(bits, 2).to_bytes(len(bits) // 8)
