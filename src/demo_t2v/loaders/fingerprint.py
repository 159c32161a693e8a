"""Compute model fingerprints, and manage the cache of file hashes and converted models."""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from filelock import FileLock, SoftFileLock, Timeout

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import compute_short_hash, sort_paths
from demo_t2v.core.messages import format_bytes, inform
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.core.progress import report_phase
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.core.temporary_files import remove_killed_write
from demo_t2v.loaders.model_folder import BASE_FOLDER, MODEL_FILES, get_component_folder
from demo_t2v.loaders.weight_variants import get_weights_folder, list_component_weight_files

FINGERPRINT: Final = "fingerprint.txt"
"""The file in which a cached model folder stores its fingerprint."""
DEMO_COMPONENTS: Final = ("unet", "motion_encoder", "content_encoder", "vae")
_ADAPTED_VERSION: Final = 2  # increment when the way adapted models are merged changes
_MIN_CACHED_BYTES: Final = 32 << 20
"""Hashes are cached for files of at least this many bytes."""
_MIN_AGE_SECONDS: Final = 2.0
"""Minimum age in seconds that a file must reach before its hash is cached. This delay is needed
because writes in quick succession may leave the modification time unchanged.
"""
CONVERSION_LOG: Final = logging.getLogger("demo_t2v.weights.conversions")
"""Announces conversions. A launcher must show these messages, because no rank repeats them."""


@contextmanager
def log_only_conversions() -> Iterator[None]:
    """Hide the package's other messages, because another process or command reports them."""
    package = logging.getLogger("demo_t2v")
    level = package.level
    CONVERSION_LOG.setLevel(package.getEffectiveLevel())
    package.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        package.setLevel(level)
        CONVERSION_LOG.setLevel(logging.NOTSET)


def get_cache_root() -> Path:
    """Return the cache folder, `demo-t2v` in `$XDG_CACHE_HOME` or `~/.cache`.

    Raises RuntimeError if the user has no home directory.
    """
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "demo-t2v"


def get_cached_folder(name: str, write: Callable[[Path], object]) -> Path:
    """Return the cache subfolder `name` (a content hash), creating it with `write` if needed."""
    folder = get_cache_root() / name
    for partial in folder.parent.glob(".*.partial"):
        target = folder.parent / partial.name.lstrip(".").partition(".")[0]
        with suppress(OSError), _acquire_lock(target, timeout=0):
            remove_killed_write(partial)
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with (
            report_phase("converting the weights"),
            _acquire_lock(folder),
        ):  # only one process writes
            if not folder.exists():
                write(folder)
    return folder


def log_conversion(source: str | Path, folder: Path, size: int) -> None:
    """Announce that `size` bytes of converted weights are about to be written to the cache."""
    inform(
        f"Converting the weights of {source} to {folder} ({format_bytes(size)}). Later commands "
        "reuse this copy.",
        CONVERSION_LOG,
        any_rank=True,
    )


def _acquire_lock(folder: Path, timeout: float = -1) -> AbstractContextManager[object]:
    """Acquire a file lock, falling back to a soft lock on file systems without locking."""
    try:
        return FileLock(folder.with_suffix(".lock")).acquire(timeout)
    except Timeout:
        raise
    except (OSError, NotImplementedError):
        return SoftFileLock(folder.with_suffix(".busy")).acquire(timeout)


def compute_fingerprint(
    folder: Path, base: Path | None = None, replaced: Collection[str] = ()
) -> str:
    """Return the first 16 hex digits of the SHA-256 hash of a model's files.

    For an adapted model, pass the folder of its base model as `base`. For the components in
    `replaced`, only the config is hashed, because their weights might not have been downloaded.

    Hashes of large files are cached by path, size and file times. A cached copy with a
    merged LoRA keeps the fingerprint of the adapted model that it was built from.

    Raises ModelError if a file cannot be read.
    """
    if base is not None:
        return compute_short_hash(
            f"{_ADAPTED_VERSION} {compute_fingerprint(folder)} {compute_fingerprint(base)}"
        )
    if stored := read_stored_fingerprint(folder):
        return stored
    combined = hashlib.sha256()
    files = {file: file for pattern in MODEL_FILES for file in folder.glob(pattern)}
    for component in folder.glob("*/"):  # shared weights are hashed as if they were stored here
        shared = get_weights_folder(component).glob("*.safetensors")
        files |= {component / file.name: file for file in shared}
    for path in sort_paths(files):
        is_replaced = path.parent.name in replaced and path.name != "config.json"
        # A held base has its own fingerprint, and macOS writes `._` files on foreign drives.
        is_held = path.parent == folder / BASE_FOLDER and (folder / "unet" / LORA_WEIGHTS).exists()
        if is_replaced or is_held or path.name.startswith("._"):
            continue
        combined.update(
            f"{path.relative_to(folder).as_posix()} {_hash_files([files[path]])}\n".encode()
        )
    return combined.hexdigest()[:16]


def fingerprint_weights(path: Path, components: Sequence[str]) -> str:
    """Hash a weight file, or the weights of the selected components in a model folder.

    Unlike `compute_fingerprint`, this function ignores config files, which contain paths and
    library versions. Raises ModelError if a file cannot be read.
    """
    if path.is_file():
        return compute_short_hash(_hash_files([path]))
    return read_stored_fingerprint(path) or hash_components(path, components)


def hash_components(folder: Path, components: Sequence[str] = DEMO_COMPONENTS) -> str:
    """Hash the components' weight files. The result is the same inside and outside the cache."""
    files = [
        file
        for name in components
        for file in list_component_weight_files(get_component_folder(folder, name))
    ]
    return compute_short_hash(_hash_files(files))


def read_stored_fingerprint(folder: Path) -> str | None:
    """Return the fingerprint stored in a cached model folder, or None if there is none.

    A fingerprint stored outside the cache is ignored, because the model's files may have been
    modified since it was written.
    """
    stored = folder / FINGERPRINT
    if stored.is_file() and folder.resolve().parent == get_cache_root().resolve():
        return stored.read_text(encoding="utf-8")
    return None


def _hash_files(files: Sequence[Path]) -> str:
    """Return the files' SHA-256 hashes, joined by spaces. Raises ModelError if reading fails."""
    hashes = []
    for file in files:
        try:
            hashes.append(hash_file(file))
        except OSError as error:
            raise ModelError(f"{file} cannot be read ({describe_os_error(error, file)}).") from None
    return " ".join(hashes)


def hash_file(file: Path) -> str:
    """Return a file's SHA-256 hash, reusing the cached hash of a large file if available.

    Text files are hashed with LF line endings, because Git may convert them on Windows.
    """
    if file.suffix in (".json", ".txt"):
        return hashlib.sha256(file.read_bytes().replace(b"\r\n", b"\n")).hexdigest()
    stat = file.stat()
    # `cp -p` can keep the size and the mtime of the file that it overwrites, but not the ctime.
    key = os.fsencode(f"{file.resolve()} {stat.st_size} {stat.st_mtime_ns} {stat.st_ctime_ns}")
    is_large = stat.st_size >= _MIN_CACHED_BYTES
    # A time in the future, as from another machine's clock, must not prevent caching.
    age = min(abs(time.time() - moment) for moment in (stat.st_mtime, stat.st_ctime))
    with report_phase("hashing the weights") if is_large else nullcontext():
        if age <= _MIN_AGE_SECONDS or not stat.st_mtime_ns:  # some file systems have no mtimes
            return hash_path(file)
        return _hash_settled_file(file, key, is_large)


@functools.cache
def _hash_settled_file(file: Path, key: bytes, is_large: bool) -> str:
    """Hash a file once per process and `key`. The hash of a large file is also cached on disk."""
    if not is_large:
        return hash_path(file)
    name = hashlib.sha256(key).hexdigest()
    with suppress(OSError, ValueError, RuntimeError):
        cached = (get_cache_root() / "fingerprints" / name).read_text(encoding="ascii")
        if re.fullmatch("[0-9a-f]{64}", cached):
            return cached
    content = hash_path(file)
    with suppress(OSError, RuntimeError):
        folder = get_cache_root() / "fingerprints"
        folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(folder / name) as partial:
            partial.write_text(content, encoding="ascii")
    return content
