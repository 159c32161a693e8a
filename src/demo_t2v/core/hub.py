"""Repositories of the Hugging Face hub, or of a mirror, and their files in the hub's cache."""

from __future__ import annotations

import json
import math
import os
import ssl
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import huggingface_hub as hub

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError

SECONDS: Final = 3.0
"""Seconds that the hub has to answer where the program can do without."""
_THREADS: Final = 8
"""Requests at a time."""
_NAMES: Final = (
    "config.json",
    "preprocessor_config.json",
    "processor_config.json",
    "scheduler_config.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "tokenizer.json",
    "vocab.json",
    "merges.txt",
    "spiece.model",
    "diffusion_pytorch_model.safetensors",
    "diffusion_pytorch_model.safetensors.index.json",
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
)
"""Names that diffusers and transformers give to the files of a component."""


class RepositoryError(UserError):
    """A repository that does not exist, or that this user may not read."""


@dataclass(frozen=True)
class Repository:
    """The names of a repository's files at one commit.

    `options` are arguments of the hub's client: `cache_dir`, `force_download`, `revision`, `token`.
    """

    name: str
    commit: str
    files: Collection[str]
    options: Mapping[str, Any] = field(default_factory=dict)

    def download(self, files: Sequence[str]) -> Path:
        """The repository's folder in the cache, with these files; one that is there is not sent.

        Raises what the hub's client raises.
        """
        with ThreadPoolExecutor(_THREADS) as pool:
            paths = list(pool.map(self._client(), files))
        return Path(paths[0]).parents[files[0].count("/")]

    def _client(self, **options: Any) -> Callable[[str], Any]:
        """The client's download of a file at this commit."""
        options = {**self.options, **options, "revision": self.commit}
        return partial(hub.hf_hub_download, self.name, **options)

    def missing_bytes(self, files: Iterable[str]) -> int:
        """The size of those files that are not in the cache."""
        with ThreadPoolExecutor(_THREADS) as pool:
            downloads = pool.map(self._client(dry_run=True), files)
            return sum(file.file_size or 0 for file in downloads if file.will_download)

    def count_values(self, file: str) -> int:
        """The number of values in a safetensors file, of which only the header is downloaded."""
        url = hub.hf_hub_url(self.name, file, revision=self.commit)
        token = self.options.get("token")
        headers = hub.utils.build_hf_headers(token=token)  # type: ignore[attr-defined]
        start = b""
        with hub.get_session().stream("GET", url, headers=headers) as response:
            response.raise_for_status()
            for chunk in response.iter_bytes():
                start += chunk
                end = 8 + int.from_bytes(start[:8], "little")
                if len(start) >= end:
                    break
        header = json.loads(start[8:end])
        header.pop("__metadata__", None)
        return sum(math.prod(tensor["shape"]) for tensor in header.values())


def download(
    name: str,
    choose: Callable[[Repository], Sequence[str]],
    is_complete: Callable[[Path], bool],
    names: Sequence[str] = (),
    **options: Any,
) -> Path:
    """The folder of a repository in the hub's cache, with the files that `choose` returns.

    Where the hub does not give them, it is what the cache has, if `is_complete` says so. `names`
    are unusual ones, for mirrors that list no files. `options` are those of `Repository`, and
    `local_files_only`. Raises RepositoryError, ConnectionError, and the errors of `choose`.
    """
    cached = cached_folder(name, options)
    if cached is not None and not is_complete(cached):
        cached = None
    timeout = hub.constants.HF_HUB_ETAG_TIMEOUT if cached is None else SECONDS
    try:
        repository = _find(name, names, timeout, options)
        folder = repository.download(choose(repository))
    except UserError:
        raise
    except Exception as error:  # the client passes on whatever its network library raises
        if cached is not None:
            return cached
        check_certificates()
        reason = _reason(error)
        if _is_refusal(error):
            raise RepositoryError(
                f"{name} is neither a local folder nor a Hugging Face Hub repository that you "
                f"can access ({reason})."
            ) from None
        raise ConnectionError(
            f"{name} is not cached locally and could not be downloaded from the Hub ({reason})."
        ) from None
    _remember(folder, options.get("revision") or hub.constants.DEFAULT_REVISION)
    return folder


def check_certificates() -> None:
    """Raise UserError for certificates that cannot be read.

    The hub's client and Gradio read them even where they connect to nothing, and name no file.
    """
    if file := os.environ.get("SSL_CERT_FILE"):
        try:
            ssl.create_default_context(cafile=file)
        except OSError as error:
            reason = error.strerror if isinstance(error, FileNotFoundError) else "no certificates"
            raise UserError(
                f"Cannot load SSL_CERT_FILE={file} ({reason}). Point the variable to a "
                "certificate bundle, or unset it."
            ) from None


def cached_folder(name: str, options: Mapping[str, Any]) -> Path | None:
    """The folder of a repository's branch in the hub's cache, with all or some of its files."""
    known = {key: options[key] for key in ("revision", "cache_dir") if key in options}
    try:
        return Path(hub.snapshot_download(name, local_files_only=True, allow_patterns=[], **known))
    except (hub.errors.LocalEntryNotFoundError, hub.errors.HFValidationError):
        return None


def _remember(folder: Path, revision: str) -> None:
    """Note in the cache which commit a branch is, so that it is found without a network.

    The client does so before a download, and an interrupted one would hide the last complete one.
    """
    ref = folder.parents[1] / "refs" / revision
    if revision != folder.name and not (ref.is_file() and ref.read_text() == folder.name):
        with suppress(OSError):  # a cache that cannot be written
            ref.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(ref) as partial_file:
                partial_file.write_text(folder.name)


def _reason(error: Exception) -> str:
    """What is wrong, in one line."""
    if isinstance(error, hub.errors.HfHubHTTPError):
        return f"{error.response.status_code} {error.response.reason_phrase}"
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def _is_refusal(error: Exception) -> bool:
    """Whether the hub has answered that there is nothing to read by this name."""
    if isinstance(error, hub.errors.HfHubHTTPError):
        return error.response.status_code in (401, 403, 404, 410, 451)
    return isinstance(error, hub.errors.HFValidationError)


def _find(
    name: str, names: Sequence[str], timeout: float, options: Mapping[str, Any]
) -> Repository:
    """Ask the hub for a repository. Raises what the hub's client raises."""
    if options.get("local_files_only"):
        raise ConnectionError("local_files_only is set")
    known = {key: options[key] for key in ("revision", "token") if key in options}
    try:
        repository = hub.HfApi().model_info(name, timeout=timeout, **known)
    except json.JSONDecodeError:
        raise ConnectionError(
            "the server's response is not valid JSON; check HF_ENDPOINT and your proxy settings"
        ) from None
    except hub.errors.HfHubHTTPError as error:
        by_names = _find_by_names(name, names, timeout, options) if _is_refusal(error) else None
        if by_names is None:
            raise
        return by_names
    files = [sibling.rfilename for sibling in repository.siblings or ()]
    by_names = None if files else _find_by_names(name, names, timeout, options)
    return by_names or Repository(name, str(repository.sha), files, options)


def _find_by_names(
    name: str, names: Sequence[str], timeout: float, options: Mapping[str, Any]
) -> Repository | None:
    """A repository on a mirror that has files but no lists of them: it is asked for each name.

    These are `names`, and what diffusers and transformers call the files of a component. None if
    there is no such file.
    """

    def find_commit(file: str) -> str | None:
        url = hub.hf_hub_url(name, file, revision=options.get("revision"))
        try:
            metadata = hub.get_hf_file_metadata(url, token=options.get("token"), timeout=timeout)
        except hub.errors.RepositoryNotFoundError:
            raise
        except hub.errors.HfHubHTTPError as error:
            if error.response.status_code == 404:
                return None
            raise
        return metadata.commit_hash

    def read(file: str) -> dict[str, Any]:
        content = (Repository(name, commit, (), options).download([file]) / file).read_bytes()
        tree: dict[str, Any] = json.loads(content)
        return tree

    index, folders = "model_index.json", [""]
    commit = find_commit(index) or ""
    files = [index] if commit else []
    if commit:
        folders = [f"{key}/" for key, value in read(index).items() if isinstance(value, list)]
    asked = [*names, *(folder + file for folder in folders for file in _NAMES)]
    with ThreadPoolExecutor(_THREADS) as pool:
        for file, known in zip(asked, pool.map(find_commit, asked), strict=True):
            if known:
                files.append(file)
                commit = known
    for shards in [file for file in files if file.endswith(".index.json")]:
        folder = shards[: shards.rfind("/") + 1]
        files += {folder + file for file in read(shards)["weight_map"].values()}
    return Repository(name, commit, files, options) if files else None
