"""Recognize a checkpoint's model among the earlier exports of its run.

An export is hashed by its files, and a checkpoint by its tensors and sources. After a run is
extended, the same model therefore has a second fingerprint.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from demo_t2v.core.errors import ModelError
from demo_t2v.core.run_folder import MODEL_INDEX, RunFolder, is_checkpoint
from demo_t2v.loaders.export_upgrades import has_other_weights
from demo_t2v.weights.model import ModelInfo


def find_export_fingerprint(model: ModelInfo, candidates: Collection[object]) -> str | None:
    """Return the fingerprint among `candidates` that a checkpoint had as an export, or None."""
    checkpoint = Path(model.name)
    run = RunFolder.containing(checkpoint)
    if run is None or not (checkpoint.is_dir() and is_checkpoint(checkpoint)):
        return None
    for folder in (run.final, *run.list_backups()):
        index = folder / MODEL_INDEX
        if index.is_file() and not has_other_weights(index, checkpoint):
            with suppress(ModelError):  # an unreadable export costs only time
                export = ModelInfo.read(str(folder), folder)
                if export.fingerprint in candidates and _is_same_model(export, model):
                    return export.fingerprint
    return None


def _is_same_model(first: ModelInfo, second: ModelInfo) -> bool:
    """Compare all components, because the user may have edited the export."""
    from demo_t2v.weights.content_hash import compute_content_hash  # imports torch

    return compute_content_hash(first) == compute_content_hash(second)
