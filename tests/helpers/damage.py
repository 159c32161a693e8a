"""Utilities for corrupting saved models."""

from collections.abc import Callable
from pathlib import Path

from safetensors.torch import load_file, save_file
from torch import Tensor


def spoil(folder: Path, part: str, change: Callable[[dict[str, Tensor]], object]) -> None:
    """Modify the saved tensors of one model component in place."""
    (file,) = (folder / part).glob("*.safetensors")
    tensors = load_file(file, backend="pread")  # Windows cannot overwrite a mapped file
    change(tensors)
    save_file(tensors, file, metadata={"format": "pt"})
