"""Output folders: the names of the videos, and the videos that are missing.

An output folder has `<id>-<slug of prompt>-<repeat>.<format>` and `manifest.jsonl`, to which one
JSON object a line is appended for each finished file.

The last line about a file says how it was made. A video is finished if its file has the hash of
this line, and if prompt, seed, model and settings are the same. Finished videos are not made again.
Damaged files are, and so are files without a line, which a stopped machine may leave.

If the name belongs to a video with another seed, the new name has the seed in it. If it belongs to
another prompt, as `a frog` and `A frog!` have one name, the new name has a hash in it. If it
belongs to another model or other settings, an error says so: `overwrite` replaces the file.

Several commands may write into one folder at once. A name that was free when a command began
belongs to the first video that is finished; the next one has its seed or a hash in its name.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from demo_t2v.core.atomic_io import (
    FRAMES,
    append_line,
    check_folder,
    digest,
    make_folder,
    remove_abandoned,
    rename,
    rename_to_new,
    sync_all,
    temporary_path,
    unique_suffix,
)
from demo_t2v.core.errors import UserError
from demo_t2v.core.file_names import short_hash
from demo_t2v.core.file_names import slug as slug
from demo_t2v.core.messages import quoted
from demo_t2v.inference.jobs import Job, motion_text
from demo_t2v.inference.manifest import (
    MANIFEST,
    Manifest,
    open_manifest,
    settings_of,
)

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

_ID_LENGTH: Final = 40
_SLUG_LENGTH: Final = 60
_log = logging.getLogger(__name__)


def file_name(job: Job, format: str) -> str:  # noqa: A002
    """The job's file name, safe on every file system. For png it is the name of a folder."""
    return _stem(job) + _ending(format)


def _stem(job: Job) -> str:
    return f"{slug(job.id, _ID_LENGTH)}-{slug(job.prompt, _SLUG_LENGTH)}-{job.repeat}"


def _ending(format: str) -> str:  # noqa: A002
    return "" if format == "png" else f".{format}"


@dataclass(frozen=True)
class OutputFolder:
    """One folder of videos made by one model with one set of settings.

    `settings` is what shapes the videos, JSON values only: `fps`, `format`, `height` and
    `width` in pixels and any others. A `dtype` of "auto" fits every precision.
    `model_hash` tells a model's weights from others of the same name.
    """

    path: Path
    model: str
    settings: Mapping[str, Any]
    model_hash: str = ""
    names: dict[Job, str] = field(default_factory=dict)
    """The file names of jobs, where they are not the usual ones."""
    new: dict[Job, bool] = field(default_factory=dict)
    """Jobs for which `missing` found no video, and whether a file without a line had their name."""

    def with_settings(self, **settings: Any) -> Self:
        """The same folder, for videos whose settings differ in these."""
        return replace(self, settings={**self.settings, **settings})

    def file(self, job: Job) -> Path:
        """The path of the job's video."""
        return self.path / (self.names.get(job) or file_name(job, self.settings["format"]))

    def entries(self) -> Iterable[Mapping[str, Any]]:
        """The last entry of the manifest on each file."""
        self._fetch_manifest()
        with open_manifest(self.path) as manifest:
            return [*manifest.entries()]

    def missing(self, jobs: Sequence[Job], overwrite: bool = False) -> list[Job]:
        """The jobs that are still to be made; all of them with `overwrite`.

        Fills in `names` and `new`.

        Raises UserError when two jobs want the same file, or when a file is there that was
        made by another model or with other settings (unless `overwrite`).
        """
        missing: list[Job] = []
        taken: dict[str, Job] = {}
        files = self._files()  # before the manifest: other commands may finish videos meanwhile
        self._fetch_manifest()
        with open_manifest(self.path) as manifest:
            for job in dict.fromkeys(jobs):
                name, entry = self._find_name(job, manifest, taken)
                if rival := taken.get(name):
                    raise UserError(
                        f"ids {quoted(rival.id)} and {quoted(job.id)} would both be written to "
                        f"{name}: give them ids that differ"
                    )
                taken[name] = job
                self.new.pop(job, None)
                if overwrite or not self._finished(job, self.path / name, entry):
                    missing.append(job)
                    if entry is None or name not in files:
                        self.new[job] = name in files
            if not overwrite and len({job.id for job in jobs}) > 1:
                self._name_moved(jobs, missing, manifest)
        return missing

    def _name_moved(self, jobs: Iterable[Job], missing: Iterable[Job], manifest: Manifest) -> None:
        """Log a line where prompts of a list have other numbers than in the videos that are there.

        A prompt without an id has its row's number, on which its seed depends.
        """
        numbered = {(job.prompt, job.repeat) for job in missing if job.id.isdecimal()}
        if not numbered:
            return
        asked = {(job.id, job.prompt) for job in jobs}
        moved = {
            (entry.get("prompt"), entry.get("repeat"))
            for entry in manifest.entries()
            if str(entry.get("id")).isdecimal() and (entry["id"], entry.get("prompt")) not in asked
        } & numbered
        if moved:
            _log.warning(
                "%s: has %d of these videos under other numbers, as lines of the list were added "
                "or moved; they are made anew, with other seeds. A column `id` in the list keeps "
                "names and seeds",
                self.shown(self.path / MANIFEST),
                len(moved),
            )

    def _names(self, job: Job) -> tuple[str, str, str, str, str]:
        """The names that a job's video may have.

        The usual one, with a seed, with a hash of id and prompt, with both, and with a hash of all
        that makes the video.
        """
        stem, end = _stem(job), _ending(self.settings["format"])
        hashed = f"{stem}-{short_hash(f'{job.id}/{job.prompt}')[:8]}"
        seed = self.settings.get("seed", job.seed) if job.row_seed is None else job.row_seed
        with_seed = f"-seed-{seed}{end}"
        # Without the precision, which is `auto` until the model is loaded.
        facts = {**self.settings, "dtype": None, "job": job.entry, "model": self.model_hash}
        own = short_hash(json.dumps(facts, sort_keys=True))
        return stem + end, stem + with_seed, hashed + end, hashed + with_seed, f"{stem}-{own}{end}"

    def _find_name(
        self, job: Job, manifest: Manifest, taken: Mapping[str, Job]
    ) -> tuple[str, Mapping[str, Any] | None]:
        """The name of the job's video, with its entry in the manifest if there is one.

        It is the name in the manifest, or one that no other video has. `taken` has the names of
        other jobs.
        """
        names = self._names(job)
        entries = {name: manifest.entry(name) for name in names}
        usual, with_seed, *hashed, _ = names
        if (entry := entries[usual]) and not _has_seed(entry, job):
            usual = with_seed

        def is_own(name: str) -> bool:
            entry = entries[name]
            return entry is not None and entry.get("prompt") == job.prompt and _has_seed(entry, job)

        def is_free(name: str) -> bool:
            return entries[name] is None or not self._exists(self.path / name)

        own = [name for name in names if is_own(name)]
        if len(own) > 1:  # as commands with other settings ran at once
            own.sort(key=lambda name: self._difference(job, entries[name] or {}) is not None)
        choices = chain(own, filter(is_free, (usual, *hashed)))
        name = next((name for name in choices if name not in taken), usual)
        self._set_name(job, name)
        return name, entries[name]

    def take_names(self, jobs: Iterable[Job], made: Iterable[Mapping[str, Any]]) -> None:
        """Fill in `names` from the entries of videos that other processes have written."""
        files = {(entry["id"], entry["prompt"], entry["repeat"]): entry["file"] for entry in made}
        for job in jobs:
            if name := files.get((job.id, job.prompt, job.repeat)):
                self._set_name(job, name)

    def _set_name(self, job: Job, name: str) -> None:
        self.names.pop(job, None)
        if name != file_name(job, self.settings["format"]):
            self.names[job] = name

    def _finished(self, job: Job, file: Path, entry: Mapping[str, Any] | None) -> bool:
        if entry is None or not self._exists(file):
            return False
        if difference := self._difference(job, entry):
            key, made, value = difference
            raise UserError(
                f"{self.shown(file)}: already exists, made with {key} {quoted(made):.60}, not "
                f"{quoted(value):.60}: give --overwrite, or another --out"
            )
        return self._digest(file) == entry.get("sha256")

    def _difference(self, job: Job, entry: Mapping[str, Any]) -> tuple[str, Any, Any] | None:
        """The first fact of a video that is not as requested, with its value and the request."""
        facts = {"prompt": job.prompt, "seed": job.seed}
        facts |= {"model": self.model, "model_hash": self.model_hash}
        settings = settings_of(entry)
        for requested, made in (
            (facts, entry),
            (self.settings, settings),
            (_texts(job.entry, self.settings), _texts(entry, settings)),
        ):
            for key, value in requested.items():
                free = (key, value) == ("dtype", "auto") or _same_files(key, requested, made)
                if made.get(key) != value and not free:
                    return key, made.get(key), value
        return None

    def shown(self, file: Path) -> str:
        """The location of a video, for a person or a script."""
        return str(file)

    def _fetch_manifest(self) -> None:
        """Bring the manifest to `path`, where it is already."""

    def _files(self) -> set[str]:
        """The names of all files in the folder."""
        return {file.name for file in self.path.iterdir()} if self.path.is_dir() else set()

    def _exists(self, file: Path) -> bool:
        return file.exists()

    def _digest(self, file: Path) -> str:
        return digest(file, FRAMES)

    def prepare(self) -> None:
        """Make the folder, and see that the format can hold the videos, before any is made.

        Raises UserError.
        """
        from demo_t2v.data.video.writing import (
            check_format,  # FFmpeg loads slowly, and only to write
        )

        check_format(
            self.settings["format"],
            self.settings["fps"],
            self.settings["height"],
            self.settings["width"],
        )
        make_folder(self.path)
        check_folder(self.path)
        manifest = self.path / MANIFEST
        if manifest.exists() and not os.access(manifest, os.W_OK):  # that of another user
            raise UserError(f"{manifest}: cannot be written to; name another --out")
        remove_abandoned(self.path)

    def save(
        self, job: Job, frames: NDArray[np.uint8], seconds: float, device: str = "cpu"
    ) -> dict[str, Any]:
        """Write the job's video, (F, H, W, 3), and its manifest line, which is returned.

        The file appears by rename once it is complete and on the disk; in a folder of frames that
        is there already, each frame does. Raises OSError.
        """
        entry = self.write(job, frames, seconds, device)
        self.record(entry)
        self.finish()
        return entry

    def write(
        self, job: Job, frames: NDArray[np.uint8], seconds: float, device: str
    ) -> dict[str, Any]:
        """Write the job's video alone; returns its manifest line.

        If another command has made a file of the job's name since `missing`, the video gets a
        further name, which is then in `names`.
        """
        from demo_t2v.data.video.writing import write_video

        file = self.file(job)
        make_folder(self.path)  # a command that failed may have removed it
        try:
            with temporary_path(file, unique_suffix()) as partial:
                write_video(frames, partial, self.settings["fps"], self.settings["format"])
                file, sha256 = self._keep(job, partial)
        except OSError as error:  # as the folder's user knows the video
            raise OSError(error.errno, error.strerror or str(error), self.shown(file)) from error
        settings = dict(self.settings)
        return {
            **job.entry,
            "file": file.name,
            "seconds": round(seconds, 3),
            "sha256": sha256,
            "device": device,
            "model": self.model,
            "model_hash": self.model_hash,
            "settings": settings,
            "settings_hash": short_hash(json.dumps(settings, sort_keys=True)),
        }

    def _keep(self, job: Job, partial: Path) -> tuple[Path, str]:
        """Give a complete video its name. Returns the file and its hash."""
        file, sha256 = self.file(job), digest(partial)
        had_file = self.new.pop(job, None)
        if had_file:  # of a command that was killed, unless its line has come since
            had_file = self._entry(file) is None
        if had_file is False:
            _, with_seed, _, with_both, own = self._names(job)
            for name in (file.name, with_seed, with_both):
                file = self.path / name
                if self._move_to_new(partial, file):
                    break
                if known := self._same_video(job, file, sha256):
                    sha256 = known
                    break
            else:
                file = self.path / own
                self._move(partial, file)
            self._set_name(job, file.name)
        else:
            self._move(partial, file)
        return file, sha256

    def _entry(self, file: Path) -> Mapping[str, Any] | None:
        """What the manifest says of a file now."""
        self._fetch_manifest()
        with open_manifest(self.path) as manifest:
            return manifest.entry(file.name)

    def _same_video(self, job: Job, file: Path, sha256: str) -> str:
        """The hash of a file that another process made for the same job, else empty.

        Its line may come a moment after the file. A process that was killed left none: then the
        content tells.
        """
        entry = None
        with suppress(FileNotFoundError):
            found = self._digest(file)
            for _ in range(20):
                if (entry := self._entry(file)) is not None or found != sha256:
                    break
                time.sleep(0.05)
            made = found == sha256 if entry is None else entry.get("sha256") == found
            if made and (entry is None or self._difference(job, entry) is None):
                return found
        return ""

    def _move(self, partial: Path, file: Path) -> None:
        """Rename a complete video, in place of what is there."""
        sync_all(partial)
        rename(partial, file, FRAMES)

    def _move_to_new(self, partial: Path, file: Path) -> bool:
        """Rename a complete video to a name that nothing has, or return False."""
        sync_all(partial)
        return rename_to_new(partial, file)

    def record(self, entry: Mapping[str, Any]) -> None:
        """Append a line to the manifest. Raises OSError."""
        line = json.dumps(entry, ensure_ascii=False).encode("utf-8", "backslashreplace")
        append_line(self.path / MANIFEST, line)

    def finish(self) -> None:
        """See that the manifest is where the videos are. Raises OSError."""


def _texts(entry: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Motion, negative prompt and picture of a video, which its entry or the settings have."""
    motion = motion_text(settings.get("motion"), settings.get("motion_prompt"))
    return {
        "motion": entry.get("motion") or motion,
        "negative_prompt": entry.get("negative_prompt") or settings.get("negative_prompt"),
        "substitute": entry.get("substitute"),
        "substitute_motion": entry.get("substitute_motion"),
        "image": entry.get("image"),
        "image_hash": entry.get("image_hash"),
    }


def _has_seed(entry: Mapping[str, Any], job: Job) -> bool:
    return entry.get("seed") in (None, job.seed)


def _same_files(key: str, requested: Mapping[str, Any], made: Mapping[str, Any]) -> bool:
    """Whether a model or an adapter is the same under another name, as `mine` and `mine/`."""
    known = requested.get(f"{key}_hash")
    return bool(known) and made.get(f"{key}_hash") == known
