"""The names and folders of the built-in models."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.core.run_folder import MODEL_INDEX, RAW_WEIGHTS, RunFolder

BUILT_IN: Final[Mapping[str, Path]] = {
    "tiny": ASSETS_FOLDER / "tiny" / "model",
    "tiny-0.7": ASSETS_FOLDER / "tiny" / "model",  # the name of `tiny` in stored files
    "tiny-0.6": ASSETS_FOLDER / "tiny" / "0.6",  # for 0.6's LoRAs, motion tokens and checkpoints
    "toys": ASSETS_FOLDER / "toys" / "model",
    "sprites": ASSETS_FOLDER / "sprites" / "model",
    "sprites-fast": ASSETS_FOLDER / "sprites" / "fast",  # 4-step distilled model
    "sprites-base": ASSETS_FOLDER / "sprites" / "base",  # baseline without a motion branch
}
"""The built-in models by name."""
SHARED_WEIGHTS: Final = {
    BUILT_IN[model] / name: Path("..", "model", name)
    for model, name in (
        ("sprites-base", "vae"),
        ("tiny-0.6", "vae"),
        ("tiny-0.6", "content_encoder"),
    )
}
"""Maps the folder of each built-in component that reuses another model's weights to the folder that
stores those weights. The second path is relative to the folder of the model that reuses them.
"""
DEFAULT_MODEL: Final = "tiny"
FORMER_DEFAULT_MODEL: Final = "tiny-0.6"
FORMER_DEFAULT_FINGERPRINT: Final = "e07b161f193fccf6"
"""The `model_hash` of the videos that version 0.6 generated with `tiny`."""
_LOCAL_MODEL_FILES: Final = (
    "config.json",
    "*/config.json",
    MODEL_INDEX,
    (RunFolder(Path()).final / MODEL_INDEX).as_posix(),
    RAW_WEIGHTS,
    (RunFolder(Path()).checkpoints / "*" / RAW_WEIGHTS).as_posix(),
    "*.pth",
    "*/*.pth",
)
"""Patterns of the files that mark a folder as a model, a component or a training run."""


def get_built_in_folder(name: str) -> Path | None:
    """Return the folder of the built-in model `name`, unless a local model has that name."""
    return BUILT_IN[name] if name in BUILT_IN and not is_local_model(name) else None


def is_local_model(name: str) -> bool:
    """Return True if `name` is a folder with a model, a component or a training run."""
    return any(any(Path(name).glob(files)) for files in _LOCAL_MODEL_FILES)
