"""Small files of weights beside a model (adapters, motion words): finding and writing them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from demo_t2v.core.atomic_io import path_exists
from demo_t2v.core.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.core.hub import Repository


def find_weight_file(
    source: str | Path,
    weight_name: str,
    what: str,
    error: type[UserError],
    other_names: Sequence[str] = (),
    beside: Sequence[str] = (),
    **options: Any,
) -> Path:
    """The local file of weights in `source`: a file, a folder or a hub repository.

    A folder and a repository have the file `weight_name`, or one of `other_names`. From a
    repository the files `beside` it are downloaded too. `what` is the kind of weights in messages,
    such as "adapter", and `options` are those of `core.hub.download`. A path that exists is never
    looked up on the hub. Raises `error` if there is no such file, ConnectionError if the hub does
    not answer.
    """
    path = Path(source)
    names = (weight_name, *other_names)
    file = _first(path, names) if path.is_dir() else path
    if file.is_file():
        return file
    right = f"a file, a folder that contains {weight_name}, or a Hub repository (org/name)"
    if written := _find_trained(path, names):
        right = str(written)
    missing = error(f"{file}: No such {what}. Use {right}.")
    is_name = (
        not path.is_absolute() and len(path.parts) == 2 and path.suffix != Path(weight_name).suffix
    )
    if path_exists(path) or not is_name:
        raise missing
    from demo_t2v.core.hub import RepositoryError, download

    def choose(repository: Repository) -> list[str]:
        if not set(names) & set(repository.files):
            raise missing
        return [name for name in (*names, *beside) if name in repository.files]

    try:
        folder = download(
            str(source),
            choose,
            lambda folder: _first(folder, names).is_file(),
            (*names, *beside),
            **options,
        )
    except RepositoryError:
        raise missing from None
    return _first(folder, names)


def _find_trained(path: Path, names: Sequence[str]) -> Path | None:
    """The folder with the last such file of a training, whose folder or checkpoint `path` is.

    A training deletes old checkpoints while it goes on.
    """
    run = path.parents[1] if path.parent.name == "checkpoints" else path
    folders = (run / "final", *sorted(run.glob("checkpoints/[0-9]*"), reverse=True))
    return next((folder for folder in folders if _first(folder, names).is_file()), None)


def _first(folder: Path, names: Sequence[str]) -> Path:
    """The first of these files that exists in a folder; if none does, the path of the first."""
    return next((folder / name for name in names if (folder / name).is_file()), folder / names[0])


def save_tensors(file: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
    """Write a safetensors file whose bytes depend on nothing but the tensors and the metadata.

    safetensors writes the metadata in a random order.
    """
    from safetensors.torch import save_file  # imports torch

    save_file(dict(tensors), file, dict(metadata))
    with file.open("r+b") as stream:
        size = int.from_bytes(stream.read(8), "little")
        header = json.loads(stream.read(size))
        header["__metadata__"] = dict(sorted(metadata.items()))
        text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
        stream.seek(8)
        stream.write(text.ljust(size))


def has_same_weights(one: Path, other: Path) -> bool:
    """Whether two safetensors files differ at most in the order of their headers."""
    try:
        return _read_header(one) == _read_header(other)
    except (ValueError, OverflowError):  # a damaged file
        return False


def _read_header(file: Path) -> tuple[Any, bytes]:
    """The header of a safetensors file, and what follows."""
    with file.open("rb") as stream:
        header = json.loads(stream.read(int.from_bytes(stream.read(8), "little")))
        return header, stream.read()
