"""Download the official checkpoint files through the Hugging Face Hub client and its cache."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from huggingface_hub import (
    HfApi,
    constants,
    get_hf_file_metadata,
    hf_hub_url,
    try_to_load_from_cache,
)

from demo_t2v.core import hub
from demo_t2v.core.errors import ModelError, UserError, summarize_error
from demo_t2v.core.free_space import check_free_space, get_free_space
from demo_t2v.core.messages import inform
from demo_t2v.weights.convert.files import (
    AUTOENCODER,
    BASE,
    BASE_FOLDERS,
    BASE_REPOSITORY,
    CLIP,
    DEMO,
    DEMO_REPOSITORY,
    MOTION_ENCODER,
    OfficialFiles,
)

HubFiles = Mapping[str, tuple[str, ...]]
"""Maps each Hub repository to a list of file names."""
HUB_FILES: Final[Mapping[Literal["base", "demo"], HubFiles]] = {
    "base": {BASE_REPOSITORY: (BASE, AUTOENCODER, CLIP)},
    "demo": {BASE_REPOSITORY: (AUTOENCODER, CLIP), DEMO_REPOSITORY: (DEMO, MOTION_ENCODER)},
}
"""The files that each model needs."""
FOLDERS: Final = {
    BASE_REPOSITORY: BASE_FOLDERS,
    DEMO_REPOSITORY: ("demo", DEMO_REPOSITORY.rpartition("/")[2]),
}
"""The two names that a local copy of each repository may have: the folder name that the official
code uses, and the folder name that `git clone` creates.
"""


def get_model_key(repository: str) -> Literal["base", "demo"]:
    """Return the `HUB_FILES` key of the model whose UNet is in `repository`."""
    return "demo" if repository == DEMO_REPOSITORY else "base"


def describe_licenses(files: HubFiles) -> Iterator[str]:
    """Yield a license notice for each repository."""
    for repository in files:
        terms = "CC BY-NC 4.0 (no commercial use)"
        if repository == DEMO_REPOSITORY:
            terms = (
                f"{_fetch_license(repository)}. The weights derive from the base model, so its "
                "license also applies"
            )
        yield f"{repository} license: {terms}."


def _fetch_license(repository: str) -> str:
    try:
        card = HfApi().model_info(repository, timeout=hub.FALLBACK_TIMEOUT).card_data
    except Exception as error:  # the download itself reports network errors
        return f"unknown ({summarize_error(error)})"
    terms = card.get("license") if card else None
    return str(terms or "not stated by the authors")


class DownloadError(UserError, ConnectionError):
    """Raised when official files cannot be downloaded. The message explains how to proceed."""


def download(files: HubFiles) -> Iterator[Path]:
    """Download the files to the Hub cache and yield their paths, skipping completed files.

    If one repository is unreachable, the files from the other repository are still downloaded.

    Raises:
        UserError: If there is not enough disk space.
        DownloadError: If a download fails.
    """
    check_disk_space(
        Path(constants.HF_HUB_CACHE),
        files,
        _count_missing_bytes(files),
        "Set HF_HOME to a folder on another disk.",
    )
    failures = []
    for repository, names in files.items():
        for name in names:
            try:
                yield _download(repository, name)
            except (hub.RepositoryError, ConnectionError) as error:
                failures.append(f"{name} ({summarize_error(error)})")
                break
    if failures:
        required_files = "; ".join(
            f"{', '.join(names)} from https://huggingface.co/{repository}"
            for repository, names in files.items()
        )
        reasons = ", ".join(failures)
        raise DownloadError(
            f"Could not download {reasons}. Try again, or download the following files "
            f"manually into one folder and use that folder as the model: {required_files}"
        )


def check_disk_space(folder: Path, files: HubFiles, missing: int, remedy: str) -> None:
    """Log the download size, or raise UserError if fewer than `missing` bytes are free on disk."""
    for repository in files:  # the Hub cache may be on the disk of any folder
        hub.remove_killed_downloads(repository, is_disk_full=missing > get_free_space(folder))
    folder = check_free_space(folder, missing, remedy)
    if missing:
        inform(f"Downloading {missing / 1e9:.1f} GB to {folder}.")


def _count_missing_bytes(files: HubFiles) -> int:
    """Return the total size of the files that are not cached, ignoring unreachable repositories."""
    missing = 0
    for repository, names in files.items():
        for name in names:
            if isinstance(try_to_load_from_cache(repository, name), str):
                continue
            try:
                url = hf_hub_url(repository, name)
                missing += get_hf_file_metadata(url, timeout=hub.FALLBACK_TIMEOUT).size or 0
            except Exception:  # the download itself reports network errors
                break
    return missing


def _download(repository: str, name: str) -> Path:
    folder = hub.download(repository, lambda _: [name], lambda folder: (folder / name).is_file())
    return folder / name


def is_downloaded(repository: str) -> bool:
    """Return True if the Hub cache has all files of an official model."""
    files = HUB_FILES[get_model_key(repository)]
    cached = (try_to_load_from_cache(source, name) for source in files for name in files[source])
    return all(isinstance(file, str) for file in cached)


def find_downloaded_files(repository: str) -> OfficialFiles:
    """Return a repository's model files from the Hub cache.

    Raises ModelError if any file is missing.
    """
    model = get_model_key(repository)
    found: dict[str, Path] = {}
    for source, names in HUB_FILES[model].items():
        for name in names:
            cached = try_to_load_from_cache(source, name)
            if not isinstance(cached, str):
                raise ModelError(_describe_missing_file(repository, source, name))
            found[name] = Path(cached)
    return OfficialFiles.from_unet_file(found[DEMO if model == "demo" else BASE], found)


def _describe_missing_file(repository: str, source: str, name: str) -> str:
    """Explain how to get a model that is not cached, without downloading any file twice."""
    if folder := _find_local_folder(repository):
        return (
            f"{repository} is not in the Hugging Face cache, but its files are already in "
            f"{folder}. Use that folder instead, as in `--model {folder}` or `base={folder}`."
        )
    problem = f"{name} has not been downloaded from {source}."
    command = f"demo-t2v download {get_model_key(repository)}"
    if Path("models", BASE_FOLDERS[0], CLIP).is_file():
        return (
            f"{problem} Run `{command} --to models`, which reuses the files in that folder, and "
            f"then use `--model models/{FOLDERS[repository][0]}`."
        )
    return f"{problem} Run `{command}`."


def _find_local_folder(repository: str) -> str | None:
    """Return the folder in `models/` from which an official model can be loaded, if any."""
    denoiser = DEMO if repository == DEMO_REPOSITORY else BASE
    for name in FOLDERS[repository]:
        with suppress(ModelError):
            files = OfficialFiles.find(Path("models", name))
            if files is not None and files.denoiser.name == denoiser:
                return f"models/{name}"
    return None


def resolve_official_paths(files: str) -> str:
    """Replace missing paths in a comma-separated list with paths in a Git clone or the Hub cache.

    This lets configs written for the official code work without changes. A path is replaced only if
    its parent folder has one of the official folder names, because any other path may refer to a
    different model.
    """
    return ",".join(map(_find_local_copy, files.split(",")))


def _find_local_copy(file: str) -> str:
    path = Path(file)
    for repository, folders in FOLDERS.items():
        if path.parent.name not in folders or path.exists():
            continue
        clones = (path.parent.with_name(folder) / path.name for folder in folders)
        cached = try_to_load_from_cache(repository, path.name)
        found = next((str(clone) for clone in clones if clone.is_file()), cached)
        return found if isinstance(found, str) else file
    return file
