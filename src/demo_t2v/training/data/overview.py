"""A look at a training's videos before its first step: what they are, and what seems wrong."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.launch import rank
from demo_t2v.data.clips.buckets import VideoMetadata
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import MEASURED, VideoClips
from demo_t2v.data.file_types import kind_by_ending
from demo_t2v.data.folder import first_few
from demo_t2v.training.data.chunks import Chunks, SourceChunks

_log = logging.getLogger(__name__)
_SQUARE: Final = 1.1
"""Width / height up to which a video counts as a square one."""
_NAME: Final = re.compile(r"[\w()-]*[\d_][\w()-]*")
"""A caption of a single word with a digit or an underscore, such as `IMG_0042`."""


def look_at_videos(
    source: ClipSource | Chunks, base: Path | None, samples: int | None = None
) -> None:
    """Log what the videos on disk are, and what seems wrong with them and their captions.

    `base` is the folder of the model that is trained, perhaps with a list of the words that it
    knows. Raises ClipError if all videos are missing, and if so many are bad that a training would
    end that draws `samples` clips (None: one of each video).
    """
    source = source.source if isinstance(source, SourceChunks) else source
    if not isinstance(source, VideoClips):
        return
    missing = source.missing()
    if rank() != 0:
        return
    if missing:
        _log.warning("%s", missing)
    if usable := source.look(len(source) if samples is None else samples):
        captions, files = zip(*usable, strict=True)
        known = Vocabulary.read(base) if base else None
        clips = sum(map(source.pieces_of, files))
        for line in (_describe(files, clips, len(source)), *_doubts(captions, known)):
            _log.warning("%s: %s", source.bad.where, line)


def _describe(files: Sequence[VideoMetadata], clips: int, rows: int) -> str:
    """The numbers of videos, pictures and clips, and the videos' lengths and shapes."""
    videos = [file for file in files if file.rate]
    pictures, parts = len(files) - len(videos), []
    if videos:
        seconds = sorted(float(file.frames / file.rate) for file in videos)
        length = " to ".join(dict.fromkeys(f"{each:.1f}" for each in (seconds[0], seconds[-1])))
        shapes = Counter(map(_shape, videos)).most_common()
        named = ", ".join(f"{count:,} {shape}" for shape, count in shapes)
        parts.append(f"{len(videos):,} video{'s' * (len(videos) > 1)} of {length} s ({named})")
    if pictures:
        parts.append(f"{pictures:,} picture{'s' * (pictures > 1)}")
    among = f"{rows:,} rows, among them " if rows > MEASURED else ""
    return among + " and ".join(parts) + f", in {clips:,} clips" * (clips > len(files))


def _shape(video: VideoMetadata) -> str:
    if video.aspect > _SQUARE:
        return "wide"
    return "portrait" if video.aspect < 1 / _SQUARE else "square"


def _doubts(captions: Sequence[str], known: Vocabulary | None) -> Iterator[str]:
    """A line about captions that look like names of files, and one about unknown words."""
    names = [text for text in captions if kind_by_ending(text) or _NAME.fullmatch(text)]
    examples = first_few([*dict.fromkeys(names)])
    if names:
        looks = "caption looks like the name of a file"
        looks = looks if len(names) == 1 else "captions look like names of files"
        yield f"{len(names):,} {looks}: {examples}"
    unknown = Counter(word for text in captions for word in (known.unknown(text) if known else ()))
    if unknown:
        count = f"{len(unknown):,} word{'s' * (len(unknown) > 1)}"
        words = first_few([word for word, _ in unknown.most_common()])
        yield f"the model never saw {count} of the captions: {words}"
