"""Warnings about videos that would count twice in the scores."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.evaluation.videos import VideoClip, VideoSource


class CopyFinder:
    """Finds videos with identical frames, and videos that are saved in several formats."""

    def __init__(self) -> None:
        self._originals: defaultdict[bytes, dict[str, str]] = defaultdict(dict)
        """For each hash of frames, the name of the first video with each prompt."""
        self._copies: list[str] = []
        self._first_formats: dict[str, str] = {}
        """For each path without its extension, the name of the first video."""
        self._other_formats: list[str] = []

    def add(self, clip: VideoClip) -> None:
        """Record a clip. Equal videos for different prompts are the model's fault, not copies."""
        digest = hashlib.sha256(np.ascontiguousarray(clip.frames).data).digest()
        by_prompt = self._originals[digest]
        prompts = (clip.prompt, "") if clip.prompt else by_prompt
        original = next((by_prompt[prompt] for prompt in prompts if prompt in by_prompt), None)
        first_format = self._first_formats.setdefault(strip_media_extension(clip.name), clip.name)
        if original is not None:
            self._copies.append(f"{clip.name} equals {original}")
            return
        by_prompt[clip.prompt] = clip.name
        if first_format != clip.name:
            self._other_formats.append(f"{first_format} and {clip.name}")

    def warn(self, folder: Path) -> None:
        """Warn if any of the recorded clips, which come from `folder`, is a copy of another."""
        if self._copies:
            warn_once(
                f"{folder} has videos whose scored frames are identical "
                f"({format_examples(self._copies)}). Copies ({len(self._copies):,} in all) count "
                "as further videos, which can bias the scores and make intervals and p-values too "
                "small. Move any copies out of the folder."
            )
        if self._other_formats:
            warn_once(
                f"{folder} has videos whose names differ only in their extensions "
                f"({format_examples(self._other_formats)}). Copies in another format "
                f"({len(self._other_formats):,} in all) count as further videos, which can bias "
                "the scores and make intervals and p-values too small. Keep only one format of "
                "each video in the folder."
            )


def warn_about_overlap(
    folder: Path, files: Iterable[Path], real_folder: Path, real: Sequence[VideoSource]
) -> None:
    """Warn if any of the generated `files` is also a real video, unless the folders are equal."""
    if folder.exists() and folder.samefile(real_folder):
        return
    real_files = {Path(video.label).resolve() for video in real}
    if shared := [str(file) for file in files if file.resolve() in real_files]:
        warn_once(
            f"{folder} and {real_folder} overlap, so some videos count as both generated and real "
            f"({len(shared):,} in all: {format_examples(shared)}). This distorts the scores, and "
            "makes FID, KID and FVD too low. Keep the real videos in a separate folder."
        )
