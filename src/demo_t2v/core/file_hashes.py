"""Hash the content of a file, or of a folder of frames."""

from __future__ import annotations

import hashlib
from pathlib import Path

from demo_t2v.core.file_names import sort_paths


def hash_path(path: Path, frames: str = "*.png") -> str:
    """Return the hex SHA-256 of a file or folder.

    For a folder, the hash covers the files that match the glob pattern `frames`, sorted by name.
    """
    combined = hashlib.sha256()
    for file in sort_paths(path.glob(frames)) if path.is_dir() else [path]:
        with file.open("rb") as stream:
            while chunk := stream.read(1 << 20):
                combined.update(chunk)
    return combined.hexdigest()
