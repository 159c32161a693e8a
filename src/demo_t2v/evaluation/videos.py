"""The videos to measure: names, prompts, hashes and frames."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np

from demo_t2v.core.atomic_io import digest
from demo_t2v.data.clips.whole_clips import Frames, read_clip
from demo_t2v.data.folder import VIDEOS, kind, list_files, log_unused
from demo_t2v.data.video import Sampling, VideoError
from demo_t2v.evaluation.errors import EvaluationError, reading
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.inference.grid import is_sheet
from demo_t2v.inference.manifest import read_manifest, settings_of

PICTURE_FPS: Final = 8.0
"""Frames a second of a folder of pictures without a manifest: the default of `generate`."""


@dataclass(frozen=True, eq=False)
class VideoClip:
    """One video to measure. Messages call it `name`; `prompt` is empty where it is not known.

    Clips are equal if they are one object, so that a cache can have them as keys.
    """

    name: str
    frames: Frames
    fps: float
    prompt: str = ""


@dataclass(frozen=True, eq=False)
class VideoSource:
    """A video to measure: a file, a folder of PNG frames, or frames in memory."""

    name: str
    source: Path | Frames
    prompt: str = ""
    id: str = ""
    """Its id in the manifest of `demo-t2v generate`, or else its name without the ending."""
    seed: int | None = None
    """Its seed in the manifest."""
    model: str = ""
    """The hash in the manifest of the model that made it."""
    fps: float = PICTURE_FPS
    """Frames a second of pictures and of frames in memory; other files state their own."""

    @property
    def label(self) -> str:
        """Its path, or the name of frames in memory, for messages."""
        return str(self.source) if isinstance(self.source, Path) else self.name

    @property
    def folder(self) -> Path | None:
        """The folder that `name` is a path in; None for frames in memory."""
        path = self.source
        return path.parents[self.name.count("/")] if isinstance(path, Path) else None

    @cached_property
    def sha256(self) -> str:
        """The hash of its content. Raises OSError."""
        if isinstance(self.source, Path):
            return digest(self.source, "*.[pP][nN][gG]")
        return hashlib.sha256(np.ascontiguousarray(self.source).data).hexdigest()

    def read(self, sampling: Sampling | None = None) -> VideoClip:
        """A clip from its start; None: all frames as they are.

        Raises EvaluationError for a video that does not decode or is too short.
        """
        try:
            frames, fps = read_clip(self.source, sampling, Fraction(self.fps))
        except VideoError as error:
            raise EvaluationError(str(error)) from None
        return VideoClip(self.label, frames, fps, self.prompt)

    def describe(self, clip: VideoClip) -> MeasuredVideo:
        """What results state of the video, and of the clip that was read."""
        frames, height, width, _ = clip.frames.shape
        facts = self.name, self.prompt, self.sha256
        return MeasuredVideo(*facts, frames, height, width, clip.fps, self.seed)


def one_model(videos: Iterable[VideoSource]) -> str:
    """The hash of the model that made all videos; empty if several did, or if it is not known."""
    models = {video.model for video in videos}
    return models.pop() if len(models) == 1 else ""


def check_frames(clip: VideoClip, least: int) -> None:
    """Raise EvaluationError for a video of fewer than `least` frames."""
    if len(clip.frames) < least:
        raise EvaluationError(
            f"{clip.name}: has {len(clip.frames)} frames; this takes at least {least}"
        )


def list_videos(folder: Path, prompts: Mapping[str, str] | None = None) -> list[VideoSource]:
    """The videos of a folder and of folders in it, in the order of their names.

    `folder` may be a single video file. A folder that holds PNG files is a video. The contact sheet
    of a grid is none. Prompts are those of `prompts`, by the file's name without its ending or by
    the id in the manifest that `demo-t2v generate` writes, or else those of the manifest. Raises
    EvaluationError for a folder without videos, and for one that cannot be read.
    """
    with reading(folder):
        return _list(folder, prompts or {})


def _list(folder: Path, prompts: Mapping[str, str]) -> list[VideoSource]:
    if folder.is_dir():
        files = list_files(folder)
    elif kind(folder) == "video" and folder.is_file():
        files, folder = [folder], folder.parent
    else:
        raise EvaluationError(f"{folder}: is no folder of videos")
    found = {file for file in files if kind(file) == "video" and file.is_file()}
    stills = {file for file in files if file.suffix.lower() == ".png" and file.parent != folder}
    stills -= found  # an animated one is a video of its own
    others = {*files} - found - stills
    log_unused(folder, sorted(file for file in others if not is_sheet(file.name)))
    manifests: dict[Path, dict[str, dict[str, Any]]] = {}
    videos = []
    for path in sorted(found | {file.parent for file in stills}):
        if path.parent not in manifests:
            manifests[path.parent] = read_manifest(path.parent)
        manifest = manifests[path.parent]
        if manifest and path.name not in manifest and is_sheet(path.name):
            continue
        entry = manifest.get(path.name, {})
        stem = path.name if path.is_dir() else path.stem
        key = str(entry.get("id", stem))
        prompt = prompts.get(stem, prompts.get(key, entry.get("prompt", "")))
        name, seed = path.relative_to(folder).as_posix(), entry.get("seed")
        fps = settings_of(entry)["fps"] if entry else PICTURE_FPS
        model = entry.get("model_hash", "")
        videos.append(VideoSource(name, path, prompt, key, seed, model, fps))
    if not videos:
        kinds = ", ".join(sorted(ending[1:] for ending in VIDEOS))
        raise EvaluationError(f"{folder}: holds no videos ({kinds}, or folders of png)")
    return videos
