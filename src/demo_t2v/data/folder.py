"""What is in a folder: its videos and pictures, told from everything else that lies there."""

from __future__ import annotations

import logging
import os
import struct
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from PIL import Image

from demo_t2v.core.launch import rank
from demo_t2v.data.file_types import PICTURES as PICTURES
from demo_t2v.data.file_types import TABLES, Kind
from demo_t2v.data.file_types import VIDEOS as VIDEOS
from demo_t2v.data.file_types import has_usual_ending as has_usual_ending
from demo_t2v.data.file_types import kind_by_ending as kind_by_ending
from demo_t2v.data.file_types import without_ending as without_ending
from demo_t2v.data.video.decoding import holds_video
from demo_t2v.data.video.images import is_read_by_pillow

_TEXTS: Final = TABLES | {
    ".caption",
    ".html",
    ".log",
    ".md",
    ".srt",
    ".txt",
    ".vtt",
    ".xml",
    ".yaml",
    ".yml",
}
_DATA: Final = frozenset(
    (".flac", ".gz", ".m4a", ".mp3", ".npy", ".npz", ".pt", ".pth", ".safetensors", ".tar", ".wav")
) | {".zip"}
_FORMATS: Final = frozenset(
    ("AVIF", "BMP", "HEIF", "JPEG", "JPEG2000", "MPO", "PNG", "PPM", "TIFF", "WEBP")
)
"""Pillow's formats of photos. Some others have no mark, so that any data may pass for one."""
_START: Final = 1 << 16
"""Bytes that tell whether a picture is animated; a colour profile may stand before the mark."""
_OF_SYSTEMS: Final = {
    *("#recycle", "#snapshot", "$recycle.bin", "@eadir", "@recycle", "__macosx", "__pycache__"),
    *("desktop.ini", "ehthumbs.db", "icon\r", "lost+found", "system volume information"),
    *("thmbnl", "thumbs.db"),
}
"""Names of files and folders that disks and systems make, in lower case."""
_OF_CAMERAS: Final = (".aae", ".lrf", ".lrv", ".thm")
"""Endings of edits, and of the small copies that action cameras and drones put beside a video."""
_EXAMPLES: Final = 3
"""Files listed in a message."""
_log = logging.getLogger(__name__)


def list_files(folder: Path) -> list[Path]:
    """The files below a folder in the order of their paths, without hidden ones.

    A link to a folder and a folder that cannot be read stand for what they hold. Raises OSError if
    `folder` itself cannot be read.
    """
    found: list[str] = []

    def add_unreadable(error: OSError) -> None:
        if error.filename == str(folder):
            raise error
        found.append(error.filename)

    for parent, folders, files in os.walk(folder, onerror=add_unreadable):
        folders[:] = [name for name in folders if not is_leftover(name)]
        links = [name for name in folders if os.path.islink(f"{parent}/{name}")]  # noqa: PTH114
        names = [*links, *(name for name in files if not is_leftover(name))]
        found += [f"{parent}/{name}" for name in names]
    return sorted(map(Path, found))


def is_leftover(name: str) -> bool:
    """Whether a file or folder is hidden, or made by a system, an office program or a camera."""
    small = name.lower()
    return small.startswith((".", "~$")) or small in _OF_SYSTEMS or small.endswith(_OF_CAMERAS)


def kind(file: Path) -> Kind | None:
    """What a file shows, by its ending or, where that does not tell, by its content.

    An animated picture is a video. None stands for all that is neither.
    """
    if shown := kind_by_ending(file.name):
        return shown
    ending = file.suffix.lower()
    if ending in _TEXTS or ending in _DATA:
        return None
    start = _read_start(file)
    if _is_animated(start):
        return "video"
    if ending in PICTURES:
        return "picture"
    return _identify(file) if b"\0" in start else None  # no text


def find_clips(files: Sequence[Path]) -> list[Path]:
    """The videos and pictures among files, without pictures that are previews of videos.

    Those with usual endings come first: they keep their places in feature caches, whatever else is
    found.
    """
    videos = {file.with_suffix("") for file in files if file.suffix.lower() in VIDEOS}

    def is_clip(file: Path) -> bool:
        if file.suffix.lower() in PICTURES or kind(file) == "picture":
            return file.with_suffix("") not in videos
        return kind(file) == "video"

    return sorted(filter(is_clip, files), key=lambda file: not has_usual_ending(file))


def _read_start(file: Path) -> bytes:
    try:
        if file.is_file():  # a pipe would wait for a writer
            with file.open("rb") as stream:
                return stream.read(_START)
    except OSError:
        pass
    return b""


def _is_animated(start: bytes) -> bool:
    """Whether a PNG, WebP or AVIF with this start has several frames."""
    if start.startswith(b"\x89PNG"):
        *_, frames = start.partition(b"IDAT")[0].partition(b"acTL")
        return int.from_bytes(frames[:4], "big") > 1
    return start[4:12] == b"ftypavis" or (start[8:16] == b"WEBPVP8X" and bool(start[20] & 2))


def _identify(file: Path) -> Kind | None:
    try:
        with Image.open(file) as picture:
            if picture.format in _FORMATS:
                return "picture"
    except (OSError, SyntaxError, ValueError, struct.error, Image.DecompressionBombError):
        pass
    return "video" if not is_read_by_pillow(file) and holds_video(file) else None


def log_unused(folder: Path, files: Sequence[Path]) -> None:
    """Log how many files of a folder are not used, once in a process; texts do not count."""
    names = [str(file.relative_to(folder)) for file in files if file.suffix.lower() not in _TEXTS]
    if names and rank() == 0:
        _log_once(f"{folder}: files that are not used: {len(names):,} ({first_few(names)})")


@cache
def _log_once(line: str) -> None:
    _log.warning("%s", line)


def first_few(names: Sequence[str]) -> str:
    """The first names, for a message."""
    return ", ".join(names[:_EXAMPLES]) + (", ..." if len(names) > _EXAMPLES else "")
