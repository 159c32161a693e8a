"""Find and load the videos to evaluate, with their prompts and hashes."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np

from demo_t2v.core.errors import EvaluationError, VideoError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.data.clips.table_clips import IMAGE_FOLDER_FPS
from demo_t2v.data.clips.whole_clips import Frames, hash_clip, read_clip
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, VIDEO_EXTENSIONS
from demo_t2v.data.folder import (
    find_frame_folders,
    get_media_type,
    is_report_file,
    list_files,
    warn_about_unused_files,
)
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.evaluation.errors import UnreadableVideoError, convert_read_errors
from demo_t2v.evaluation.frame_stream import ClipFrames, read_with_pauses, scan_video
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.inference.grid import is_contact_sheet
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.records import ENCODING, VideoRecord
from demo_t2v.inference.row_identity import read_own_cells

FLOAT32_RETRY: Final = "float32_retry"
"""The manifest setting that marks a benchmark's video that overflowed in half precision."""


@dataclass(frozen=True, eq=False)
class VideoClip:
    """A decoded video. `name` appears in error messages, and `prompt` is empty if unknown.

    Clips compare by identity so that they can serve as cache keys.
    """

    name: str
    frames: Frames
    fps: float
    prompt: str = ""

    @property
    def stream(self) -> ClipFrames:
        """The frames for reading in order. Unlike `frames`, this never loads a long video whole."""
        return self.frames


class StreamedClip(VideoClip):
    """A clip whose frames are loaded into one array only if a metric reads `frames`."""

    _stream: ClipFrames

    def __init__(self, name: str, frames: ClipFrames, fps: float, prompt: str = "") -> None:
        vars(self).update(name=name, _stream=frames, fps=fps, prompt=prompt)

    @property
    def stream(self) -> ClipFrames:
        return self._stream

    @cached_property
    def frames(self) -> Frames:
        """All frames (F, H, W, 3)."""
        stream = self._stream
        return stream if isinstance(stream, np.ndarray) else np.stack([*stream])


@dataclass(frozen=True, eq=False)
class VideoSource:
    """A video to evaluate: a file, a folder of frames, or an array of frames."""

    name: str
    source: Path | Frames
    prompt: str = ""
    id: str = ""
    """ID from the `demo-t2v generate` manifest, or else the file name without its extension."""
    seed: int | None = None
    """Seed recorded in the manifest."""
    model: str = ""
    """Model hash recorded in the manifest."""
    fps: float = IMAGE_FOLDER_FPS
    """Frame rate for image folders and arrays. Video files use their stored frame rate."""
    encoding: str = ""
    """Encoding recorded in the manifest of a benchmark."""
    record: Mapping[str, Any] = field(default_factory=dict)
    """The video's manifest record, if it has one."""

    @property
    def label(self) -> str:
        """The name shown in error messages: the path, or `name` for in-memory frames."""
        return str(self.source) if isinstance(self.source, Path) else self.name

    @property
    def folder(self) -> Path | None:
        """The folder that `name` is relative to, or None for in-memory frames."""
        path = self.source
        return path.parents[self.name.count("/")] if isinstance(path, Path) else None

    @property
    def is_generated(self) -> bool:
        """Whether the video has a complete record that `demo-t2v generate` wrote."""
        has_hashes = self.record.keys() >= {"model_hash", "settings_hash"}
        return has_hashes and "format" in self.record.get("settings", {})

    @property
    def own_motion(self) -> str | None:
        """The motion prompt of the video's row, or None if it has none or only the command's."""
        return read_own_cells(self.record).motion

    @cached_property
    def sha256(self) -> str:
        """The SHA-256 of the video's content. Raises OSError if the file is unreadable."""
        if isinstance(self.source, Path):
            return hash_clip(self.source)
        return hashlib.sha256(np.ascontiguousarray(self.source).data).hexdigest()

    def read(self, sampling: ClipSamplingConfig | None = None) -> VideoClip:
        """Decode a clip from the start of the video, or the whole video if `sampling` is None.

        Raises EvaluationError if the video cannot be decoded or is too short.
        """
        try:
            frames, fps = self._read_frames(sampling)
        except VideoError as error:
            raise UnreadableVideoError(str(error)) from None
        return StreamedClip(self.label, frames, fps, self.prompt)

    def _read_frames(self, sampling: ClipSamplingConfig | None) -> tuple[ClipFrames, float]:
        if isinstance(self.source, Path) and self.source.is_file():
            return read_with_pauses(self.source, sampling)
        if isinstance(self.source, Path) and sampling is None:
            return scan_video(self.source)[0], float(self.fps)
        return read_clip(self.source, sampling, Fraction(self.fps))

    def build_metadata(self, clip: VideoClip) -> MeasuredVideo:
        """Build the metadata to record in the results for this video and its decoded clip."""
        frames, height, width, _ = clip.stream.shape
        metadata = self.name, self.prompt, self.sha256
        return MeasuredVideo(*metadata, frames, height, width, clip.fps, self.seed, self.own_motion)


def find_common_model(videos: Iterable[VideoSource]) -> str:
    """Return the hash of the model that generated all the videos.

    Returns "" if the model is unknown or the videos come from different models.
    """
    models = {video.model for video in videos}
    return models.pop() if len(models) == 1 else ""


def build_encoding_settings(encodings: Iterable[str]) -> dict[str, str]:
    """Build the result setting that lists the videos' encodings, or {} if none is recorded."""
    names = sorted(set(encodings))
    return {ENCODING: " and ".join(name or "default" for name in names)} if any(names) else {}


def check_min_frames(clip: VideoClip, least: int) -> None:
    """Raise EvaluationError if the clip has fewer than `least` frames."""
    if len(clip.stream) < least:
        raise EvaluationError(
            f"{clip.name} is too short. Evaluation requires at least {least} frames, but got "
            f"{len(clip.stream)}."
        )


def list_videos(folder: Path) -> list[VideoSource]:
    """List the videos in a folder recursively, sorted by name.

    A subfolder of frames counts as one video. Preview images and tiled videos are skipped.
    `folder` may also be a single video: a file, or a folder of numbered frames. Prompts come from
    the `demo-t2v generate` manifest.

    Raises:
        EvaluationError: If the folder is unreadable or contains no videos.
    """
    with convert_read_errors(folder):
        return _scan_folder(folder)


def _scan_folder(folder: Path) -> list[VideoSource]:
    if folder.is_dir():
        files = [file for file in list_files(folder) if not is_report_file(file)]
    elif get_media_type(folder) == "video" and folder.is_file():
        files, folder = [folder], folder.parent
    else:
        raise EvaluationError(f"{folder} is not a folder of videos or a video file.")
    video_files = {file for file in files if get_media_type(file) == "video" and file.is_file()}
    frame_folders = find_frame_folders(folder, files, video_files)
    if not video_files and not frame_folders:  # single frames are later reported as too short
        frame_folders = {file.parent for file in files if file.suffix.lower() == ".png"} - {folder}
    if not video_files and not frame_folders and _are_numbered_frames(folder, files):
        clip = folder if folder.name not in ("", "..") else folder.resolve()
        files, frame_folders, folder = [], {clip}, clip.parent
    others = {file for file in files if file.parent not in frame_folders} - video_files
    others -= {video.with_suffix(".webp") for video in video_files}  # the web UI's figures
    warn_about_unused_files(
        folder, sort_paths(file for file in others if not is_contact_sheet(file.name))
    )
    manifests: dict[Path, dict[str, VideoRecord]] = {}
    videos = []
    for path in sort_paths(video_files | frame_folders):
        if path.parent not in manifests:
            manifests[path.parent] = read_manifest(path.parent)
        manifest = manifests[path.parent]
        if manifest and path.name not in manifest and is_contact_sheet(path.name):
            continue
        entry = manifest.get(path.name, {})
        stem = path.name if path.is_dir() else path.stem
        key = str(entry.get("id", stem))
        prompt = entry.get("prompt", "")
        name, seed = path.relative_to(folder).as_posix(), entry.get("seed")
        model = entry.get("model_hash", "")
        fps, encoding = _read_rate_and_encoding(entry)
        videos.append(VideoSource(name, path, prompt, key, seed, model, fps, encoding, entry))
    if not videos:
        extensions = ", ".join(sorted(extension[1:] for extension in VIDEO_EXTENSIONS))
        raise EvaluationError(
            f"{folder} contains no videos. Expected video files ({extensions}) or folders of "
            "frames."
        )
    return videos


def _are_numbered_frames(folder: Path, files: Sequence[Path]) -> bool:
    """Return True if the images in `folder` differ only in a number, and have no captions."""
    own = [file for file in files if file.parent == folder]
    images = [file for file in own if file.suffix.lower() in IMAGE_EXTENSIONS]
    patterns = {re.sub(r"\d+", "0", file.name) for file in images}
    has_captions = not {*own}.isdisjoint(file.with_suffix(".txt") for file in images)
    return len(images) > 1 and len(patterns) == 1 and not has_captions


def _read_rate_and_encoding(entry: Mapping[str, Any]) -> tuple[float, str]:
    """Return a record's frame rate and encoding, with defaults for values that are unusable."""
    settings = entry.get("settings", entry)  # other tools do not nest their settings
    encoding = settings.get(ENCODING)
    try:
        fps = float(Fraction(str(settings.get("fps"))))  # also reads FFmpeg's "30000/1001"
    except (ValueError, ArithmeticError):
        fps = 0
    return fps if fps > 0 else IMAGE_FOLDER_FPS, encoding if isinstance(encoding, str) else ""
