"""The published files in folders of their own, where the published code has them."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock
from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from huggingface_hub.file_download import http_get
from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.model_folder import first_line
from demo_t2v.model_zoo.convert.download import FOLDERS, DownloadError, HubFiles, check_room


def download_to(parent: Path, files: HubFiles) -> Iterator[Path]:
    """Download the files into `modelscopet2v` and `demo` below `parent`, and yield their paths.

    A folder that `git clone` has made there is used. Finished files stay, and an interrupted one
    continues. Raises UserError where the disk has no room for what is missing, and DownloadError.
    """
    folders = {
        repository: next((parent / name for name in names if (parent / name).is_dir()), None)
        or parent / names[0]
        for repository, names in FOLDERS.items()
    }
    parent.mkdir(parents=True, exist_ok=True)
    repository = ""
    try:
        with FileLock(parent / ".download.lock"):
            downloads = []
            for repository, names in files.items():
                downloads += [_Download.plan(repository, folders[repository] / n) for n in names]
            missing = sum(download.missing for download in downloads)
            check_room(parent, missing, "--to may name another disk")
            for download in downloads:
                repository = download.repository
                download.finish()
                yield download.file
    except UserError:
        raise
    except Exception as error:  # of the client, or of its network library
        by_hand = "; ".join(
            f"{', '.join(names)} from https://huggingface.co/{name} into {folders[name]}"
            for name, names in files.items()
        )
        reason = f"{repository}: is not downloaded ({first_line(error)})"
        raise DownloadError(f"{reason}; run this again, or put {by_hand}") from None


@dataclass(frozen=True)
class _Download:
    """One file: where it comes from, and how much of it is missing."""

    repository: str
    file: Path
    partial: Path | None = None
    """The file until it is whole; None if it is there."""
    size: int = 0
    """Bytes of the whole file."""
    missing: int = 0
    """Bytes that the disk needs for it."""

    @classmethod
    def plan(cls, repository: str, file: Path) -> _Download:
        """Ask the hub for the file's size. Without a network, a file that is there is good."""
        present = file.stat().st_size if file.is_file() else 0
        try:
            known = get_hf_file_metadata(hf_hub_url(repository, file.name))
        except Exception:
            if present:
                return cls(repository, file)
            raise
        size = known.size or 0
        if present == size:
            return cls(repository, file)
        partial = file.with_name(f"{file.name}.{str(known.etag)[:8]}.part")
        begun = partial.stat().st_size if partial.is_file() else 0
        return cls(repository, file, partial, size, size - begun)

    def finish(self) -> None:
        """Copy the file from the hub's cache, or download the rest. The client resumes none."""
        if self.partial is None:
            return
        self.file.parent.mkdir(exist_ok=True)
        cached = try_to_load_from_cache(self.repository, self.file.name)
        if isinstance(cached, str):
            shutil.copyfile(cached, self.partial)
        else:
            with self.partial.open("ab") as stream:
                http_get(
                    hf_hub_url(self.repository, self.file.name),
                    stream,
                    resume_size=self.size - self.missing,
                    headers=build_hf_headers(),
                    expected_size=self.size,
                    displayed_filename=self.file.name,
                )
        self.partial.replace(self.file)
