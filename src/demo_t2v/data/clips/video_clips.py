"""Clips of the videos in a caption table or in a folder."""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.data.clips.bad_videos import MIN_TRIED, BadVideos, reason
from demo_t2v.data.clips.buckets import Buckets, Shape, VideoMetadata
from demo_t2v.data.clips.captions import find_video, read_captions
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.errors import ClipError, VideoError
from demo_t2v.data.folder import first_few, kind, kind_by_ending
from demo_t2v.data.video.decoding import holds_video
from demo_t2v.data.video.images import read_still
from demo_t2v.data.video.reading import sample_video
from demo_t2v.data.video.sampling import Sampling

_MAX_DRAWS: Final = 100_000
"""Rows to be drawn for one clip, since most videos of a table may be missing."""
MEASURED: Final = 500
"""Videos that are opened to describe a data set."""
_LOOKED_AT: Final = 10_000
"""Rows whose files are looked at before a training: on a network disk, looking for millions of
files takes an hour."""


class VideoClips:
    """Clips of the videos in a caption table, or in a folder of both: `clip(index, seed)`.

    The defaults are WebVid's layout: the file is `<videos>/<videoid>.mp4`, the caption is in the
    column `name`. `path_column` is the column of a path below `videos` (`find_video`);
    `page_dir/videoid` joins two columns. `Sampling` describes how clips are cut, `Buckets` their
    other shapes with a `multiple` and `lengths`. A picture is a clip of one frame. With `split`
    several clips show a long video (`pieces`).

    A video that is missing, damaged or too short is skipped: the same (index, seed) draws other
    videos until one is good. `bad` counts and lists skipped videos, in each process separately,
    without missing ones, which `missing` counts. Raises ClipError for an unusable CSV, when more
    than the fraction `max_bad_share` of the videos is bad, and when a hundred in a row are. No file
    stays open.
    """

    def __init__(
        self,
        captions: Path,
        videos: Path,
        *,
        frames: int = Sampling.frames,
        fps: float = Sampling.fps,
        resolution: int = Sampling.resolution,
        path_column: str = "videoid",
        caption_column: str = "name",
        max_bad_share: float = 0.1,
        repeat_frames: bool = False,
        multiple: int = 0,
        lengths: Sequence[int] = (),
        split: bool = False,
    ) -> None:
        self.sampling = Sampling(frames, fps, resolution, repeat_frames)
        self.buckets = Buckets(self.sampling, multiple, lengths)
        self.split = split
        self._looked: dict[int, VideoMetadata] = {}
        """Of the videos that `look` found usable."""
        self._shapes: dict[int, Shape] = {}
        self._pieces: dict[int, int] = {}
        """Of videos with several."""
        self._squares = [Shape(length, resolution, resolution) for length in (frames, 1)]
        """Of videos and of pictures."""
        self.bad = BadVideos(str(captions), max_bad_share)
        self.folder = videos
        if not videos.is_dir():
            raise ClipError(f"{videos}: is no folder of videos")
        self._keys, self._captions = TextList(), TextList()
        for key, caption in read_captions(captions, path_column, caption_column):
            self._keys.append(key)
            self._captions.append(caption)
        if not len(self):
            raise ClipError(f"{captions}: names no videos, it has only a header")
        if len(self) <= _LOOKED_AT:
            self.bad.total = len({self.name(row) for row in range(len(self))})

    def __len__(self) -> int:
        return len(self._keys)

    def video(self, index: int) -> tuple[str, Path, str]:
        """Key, file and caption of a row. Raises ClipError for an empty key or caption."""
        key, caption = self._keys[index], self._captions[index]
        if not key or not caption:
            raise ClipError("has no caption" if key else "has no path")
        return key, find_video(self.folder, key), caption

    def name(self, index: int) -> str:
        """Name of a row in messages."""
        return self._keys[index] or f"row {index + 1}"

    def missing(self) -> str | None:
        """A line that counts the missing videos and names the first; None if there are none.

        Of a long table, rows at equal distances are looked at. Raises ClipError if all are missing.
        """
        rows = self._looked_at(range(len(self)))
        keys = [self._keys[row] for row in rows]
        gone = [key for key in keys if key and not find_video(self.folder, key).is_file()]
        if not gone:
            return None
        videos = "videos" if len(rows) == len(self) else "videos that were looked at"
        count = f"{len(gone):,} of {len(rows):,} {videos} are missing"
        line = f"{self.bad.where}: {count} in {self.folder}: {first_few(gone)}"
        if len(gone) == len(rows):
            raise ClipError(f"{line}; name their folder, and the column of their paths")
        return line

    def versions(self, rows: range) -> dict[str, list[int]]:
        """Size and modification time in seconds of the videos of `rows` that are there, by path.

        Of a long table, rows at equal distances are looked at.
        """
        found = {}
        for row in self._looked_at(rows):
            with suppress(OSError):
                facts = find_video(self.folder, self._keys[row]).stat()
                found[self._keys[row]] = [facts.st_size, int(facts.st_mtime)]
        return found

    def checksum(self, rows: range, captions: bool = True) -> int:
        """A number that differs where the paths of `rows` do, or their captions."""
        columns = (self._keys, self._captions) if captions else (self._keys,)
        texts = [column[row] for row in rows for column in columns]
        return zlib.crc32("\0".join(texts).encode("utf-8", "surrogatepass"))

    def _looked_at(self, rows: range) -> range:
        step = -(-len(self) // _LOOKED_AT)
        return range(-(-rows.start // step) * step, rows.stop, step)

    def look(self, samples: int) -> list[tuple[str, VideoMetadata]]:
        """Captions and measures of usable videos, before a training of `samples` clips.

        Of a long table, rows at equal distances are looked at. `bad.on_bad` gets the others; damage
        within a video is not found. Raises ClipError if the training would end by so many bad ones.
        """
        share = self.bad.max_share if samples >= MIN_TRIED else 1.0
        bad = BadVideos(self.bad.where, share, on_bad=self.bad.on_bad, total=self.bad.total)
        usable = []
        for row in range(0, len(self), -(-len(self) // MEASURED)):
            name = self.name(row)
            try:
                _, file, caption = self.video(row)
                measures = self.buckets.measure(file, with_aspect=True)
                frames = self.buckets.shape_of(measures).frames
                replace(self.sampling, frames=frames).indices(measures.frames, measures.rate, None)
            except FileNotFoundError:
                continue  # `missing` counts it
            except (ClipError, VideoError, OSError) as error:
                bad.count(name)
                bad.add(name, error)
            else:
                bad.count(name)
                self._looked[row] = measures
                usable.append((caption, measures))
        bad.judge()
        return usable

    def of_same_video(self, index: int) -> range:
        """The rows of a row's video: itself."""
        return range(index, index + 1)

    def pieces(self, row: int) -> int:
        """The number of clips that show all of a row's video.

        It is 1 for a video that is at most two clips long, missing or bad, and without `split`.
        """
        if self.split:
            with suppress(ClipError, VideoError, OSError):
                self._measure(row)
        return self._pieces.get(row, 1)

    def _measure(self, row: int) -> None:
        """Find the shape and the number of a row's clips. Raises ClipError, VideoError, OSError."""
        if row not in self._shapes:
            found = self._looked.get(row) or self.buckets.measure(self.video(row)[1])
            self._shapes[row] = self.buckets.shape_of(found)
            if (pieces := self.pieces_of(found)) > 1:
                self._pieces[row] = pieces

    def pieces_of(self, file: VideoMetadata) -> int:
        """The number of clips of a file with these measures."""
        frames = self.buckets.shape_of(file).frames
        whole = replace(self.sampling, frames=frames)
        return whole.pieces(file.frames, file.rate) if self.split else 1

    def shapes(self) -> list[Shape | None]:
        """The shape of each row's clips; None for videos that are missing or bad.

        All files are read if the shapes vary. Raises ClipError when too many are bad.
        """
        if not self.buckets.vary:
            return [self._square(row) for row in range(len(self))]
        for row in range(len(self)):
            name = self.name(row)
            try:
                self._measure(row)
                self.bad.count(name)
            except FileNotFoundError:
                pass  # `missing` counts it
            except (ClipError, VideoError, OSError) as error:
                self.bad.count(name)
                self.bad.add(name, error)
        if not self._shapes:
            raise ClipError(f"{self.bad.where}: no video could be used: {self.bad.examples()}")
        return [self._shapes.get(row) for row in range(len(self))]

    def _square(self, row: int) -> Shape:
        """The shape of a row's clips where all are squares.

        Only files whose names do not tell whether they are pictures are looked at: there may be
        millions of rows.
        """
        key = self._keys[row]
        shown = kind_by_ending(key) if "." in key else "video"
        shown = shown or kind(find_video(self.folder, key))
        return self._squares[shown == "picture"]

    def clip(self, index: int, seed: int, piece: int = 0) -> CaptionedClip:
        """A clip of row `index`, or of another row if it is bad; `seed` is not negative.

        `piece` is the number of the clip where `pieces` has several.
        """
        skipped: list[str] = []
        bad = 0
        shape: Shape | None = None
        for row in self._candidates(index, seed):
            try:
                key, file, caption = self.video(row)
                own = self._shapes.get(row) or (
                    self.buckets.shape(file) if self.buckets.vary else self._square(row)
                )
                shape = shape or own
                if own.frames < shape.frames:
                    continue
                rng = np.random.default_rng([seed, row])
                one = piece if row == index and row in self._pieces else None
                frames = self._cut(file, shape, one, rng)
            except FileNotFoundError as error:
                skipped.append(f"{key}: {reason(error)}")
            except (ClipError, VideoError, OSError) as error:
                self.bad.count(self.name(row))
                skipped.append(self.bad.add(self.name(row), error))
                bad += 1
                if bad == MIN_TRIED:
                    break
            else:
                self.bad.count(key)
                return CaptionedClip(frames, caption, key, tuple(skipped))
        raise ClipError(
            f"{self.bad.where}: none of {len(skipped):,} videos in a row could be used: "
            f"{first_few(list(dict.fromkeys(skipped)))}"
        )

    def _cut(
        self, file: Path, shape: Shape, piece: int | None, rng: np.random.Generator
    ) -> NDArray[np.uint8]:
        """A clip of this shape, from a video or a picture."""
        size = (shape.height, shape.width)
        if shape.frames == 1 and not holds_video(file):  # whatever its ending
            return read_still(file, size)
        sampling = replace(self.sampling, frames=shape.frames, size=size, piece=piece)
        return sample_video(file, sampling, rng)

    def _candidates(self, index: int, seed: int) -> Iterator[int]:
        """Row `index`, then random rows, so that no neighbour of bad rows is used more often."""
        if not 0 <= index < len(self):
            raise IndexError(f"there is no row {index} of {len(self)}")
        yield index
        rng = np.random.default_rng([seed, index, len(self)])
        for _ in range(_MAX_DRAWS // MIN_TRIED):
            yield from rng.integers(len(self), size=MIN_TRIED - 1).tolist()


class TextList:
    """A list of texts in two buffers, which forked processes share without copying."""

    def __init__(self) -> None:
        self._bytes, self._ends = bytearray(), array("q", [0])

    def append(self, text: str) -> None:
        self._bytes += text.encode("utf-8", "surrogatepass")
        self._ends.append(len(self._bytes))

    def __len__(self) -> int:
        return len(self._ends) - 1

    def __getitem__(self, index: int) -> str:
        text = self._bytes[self._ends[index] : self._ends[index + 1]]
        return text.decode("utf-8", "surrogatepass")
