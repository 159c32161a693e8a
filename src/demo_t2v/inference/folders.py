"""Open an output folder on the local disk or in remote storage."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from demo_t2v.inference.outputs import OutputFolder


def open_folder(
    location: str, model: str, settings: Mapping[str, Any], model_hash: str
) -> OutputFolder:
    """Open the folder at a local path or at a URL such as `s3://bucket/videos`.

    Raises UserError if the URL's protocol is not available.
    """
    if "://" not in location:
        return OutputFolder(Path(location), model, settings, model_hash)
    from demo_t2v.inference.storage import RemoteFolder  # imports fsspec

    return RemoteFolder.open(location, model, settings, model_hash)
