"""Generation results and the per-visitor history."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from demo_t2v.config.inference import get_label
from demo_t2v.core.messages import escape_control_characters, format_count, truncate_text
from demo_t2v.web.request import MAX_QUOTED_CHARS, MOTION_TABS, GenerationRequest

HISTORY_LENGTH: Final = 24
"""Number of results kept per visitor. Older results lose their temporary files."""


@dataclass(frozen=True)
class VideoFiles:
    """The MP4 and GIF files of one video. `gif` is None for the bundled example videos."""

    mp4: Path
    gif: Path | None = None
    saved_names: tuple[str, ...] = ()
    """The video's name in the output folder, followed by the names of a grid's videos."""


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

    @property
    def saved_names(self) -> list[str]:
        """The names of the files that were saved in `request.out`."""
        return [name for video in self.videos for name in video.saved_names]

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
        if self.save_problem:
            parts.append("not saved")
        if request.tab == "compare":
            parts.append("motion branch off" if self.missing else "motion branch off and on")
        elif request.tab == "attention":
            parts.append("attention maps")
        if request.tab in (*MOTION_TABS, "grid"):
            if request.motion_prompt:
                parts.append(f"“{request.motion_prompt}”")
            parts += [
                f"{get_label(name).lower()} {str(value).removesuffix('.0')}"
                for name, value in request.changed_motion_controls.items()
            ]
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

    def delete_files(self) -> None:
        """Delete the files of all results."""
        for result in self.results:
            shutil.rmtree(result.folder, ignore_errors=True)

    def find(self, name: object) -> GenerationResult | None:
        """Return the result whose folder has this name, if it is still in the history."""
        return next((result for result in self.results if result.folder.name == name), None)
