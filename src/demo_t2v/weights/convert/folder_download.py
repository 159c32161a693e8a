"""Download the official files into the folder layout that the official code expects."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock
from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from huggingface_hub.file_download import http_get
from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

from demo_t2v.core.atomic_io import sync_to_disk
from demo_t2v.core.errors import UserError, summarize_error
from demo_t2v.core.path_checks import describe_broken_link, make_folder
from demo_t2v.core.progress import report_long_phase
from demo_t2v.core.weight_files import is_lfs_pointer
from demo_t2v.weights.convert.download import FOLDERS, DownloadError, HubFiles, check_disk_space


def download_to_folder(parent: Path, files: HubFiles) -> Iterator[Path]:
    """Download the files to `parent/modelscopet2v` and `parent/demo`, and yield their paths.

    Folders created by `git clone` are reused, and LFS pointers and empty files are replaced. No
    other file is ever overwritten. Completed files are skipped, and partial downloads are resumed.
    If one repository is unreachable, the files from the other repository are still downloaded.

    Raises:
        UserError: If a different file exists at the destination, or if there is not enough disk
            space. Both are checked before downloading.
        DownloadError: If a download fails.
    """
    folders = {
        repository: next((parent / name for name in names if (parent / name).is_dir()), None)
        or parent / names[0]
        for repository, names in FOLDERS.items()
    }
    make_folder(parent)
    downloads: dict[str, list[_Download]] = {}
    failures: dict[str, Exception] = {}
    with FileLock(parent / ".download.lock"):
        for repository, names in files.items():
            make_folder(folders[repository])
            try:
                downloads[repository] = [
                    _Download.plan(repository, folders[repository] / name) for name in names
                ]
            except Exception as error:  # from the Hub client or its HTTP library
                failures[repository] = error
        planned = [download for group in downloads.values() for download in group]
        for download in planned:
            download.check_destination()
        missing = sum(download.missing for download in planned)
        check_disk_space(parent, files, missing, "Pass a folder on another disk with `--to`.")
        for repository, group in downloads.items():
            try:
                for download in group:
                    download.finish()
                    yield download.file
            except UserError:
                raise
            except Exception as error:
                failures[repository] = error
    if failures:
        failed_repositories = ", ".join(
            f"{name} ({summarize_error(error)})" for name, error in failures.items()
        )
        required_files = "; ".join(
            f"{', '.join(names)} from https://huggingface.co/{name} into {folders[name]}"
            for name, names in files.items()
            if name in failures
        )
        raise DownloadError(
            f"Could not download {failed_repositories}. Try again, or download the following "
            f"files manually: {required_files}."
        )


@dataclass(frozen=True)
class _Download:
    """The download of a single file, including its source and progress."""

    repository: str
    file: Path
    partial: Path | None = None
    """The temporary file, or None if the download is already complete."""
    size: int | None = None
    """The total size in bytes, or None if the server does not report it."""
    missing: int = 0
    """The number of bytes still to download."""

    @classmethod
    def plan(cls, repository: str, file: Path) -> _Download:
        """Query the Hub for the file size and determine how much remains to be downloaded.

        An existing file is considered complete if its size matches the size on the Hub, or if the
        Hub is unreachable or reports no size.
        """
        has_content = file.is_file() and not _is_placeholder(file)
        try:
            metadata = get_hf_file_metadata(hf_hub_url(repository, file.name))
        except Exception:
            if has_content:
                return cls(repository, file)
            raise
        size = metadata.size or None  # some mirrors answer every HEAD request with a length of 0
        if has_content and size in (None, file.stat().st_size):
            return cls(repository, file)
        partial = file.with_name(f"{file.name}.{str(metadata.etag)[:8]}.part")
        if size and partial.is_file() and partial.stat().st_size > size:
            partial.unlink()
        downloaded = partial.stat().st_size if partial.is_file() else 0
        return cls(repository, file, partial, size, size - downloaded if size else 0)

    def check_destination(self) -> None:
        """Raise UserError if the download would overwrite a file that is not a placeholder."""
        if self.partial is None or not os.path.lexists(self.file) or _is_placeholder(self.file):
            return
        if self.file.is_file():
            detail = f"it has {self.file.stat().st_size:,} bytes"
            detail += f" instead of {self.size:,}" if self.size else ""
        else:
            detail = describe_broken_link(self.file) or "it is a folder"
        raise UserError(
            f"{self.file} already exists and is not the official file ({detail}), so it was not "
            "overwritten. Rename it, or download to another folder with "
            "`demo-t2v download --to FOLDER`."
        )

    def finish(self) -> None:
        """Copy the file from the Hub cache, or download it.

        Unlike the Hub client, this method resumes partial downloads.
        """
        if self.partial is None:
            return
        cached = try_to_load_from_cache(self.repository, self.file.name)
        if self.size and isinstance(cached, str) and Path(cached).stat().st_size == self.size:
            with report_long_phase(f"copying {self.file.name}", self.size) as advance:
                shutil.copyfile(cached, self.partial)
                advance(self.size)
        else:
            with self.partial.open("ab") as stream:
                if self.size is None and stream.tell():  # a range after the last byte is an error
                    stream.seek(stream.truncate(stream.tell() - 1))
                http_get(
                    hf_hub_url(self.repository, self.file.name),
                    stream,
                    resume_size=stream.tell(),
                    headers=build_hf_headers(),
                    expected_size=self.size,
                    displayed_filename=self.file.name,
                )
        if not self.partial.stat().st_size:
            raise ConnectionError(f"{self.file.name} arrived empty")
        sync_to_disk(self.partial)
        self.check_destination()  # the destination may have been created during a long download
        self.partial.replace(self.file)


def _is_placeholder(file: Path) -> bool:
    """Return True if `file` is empty, or a pointer that `git clone` leaves without Git LFS."""
    return file.is_file() and (not file.stat().st_size or is_lfs_pointer(file))
