"""What a file of the feature cache was made from, and what changed since."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from demo_t2v.core.atomic_io import digest
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.data.chunks import CAPTIONS, PATHS, Chunks, SourceChunks


class VideoVersions:
    """The videos and captions of a data set, compared with those of a file's metadata.

    A video is the same if its content is, wherever it is and whenever it was copied. Its size and
    time tell that of one that stayed in its folder; otherwise its SHA-256 does.
    """

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = chunks
        source = chunks.source if isinstance(chunks, SourceChunks) else None
        self._folder = source.folder.absolute() if isinstance(source, VideoClips) else Path()
        self._digests: dict[str, str] = {}

    def metadata(self, number: int) -> dict[str, str]:
        """The present videos and captions of a chunk, for the metadata of its files."""
        self._digests.clear()
        versions: dict[str, list[Any]] = {**self._chunks.versions(number)}
        for video in versions.keys() - {CAPTIONS, PATHS}:
            versions[video] = [*versions[video], self._digest(video)]
        return {"videos": json.dumps(versions), "folder": str(self._folder)}

    def changes(
        self, versions: Mapping[str, list[int]], metadata: Mapping[str, str], of_caption: bool
    ) -> list[str] | None:
        """What changed since a chunk's file was written: videos, `CAPTIONS` or `PATHS`.

        `versions` are the chunk's present ones, and `of_caption` says whether the file's features
        depend on captions. None: it has none of the present videos, and may be of use for another
        data set. A video that was removed since is not needed. Earlier releases stored no versions,
        or none of the captions: what they lack is taken as it is.
        """
        stored, present = json.loads(metadata.get("videos", "{}")), {**versions}
        if not stored or not present:
            return []
        captions, paths = (present.pop(key) for key in (CAPTIONS, PATHS))
        stayed = metadata.get("folder", str(self._folder)) == str(self._folder)
        changed = [
            video
            for video, facts in present.items()
            if not self._is_same(video, facts, stored.get(video), stayed)
        ]
        ours = stored.keys() & present.keys() - ({} if stayed else {*changed})
        if present and not ours and stored.keys() - {CAPTIONS, PATHS}:
            return None
        if stored.get(CAPTIONS, captions) != captions:
            if of_caption:
                changed.append(CAPTIONS)
            elif stored.get(PATHS) != paths:
                changed.append(PATHS)
        return changed

    def _is_same(
        self, video: str, facts: Sequence[int], known: Sequence[Any] | None, stayed: bool
    ) -> bool:
        """Whether a video has the content that a file's metadata has facts about."""
        if known is None or known[0] != facts[0]:
            return False
        if stayed and known[1] == facts[1]:
            return True
        return [*known[2:]] == [self._digest(video)]

    def _digest(self, video: str) -> str:
        if video not in self._digests:
            self._digests[video] = digest(find_video(self._folder, video))
        return self._digests[video]
