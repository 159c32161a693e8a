"""Small test videos in many containers and codecs. Each frame displays its index."""

import io
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import av
import numpy as np
from av.stream import Disposition
from av.video.reformatter import VideoReformatter
from PIL import Image

from helpers.numbered_videos import picture

IS_PYAV_16 = av.__version__.startswith("16.")
RATE: Final = 25
TOTAL: Final = 100
HERTZ: Final = 48000
STEADY: Final = tuple(1000 * number // RATE for number in range(TOTAL))
# Variable frame rate: half of the frames fall in the first third of the duration.
VARIABLE: Final = tuple(round(1000 * n / 37.5) for n in range(50)) + tuple(
    round(1333 + 1000 * n / 18.75) for n in range(50)
)


@dataclass(frozen=True)
class Kind:
    """Specifies how a test video is written. Times are in milliseconds."""

    container: str
    codec: str = "libx264"
    pixels: str = "yuv420p"
    size: tuple[int, int] = (64, 64)
    times: tuple[int, ...] = STEADY
    start: int = 0
    """Offset added to all timestamps."""
    hidden: int = 0
    """Number of leading frames with negative timestamps, which an edit list hides."""
    audio: tuple[str, int] | None = None
    """Codec and duration of the audio track."""
    encoder: dict[str, str] = field(default_factory=dict)
    muxer: dict[str, str] = field(default_factory=dict)
    pipe: bool = False
    """Whether the output is unseekable, so that the muxer cannot record the duration."""
    change: Callable[[Path], None] | None = None
    """A modification applied to the finished file."""
    timed: bool = True
    """Whether the file stores presentation timestamps."""


GOP: Final = 40
ENCODERS: Final = {
    "libx264": {"g": str(GOP), "x264-params": "scenecut=0"},
    "libx265": {"x265-params": f"keyint={GOP}:log-level=none:pools=none:frame-threads=1"},
    "libvpx": {"g": str(GOP), "cpu-used": "8", "deadline": "realtime"},
    "libvpx-vp9": {"g": str(GOP), "cpu-used": "8", "deadline": "realtime"},
    "libsvtav1": {"g": str(GOP), "preset": "12"},
}
"""Default options for each encoder, extended by `Kind.encoder`."""
HIDDEN_FRAMES: Final = {"deadline": "good", "auto-alt-ref": "1", "lag-in-frames": "16"}


def _end_early(file: Path) -> None:
    """Make the MP4 edit list end after 95 of the 100 frames."""
    content = bytearray(file.read_bytes())
    at = content.index(b"elst") + 4
    (count,) = struct.unpack_from(">I", content, at + 4)
    assert count == 1
    (timescale,) = struct.unpack_from(">I", content, content.index(b"mvhd") + 4 + 12)
    struct.pack_into(">I", content, at + 8, 95 * timescale // RATE)
    file.write_bytes(content)


def _truncate(file: Path) -> None:
    """Truncate the file, as an interrupted download would."""
    content = file.read_bytes()
    file.write_bytes(content[: len(content) * 31 // 32])


def _drop_start(file: Path) -> None:
    """Drop the start of the stream, as in a recording that joins a broadcast midway."""
    content = file.read_bytes()
    file.write_bytes(content[188 * (len(content) // 188 // 16) :])


KINDS: Final = {
    "mp4 h264, open GOP": Kind("mp4", encoder={"x264-params": "open-gop=1:bframes=8:b-adapt=0"}),
    "mp4 h264, one keyframe": Kind("mp4", encoder={"g": "200"}),
    "mp4 h264, intra refresh": Kind("mp4", encoder={"x264-params": "intra-refresh=1:bframes=0"}),
    "mp4 h264, variable rate": Kind("mp4", times=VARIABLE),
    "mp4 h264, late video and longer audio": Kind("mp4", start=3000, audio=("aac", 9000)),
    "mp4 h264, edit list": Kind("mp4", hidden=15, audio=("aac", 5000)),
    "mp4 h264, edit list ends early": Kind("mp4", change=_end_early),
    "mp4 h264, one fragment": Kind(
        "mp4", encoder={"g": "200"}, muxer={"movflags": "frag_keyframe+empty_moov"}
    ),
    "mp4 h264, fragments and audio": Kind(
        "mp4", start=1000, audio=("aac", 6000), muxer={"movflags": "frag_keyframe+delay_moov"}
    ),
    "mp4 h264, cut off": Kind("mp4", muxer={"movflags": "faststart"}, change=_truncate),
    "mp4 hevc": Kind("mp4", "libx265"),
    "mp4 av1": Kind("mp4", "libsvtav1"),
    "mov prores": Kind("mov", "prores_ks", "yuv422p10le"),
    "mkv h264, variable rate": Kind("matroska", times=VARIABLE),
    "mkv h264, live and audio": Kind(
        "matroska", start=2000, audio=("aac", 7000), muxer={"live": "1"}
    ),
    "mkv h264, piped": Kind("matroska", pipe=True),
    "mkv h264, cut off": Kind("matroska", change=_truncate),
    "mkv mpeg2, B-frames": Kind("matroska", "mpeg2video", encoder={"bf": "2"}),
    "webm vp8, hidden frames": Kind("webm", "libvpx", encoder=HIDDEN_FRAMES),
    "webm vp9, hidden frames": Kind("webm", "libvpx-vp9", encoder=HIDDEN_FRAMES),
    "webm vp9, browser recording": Kind(
        "webm",
        "libvpx-vp9",
        times=VARIABLE,
        start=700,
        encoder={"g": "200"},
        audio=("libopus", 5000),
        pipe=True,
    ),
    "avi mpeg4, B-frames": Kind("avi", "mpeg4", encoder={"bf": "2"}, audio=("libmp3lame", 4000)),
    "avi mpeg4, cut off": Kind("avi", "mpeg4", change=_truncate),
    "avi mjpeg, piped": Kind("avi", "mjpeg", "yuvj420p", pipe=True),
    "avi h264": Kind("avi", timed=False),
    "ts h264, late video and longer audio": Kind("mpegts", start=3000, audio=("aac", 9000)),
    "ts h264, cut off": Kind("mpegts", change=_truncate),
    "ts h264, without its beginning": Kind("mpegts", encoder={"g": "15"}, change=_drop_start),
    "ts mpeg2, B-frames": Kind("mpegts", "mpeg2video", encoder={"bf": "2"}),
    "ts hevc": Kind("mpegts", "libx265"),
    "mpg mpeg1": Kind("mpeg", "mpeg1video", encoder={"bf": "2"}, audio=("mp2", 4000)),
    "vob mpeg2": Kind("vob", "mpeg2video", encoder={"bf": "2"}),
    "flv h264, cut off": Kind("flv", change=_truncate),
    "flv h264, longer audio, piped": Kind("flv", audio=("aac", 6000), pipe=True),
    "flv flv1, no duration": Kind("flv", "flv", muxer={"flvflags": "no_duration_filesize"}),
    "wmv wmv2": Kind("asf", "wmv2", audio=("libmp3lame", 4000)),
    "mxf mpeg2": Kind("mxf", "mpeg2video", encoder={"bf": "2"}),
    "nut mpeg4": Kind("nut", "mpeg4", encoder={"bf": "2"}),
    "rm rv20": Kind("rm", "rv20", size=(96, 128)),
    "ogg vp8, longer audio": Kind("ogg", "libvpx", audio=("libopus", 6000)),
    "ivf vp8": Kind("ivf", "libvpx"),
    "gif": Kind("gif", "gif", "rgb8"),
    "apng": Kind("apng", "apng", "rgb24"),
    "y4m": Kind("yuv4mpegpipe", "wrapped_avframe"),
    "raw h264": Kind("h264", timed=False),
    "raw hevc": Kind("hevc", "libx265", timed=False),
    "raw mpeg2": Kind("mpeg2video", "mpeg2video", encoder={"bf": "2"}),
    "raw av1": Kind("obu", "libsvtav1"),
}


_ENCODED: dict[str, bytes] = {}


def write_kind(file: Path, kind: Kind) -> Path:
    """Write a video as specified by `kind` and return `file`."""
    key = repr(replace(kind, change=None))
    if key not in _ENCODED:
        _ENCODED[key] = _encode(file, kind)
    file.write_bytes(_ENCODED[key])
    if kind.change:
        kind.change(file)
    return file


def _encode(file: Path, kind: Kind) -> bytes:
    pipe = io.BytesIO()
    target: Any = _UnseekableFile(pipe.write) if kind.pipe else str(file)
    with (
        _unchanged_priority(),
        av.open(target, "w", format=kind.container, options=kind.muxer) as container,
    ):
        stream = container.add_stream(
            kind.codec, rate=RATE, options=ENCODERS.get(kind.codec, {"g": str(GOP)}) | kind.encoder
        )
        assert isinstance(stream, av.VideoStream)
        stream.height, stream.width = kind.size
        stream.pix_fmt = kind.pixels
        stream.codec_context.thread_count = 1
        if kind.times is VARIABLE:
            stream.codec_context.time_base = stream.time_base = Fraction(1, 1000)
        sound = kind.audio and container.add_stream(kind.audio[0], rate=HERTZ, layout="stereo")
        packets = _encode_frames(stream, kind)
        if sound and kind.audio:
            packets += silence(sound, kind.audio[1])
        for packet in sorted(packets, key=_decoding_time):
            container.mux(packet)
    return pipe.getvalue() if kind.pipe else file.read_bytes()


@contextmanager
def _unchanged_priority() -> Iterator[None]:
    """Restore the scheduling policy, since SVT-AV1 switches to real-time priority if it can."""
    if not hasattr(os, "sched_getscheduler"):
        yield
        return
    policy, parameter = os.sched_getscheduler(0), os.sched_getparam(0)
    try:
        yield
    finally:
        if os.sched_getscheduler(0) != policy:
            os.sched_setscheduler(0, policy, parameter)


@dataclass
class _UnseekableFile:
    """A file-like object that does not support seeking."""

    write: Callable[[bytes], int]


def _decoding_time(packet: av.Packet) -> Fraction:
    return Fraction(packet.pts if packet.dts is None else packet.dts or 0) * packet.time_base


def _encode_frames(stream: av.VideoStream, kind: Kind) -> list[av.Packet]:
    base = Fraction(1, 1000) if kind.times is VARIABLE else Fraction(1, RATE)
    packets, scaler = [], VideoReformatter()
    threads = {} if IS_PYAV_16 else {"threads": 1}
    for number, time in enumerate(kind.times):
        frame = av.VideoFrame.from_ndarray(picture(number, *kind.size))
        frame = scaler.reformat(frame, format=kind.pixels, **threads)
        frame.pts, frame.time_base = round(Fraction(time + kind.start, 1000) / base), base
        packets += stream.encode(frame)
    packets += stream.encode()
    for packet in packets if kind.hidden else []:
        back = int(Fraction(kind.hidden, RATE) / packet.time_base)
        packet.pts, packet.dts = packet.pts - back, packet.dts - back
    return packets


def silence(stream: av.AudioStream, milliseconds: int) -> list[av.Packet]:
    """Encode the given duration of silence into packets."""
    context = stream.codec_context
    context.open()
    size, form = context.frame_size or 1024, context.format
    shape = (2, size) if form.is_planar else (1, 2 * size)
    samples = np.zeros(shape, dtype="f4" if form.name.startswith("flt") else f"i{form.bytes}")
    packets = []
    for at in range(0, HERTZ * milliseconds // 1000, size):
        frame = av.AudioFrame.from_ndarray(samples, form.name, "stereo")
        frame.sample_rate, frame.pts, frame.time_base = HERTZ, at, Fraction(1, HERTZ)
        packets += stream.encode(frame)
    return packets + stream.encode()


def write_song(file: Path, container: str, codec: str, video: Path | None = None) -> Path:
    """Write a silent audio file with cover art, followed by the stream of `video` if given."""
    cover = io.BytesIO()
    Image.new("RGB", (64, 64), "red").save(cover, "JPEG")
    with ExitStack() as stack:
        song = stack.enter_context(av.open(str(file), "w", format=container))
        packets = silence(song.add_stream(codec, rate=HERTZ, layout="stereo"), 400)
        if container == "matroska":
            song.add_attachment("cover.jpg", "image/jpeg", cover.getvalue())
        else:
            picture = song.add_stream("mjpeg", rate=RATE)
            picture.width, picture.height, picture.pix_fmt = 64, 64, "yuvj420p"
            picture.disposition = Disposition.attached_pic
            packet = av.Packet(cover.getvalue())
            packet.stream, packet.pts, packet.dts, packet.is_keyframe = picture, 0, 0, True
            packet.time_base = Fraction(1, RATE)
            packets.insert(0, packet)
        if video:
            frames = stack.enter_context(av.open(str(video)))
            stream = song.add_stream_from_template(frames.streams.video[0])
            for packet in filter(lambda packet: packet.size, frames.demux(video=0)):
                packet.stream = stream
                packets.append(packet)
        song.start_encoding()
        for packet in packets:
            song.mux(packet)
    return file
