"""Download a model from the Hugging Face Hub in stages: its index, its configs and its weights."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import huggingface_hub as hub

from demo_t2v.core.errors import ModelError
from demo_t2v.core.free_space import check_free_space, get_free_space
from demo_t2v.core.hub import Repository, RepositoryError, download, remove_killed_downloads
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.hub_files import (
    drop_duplicate_weights,
    drop_unlisted_folders,
    select_files_to_load,
)
from demo_t2v.loaders.model_folder import (
    BASE_FOLDER,
    BASE_KEY,
    COMPONENT_FILES,
    EXTRA_FILES,
    MODEL_FILES,
    has_weights,
)
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import check_repository_layout

_LARGE_DOWNLOAD_BYTES: Final = 1 << 30
"""The tensor headers of downloads above this size are read first."""


@dataclass
class HubModel:
    """A model on the Hub. If the Hub is unreachable, every stage returns the cached copy.

    The methods raise ModelError if the repository is inaccessible or has no model, and
    ConnectionError if the Hub is unreachable and no complete copy is cached.
    """

    name: str
    index_names: Sequence[str] = (MODEL_INDEX,)
    """The files that may describe the model. `config.json` describes a single component."""
    replaced: Collection[str] = ()
    """The components of which only the config is needed."""
    without: Collection[str] = ()
    """The components to skip."""
    patterns: Sequence[str] = (*MODEL_FILES, *EXTRA_FILES)
    variant: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    """The options of `core.hub.download`."""
    _repository: Repository | None = None
    _folder: Path | None = None

    def fetch_index(self) -> Path:
        """Download and return the first of `index_names` that exists."""
        folder = self._download(lambda repository: [self._find_index(repository)])
        return next(folder / name for name in self.index_names if (folder / name).is_file())

    def fetch_configs(self) -> Path:
        """Download the components' configs, and return the model folder."""

        def choose(repository: Repository) -> list[str]:
            files = self._list_files(repository)
            return [file for file in files if file.endswith(("config.json", MODEL_INDEX))]

        return self._download(choose)

    def read_large_download(self) -> tuple[int, dict[str, dict[str, Any]]]:
        """Check the disk space, and return the missing bytes and, if many, the headers by file."""
        missing, headers = 0, dict[str, dict[str, Any]]()

        def choose(repository: Repository) -> list[str]:
            nonlocal missing
            weights = [*filter(is_weight_file, self._list_needed_files(repository))]
            missing = repository.count_missing_bytes(weights)
            remedy = "Free up space, or set HF_HOME to another disk."
            cache = Path(self.options.get("cache_dir") or hub.constants.HF_HUB_CACHE).expanduser()
            if missing > get_free_space(cache):
                remove_killed_downloads(self.name, cache, is_disk_full=True)
            check_free_space(cache, missing, remedy, ModelError)
            if missing > _LARGE_DOWNLOAD_BYTES:
                files = (file for file in weights if file.endswith(".safetensors"))
                headers.update({file: repository.read_header(file) for file in files})
            return [self._find_index(repository)]

        self._download(choose)
        return missing, headers

    def fetch(self) -> Path:
        """Download the whole model, and return its folder in the Hub cache."""
        return self._download(self._list_needed_files, is_last=True)

    def _download(self, choose: Callable[[Repository], list[str]], is_last: bool = False) -> Path:
        if self._folder and self._repository is None:  # an earlier stage fell back on the cache
            return self._folder
        listings: list[Repository] = []

        def choose_and_keep(repository: Repository) -> list[str]:
            files = choose(repository)
            listings.append(repository)
            return files

        try:
            self._folder = download(
                self.name,
                choose_and_keep,
                self._is_complete,
                listing=self._repository,
                is_last=is_last,
                **self.options,
            )
        except RepositoryError as error:
            raise ModelError(str(error)) from None
        self._repository = next((r for r in listings if r.commit == self._folder.name), None)
        return self._folder

    def _find_index(self, repository: Repository) -> str:
        if name := next((name for name in self.index_names if name in repository.files), None):
            return name
        check_repository_layout(self.name, repository.files)
        raise ModelError(
            f"The Hub repository {self.name} is not a diffusers model because it has no "
            f"{' or '.join(self.index_names)}."
        )

    def _list_files(self, repository: Repository) -> list[str]:
        """List the files that loading reads, and any further copies of its weights."""
        if self._find_index(repository) != MODEL_INDEX:
            return select_files_to_load(repository.files, COMPONENT_FILES)
        folder = repository.download([MODEL_INDEX])
        index, skipped = read_json_object(folder / MODEL_INDEX), self._list_skipped(folder)
        patterns = [*self.patterns]
        if index.get(BASE_KEY) == BASE_FOLDER:
            patterns += [f"{BASE_FOLDER}/{pattern}" for pattern in self.patterns]
        files = select_files_to_load(repository.files, patterns, self.variant)
        if "transformer" in index:  # a DEMO model's unlisted `clip` folder is used in training
            files = drop_unlisted_folders(files, index)
        return [
            file
            for file in files
            if (part := file.partition("/")[0]) not in skipped
            and (part not in self.replaced or file.endswith("config.json"))
        ]

    def _list_needed_files(self, repository: Repository) -> list[str]:
        return drop_duplicate_weights(repository, self._list_files(repository))

    def _list_skipped(self, folder: Path) -> Collection[str]:  # noqa: ARG002
        """List the components to skip. A subclass may read the model's index from `folder`."""
        return self.without

    def _is_complete(self, folder: Path) -> bool:
        has_configs = all((folder / part / "config.json").is_file() for part in self.replaced)
        return has_configs and has_weights(folder, (*self._list_skipped(folder), *self.replaced))


def is_weight_file(name: str) -> bool:
    """Return True if a file of a repository holds weights."""
    return name.endswith((".safetensors", ".bin"))
