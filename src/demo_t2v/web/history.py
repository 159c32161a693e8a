"""Generation results and the per-visitor history."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.inference import get_label
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import escape_control_characters, format_count, truncate_text
from demo_t2v.web.request import (
    ADVANCED_FIELDS,
    BASIC_FIELDS,
    MAX_QUOTED_CHARS,
    MOTION_TABS,
    GenerationRequest,
    get_option_key,
)
from demo_t2v.web.saving import SavedFile

HISTORY_LENGTH: Final = 24
"""Number of results kept per visitor. Older results lose their temporary files."""
_COMPARED_FIELDS: Final = tuple(
    name
    for name in (*BASIC_FIELDS, *ADVANCED_FIELDS)
    if name not in ("seed", "num_inference_steps")
)
"""The settings that a caption names only if they tell results apart."""


@dataclass(frozen=True)
class VideoFiles:
    """The MP4 and GIF files of one video. `gif` is None for the bundled example videos."""

    mp4: Path
    gif: Path | None = None
    saved: tuple[SavedFile, ...] = ()
    """The video's file in the output folder, followed by the files of a grid's videos."""


@dataclass(frozen=True)
class GenerationResult:
    """The output of a request, stored in its own temporary `folder`."""

    request: GenerationRequest
    folder: Path
    videos: tuple[VideoFiles, ...]
    picture: Path | None
    """The optical flow figure (Compare tab) or the attention figure (Attention maps tab)."""
    command: str
    """Shell commands that reproduce the videos."""
    seconds: float
    save_problem: str = ""
    """Why the videos could not be saved to `request.out`, if saving failed."""
    missing: int = 0
    """The number of videos that were not generated, because the request was stopped."""
    saved_picture: SavedFile | None = None

    @property
    def saved_files(self) -> list[SavedFile]:
        """The files that were saved in `request.out`."""
        videos = [file for video in self.videos for file in video.saved]
        return [*videos, self.saved_picture] if self.saved_picture else videos

    @property
    def is_saved(self) -> bool:
        """True if all files were saved, and none has been deleted or replaced since."""
        files = self.saved_files
        return bool(files) and not self.save_problem and all(file.is_intact for file in files)

    @property
    def files(self) -> list[Path]:
        """The temporary files that the page shows or offers for download."""
        files = [file for video in self.videos for file in (video.mp4, video.gif)]
        return [file for file in (*files, self.picture) if file is not None]

    @property
    def files_exist(self) -> bool:
        """True if all files still exist. The server deletes files after one day."""
        return all(file.exists() for file in self.files)

    @property
    def caption(self) -> str:
        """A one-line summary of the prompt and the main settings."""
        request, steps = self.request, self.request.options["num_inference_steps"]
        prompt = truncate_text(request.prompt, MAX_QUOTED_CHARS)
        parts = [prompt, f"seed {request.seed}", format_count(steps, "step")]
        if request.model:
            parts.insert(1, request.model)
        if self.missing:
            parts.append("stopped")
        if request.out and not self.is_saved:
            parts.append("not saved")
        if request.tab == "compare":
            parts.append("motion branch off" if self.missing else "motion branch off and on")
        elif request.tab == "attention":
            parts.append("attention maps")
        if request.tab in (*MOTION_TABS, "grid"):
            if request.motion_prompt:
                parts.append(f"“{request.motion_prompt}”")
            parts += _format_options(request.changed_motion_controls)
        return escape_control_characters(" · ".join(parts).replace("\n", " / "))


@dataclass(frozen=True)
class History:
    """An immutable list of one visitor's results, newest first."""

    results: tuple[GenerationResult, ...] = ()

    def add(self, result: GenerationResult) -> History:
        """Return a new history that starts with `result`.

        If the history exceeds `HISTORY_LENGTH`, the oldest results and their files are deleted.
        """
        results = (result, *self.results)
        History(results[HISTORY_LENGTH:]).delete_files()
        return History(results[:HISTORY_LENGTH])

    def get_caption(self, result: GenerationResult) -> str:
        """Return a result's caption, with the settings that differ among results of its prompt."""
        request = result.request
        others = [
            other.request.options
            for other in self.results
            if (other.request.prompt, other.request.model) == (request.prompt, request.model)
        ]
        differences = {
            name: request.options.get(name)
            for name in _COMPARED_FIELDS
            if any(options.get(name) != request.options.get(name) for options in others)
        }
        return " · ".join([result.caption, *_format_options(differences)])

    def delete_files(self) -> None:
        """Delete the files of all results."""
        for result in self.results:
            shutil.rmtree(result.folder, ignore_errors=True)

    def find(self, name: object) -> GenerationResult | None:
        """Return the result whose folder has this name, if it is still in the history."""
        return next((result for result in self.results if result.folder.name == name), None)


def _format_options(options: Mapping[str, Any]) -> list[str]:
    """Format each option that has a value, such as `guidance 3`."""
    return [
        f"{get_label(get_option_key(name)).lower()} {_format_value(name, value)}"
        for name, value in options.items()
        if value is not None
    ]


def _format_value(name: str, value: Any) -> str:
    if name == "image":  # different uploads can have the same name
        return f"{escape_control_characters(Path(value).name)} ({compute_short_hash(value)[:4]})"
    numbers = value if isinstance(value, tuple) else (value,)
    return "-".join(str(number).removesuffix(".0") for number in numbers)
