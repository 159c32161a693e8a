"""Download the official files into the folder layout that the official code expects."""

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
from demo_t2v.model_zoo.convert.download import FOLDERS, DownloadError, HubFiles, check_disk_space


def download_to(parent: Path, files: HubFiles) -> Iterator[Path]:
    """Download the files to `parent/modelscopet2v` and `parent/demo`, and yield their paths.

    Folders created by `git clone` are reused. Completed files are skipped and partial ones resumed.

    Raises:
        UserError: If there is not enough disk space.
        DownloadError: If a download fails.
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
            check_disk_space(parent, missing, "Use --to to choose another disk.")
            for download in downloads:
                repository = download.repository
                download.finish()
                yield download.file
    except UserError:
        raise
    except Exception as error:  # from the Hub client or its HTTP library
        manual_steps = "; ".join(
            f"{', '.join(names)} from https://huggingface.co/{name} into {folders[name]}"
            for name, names in files.items()
        )
        reason = f"Could not download {repository} ({first_line(error)})."
        raise DownloadError(f"{reason} Try again, or put {manual_steps}.") from None


@dataclass(frozen=True)
class _Download:
    """Tracks the source and progress of one file."""

    repository: str
    file: Path
    partial: Path | None = None
    """The temporary file, or None if the download is already complete."""
    size: int = 0
    """The total size in bytes."""
    missing: int = 0
    """The number of bytes still to download."""

    @classmethod
    def plan(cls, repository: str, file: Path) -> _Download:
        """Query the Hub for the file size and determine how much remains to be downloaded.

        When offline, an existing file is assumed to be complete.
        """
        present = file.stat().st_size if file.is_file() else 0
        try:
            metadata = get_hf_file_metadata(hf_hub_url(repository, file.name))
        except Exception:
            if present:
                return cls(repository, file)
            raise
        size = metadata.size or 0
        if present == size:
            return cls(repository, file)
        partial = file.with_name(f"{file.name}.{str(metadata.etag)[:8]}.part")
        downloaded = partial.stat().st_size if partial.is_file() else 0
        return cls(repository, file, partial, size, size - downloaded)

    def finish(self) -> None:
        """Copy the file from the Hub cache, or download it.

        Unlike the Hub client, this method resumes partial downloads.
        """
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
