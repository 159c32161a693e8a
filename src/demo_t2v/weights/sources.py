"""Locate a single weight file, such as a LoRA or a GGUF transformer, locally or on the Hub."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from demo_t2v.core.atomic_io import check_path_accessible, path_exists
from demo_t2v.core.errors import ModelError

if TYPE_CHECKING:
    from demo_t2v.core.hub import Repository

OFFICIAL_REPOSITORIES: Final = ("ali-vilab/modelscope-damo-text-to-video-synthesis", "Ryan-PR/DEMO")
"""The Hub repositories of the official weights: the base model and DEMO."""
PEFT_CONFIG: Final = "adapter_config.json"
"""The name of the config file that accompanies a peft LoRA and stores its alpha."""
_REPOSITORY: Final = r"(?P<repository>[\w-][\w.-]*/[\w-][\w.-]*)"
_HUB_PATH: Final = re.compile(rf"{_REPOSITORY}(/(?P<file>.+))?")
_HUB_URL: Final = re.compile(
    rf"https://(huggingface|hf)\.co/{_REPOSITORY}/(blob|resolve)/(?P<revision>[^/]+)/"
    r"(?P<file>[^?]+)(\?.*)?"
)


def find_file(source: str, what: str, suffixes: Sequence[str]) -> Path:
    """Return the local path of a weight file, downloading only that file if it is on the Hub.

    Args:
        source: A local file, a Hub path such as `org/name/path/to/file`, a Hub URL, or a folder or
            repository that contains exactly one file with an accepted extension.
        what: The kind of file, for error messages.
        suffixes: The accepted file extensions.

    Raises:
        ModelError: If `source` does not identify exactly one file with an accepted extension.
        ConnectionError: If the Hub is unreachable and the file is not cached.
    """
    path = Path(source)
    check_path_accessible(path)
    if path.is_dir():
        return path / select_file(source, (file.name for file in path.iterdir()), suffixes)
    if path.is_file():
        _check_suffix(source, what, suffixes)
        return path
    missing = ModelError(
        f"Could not find the {what} {source}. Pass a local file or a file on the Hub "
        "(org/name/FILE)."
    )
    match = _HUB_URL.fullmatch(source) or _HUB_PATH.fullmatch(source)
    if match is None or match["repository"].endswith(tuple(suffixes)):
        raise missing
    if path_exists(path.parent) and path.suffix in suffixes:  # a mistyped local file name
        raise missing
    name = unquote(match["file"] or "")
    if name:
        _check_suffix(name, what, suffixes)

    def choose(repository: Repository) -> list[str]:
        if name and name not in repository.files:
            raise missing
        file = name or select_file(source, repository.files, suffixes)
        config = PurePosixPath(file).with_name(PEFT_CONFIG).as_posix()
        chosen.append(file)
        return [file, config] if config in repository.files else [file]

    from demo_t2v.core.hub import GatedRepositoryError, RepositoryError, download

    chosen = [name] if name else []
    try:
        folder = download(
            match["repository"],
            choose,
            lambda cached: (cached / name).is_file() if name else bool(_list_cached(cached)),
            [name] if name else [],
            revision=match.groupdict().get("revision"),
        )
    except GatedRepositoryError as gated:
        raise type(missing)(str(gated)) from None
    except RepositoryError:
        raise missing from None
    return folder / (chosen[0] if chosen else select_file(source, _list_cached(folder), suffixes))


def is_hub_source(source: str) -> bool:
    """Return True if `source` has the form of a Hub URL or path, and is not in a local folder."""
    is_path = _HUB_PATH.fullmatch(source) and not path_exists(Path(source.partition("/")[0]))
    return bool(is_path or _HUB_URL.fullmatch(source))


def is_official_checkpoint(name: str) -> bool:
    """Return True if `name` refers to official checkpoint files, locally or on the Hub."""
    path = Path(name)
    if path.suffix == ".pth" or (path.suffix == ".bin" and "," in name):
        return True
    if name and path.is_dir():
        return any(any(path.glob(pattern)) for pattern in ("*.pth", "*/*.pth", "open_clip_*.bin"))
    return name in OFFICIAL_REPOSITORIES


def _list_cached(folder: Path) -> list[str]:
    return [file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file()]


def _check_suffix(name: str, what: str, suffixes: Sequence[str]) -> None:
    if not name.endswith(tuple(suffixes)):
        raise ModelError(f"{name}: The {what} must be a {' or '.join(suffixes)} file.")


def select_file(source: str, names: Iterable[str], suffixes: Sequence[str]) -> str:
    """Return the one file name that has an accepted extension, ignoring macOS `._` files.

    Raises ModelError if there is no such name or more than one.
    """
    candidates = sorted(
        name
        for name in names
        if name.endswith(tuple(suffixes)) and not PurePosixPath(name).name.startswith("._")
    )
    if not candidates:
        raise ModelError(f"{source} contains no {' or '.join(suffixes)} file.")
    if len(candidates) > 1:
        raise ModelError(
            f"{source} contains {len(candidates)} weight files. Specify which one to load, such as "
            f"{source.rstrip('/')}/{candidates[0]}."
        )
    return candidates[0]
