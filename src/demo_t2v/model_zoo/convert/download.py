"""The original checkpoint files from the Hugging Face Hub, through its client and its cache."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator, Mapping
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
from demo_t2v.core.errors import UserError
from demo_t2v.loaders.model_folder import ModelError, first_line
from demo_t2v.model_zoo.convert.files import (
    AUTOENCODER,
    BASE,
    BASE_FOLDERS,
    BASE_REPOSITORY,
    CLIP,
    DEMO,
    DEMO_REPOSITORY,
    MOTION_ENCODER,
    PublishedFiles,
)

_log = logging.getLogger(__name__)
HubFiles = Mapping[str, tuple[str, ...]]
"""File names by repository."""
HUB_FILES: Final[Mapping[Literal["base", "demo"], HubFiles]] = {
    "base": {BASE_REPOSITORY: (BASE, AUTOENCODER, CLIP)},
    "demo": {BASE_REPOSITORY: (AUTOENCODER, CLIP), DEMO_REPOSITORY: (DEMO, MOTION_ENCODER)},
}
"""The files of each model."""
FOLDERS: Final = {
    BASE_REPOSITORY: BASE_FOLDERS,
    DEMO_REPOSITORY: ("demo", DEMO_REPOSITORY.rpartition("/")[2]),
}
"""Names of each repository's folder: in the published code, and after a `git clone`."""


def model_of(repository: str) -> Literal["base", "demo"]:
    """The model whose denoiser a published repository has: a key of `HUB_FILES`."""
    return "demo" if repository == DEMO_REPOSITORY else "base"


def licences(files: HubFiles) -> Iterator[str]:
    """One line for each repository: the licence of its files."""
    for repository in files:
        licence = "CC BY-NC 4.0: no commercial use"
        if repository == DEMO_REPOSITORY:
            licence = (
                f"{_stated_licence(repository)}; its weights began as the base model's, "
                "so the above holds"
            )
        yield f"{repository}: licence {licence}"


def _stated_licence(repository: str) -> str:
    try:
        card = HfApi().model_info(repository, timeout=hub.SECONDS).card_data
    except Exception as error:  # the download reports what is wrong with the network
        return f"not known ({first_line(error)})"
    licence = card.get("license") if card else None
    return str(licence or "not stated by its authors")


class DownloadError(UserError, ConnectionError):
    """Published files that cannot be had; the message says how to go on, and what is missing."""


def download(files: HubFiles) -> Iterator[Path]:
    """Download the files into the hub's cache, and yield each one's path.

    Finished files stay. Raises UserError where the disk has no room for the others, and
    DownloadError.
    """
    check_room(Path(constants.HF_HUB_CACHE), _missing_bytes(files), "HF_HOME may name another disk")
    for repository, names in files.items():
        for name in names:
            try:
                yield _download(repository, name)
            except (hub.RepositoryError, ConnectionError) as error:
                by_hand = "; ".join(
                    f"{', '.join(each)} from https://huggingface.co/{source}"
                    for source, each in files.items()
                )
                raise DownloadError(
                    f"{name}: is not downloaded ({first_line(error)}); run this again, or put "
                    f"{by_hand} into one folder, and give that folder to --model"
                ) from None


def check_room(folder: Path, missing: int, remedy: str) -> None:
    """Announce the download of so many bytes. Raises UserError where the disk is too small."""
    while not folder.exists():
        folder = folder.parent
    free = shutil.disk_usage(folder).free
    if missing > free:
        raise UserError(
            f"{folder}: the weights need {missing / 1e9:.1f} GB more on this disk, and "
            f"{free / 1e9:.1f} GB are free; {remedy}"
        )
    if missing:
        _log.warning("%s: %.1f GB to download", folder, missing / 1e9)


def _missing_bytes(files: HubFiles) -> int:
    """The size of those files that are not in the cache; 0 where the hub does not tell."""
    missing = 0
    for repository, names in files.items():
        for name in names:
            if isinstance(try_to_load_from_cache(repository, name), str):
                continue
            try:
                url = hf_hub_url(repository, name)
                missing += get_hf_file_metadata(url, timeout=hub.SECONDS).size or 0
            except Exception:  # the download reports what is wrong with the network
                return 0
    return missing


def _download(repository: str, name: str) -> Path:
    folder = hub.download(
        repository, lambda _: [name], lambda folder: (folder / name).is_file(), [name]
    )
    return folder / name


def downloaded(repository: str) -> PublishedFiles:
    """The files of a repository's model in the hub's cache.

    Raises ModelError if one of them is missing.
    """
    model = model_of(repository)
    found: dict[str, Path] = {}
    for source, names in HUB_FILES[model].items():
        for name in names:
            cached = try_to_load_from_cache(source, name)
            if not isinstance(cached, str):
                raise ModelError(
                    f"{repository}: {name} is not downloaded; run `demo-t2v download {model}`"
                )
            found[name] = Path(cached)
    return PublishedFiles.of(found[DEMO if model == "demo" else BASE], found)


def stored(files: str) -> str:
    """A list of published files with commas, where missing ones are replaced by those of a
    `git clone` in the same place, or by what `download` has stored.

    So the configurations of the published code find their weights wherever they are. A file in a
    folder of another name is not replaced: it may be of another model.
    """
    return ",".join(map(_stored, files.split(",")))


def _stored(file: str) -> str:
    path = Path(file)
    for repository, folders in FOLDERS.items():
        if path.parent.name not in folders or path.exists():
            continue
        clones = (path.parent.with_name(folder) / path.name for folder in folders)
        cached = try_to_load_from_cache(repository, path.name)
        found = next((str(clone) for clone in clones if clone.is_file()), cached)
        return found if isinstance(found, str) else file
    return file
