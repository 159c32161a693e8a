"""The record of its training that a LoRA stores in its safetensors metadata."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pydantic import BaseModel, PositiveFloat, PositiveInt

from demo_t2v.core.weight_files import read_safetensors_header

RECORD_KEY: Final = "demo_t2v_training"


class LoraRecord(BaseModel, frozen=True):
    """How a LoRA was trained. Users share LoRAs, so no field may hold a local path."""

    base: str
    """A built-in name, a Hub ID, or else the name of the base model's folder."""
    base_fingerprint: str
    """The result of `fingerprint_lora_base` for the base model."""
    step: int
    frames: PositiveInt
    height: PositiveInt
    width: PositiveInt
    fps: PositiveFloat
    """The frame rate at which videos move as fast as the training clips."""

    def to_metadata(self) -> dict[str, str]:
        """Return the safetensors metadata that stores this record."""
        return {RECORD_KEY: self.model_dump_json()}


def read_lora_record(file: Path) -> LoraRecord | None:
    """Return the record of a LoRA file, or None if it has no valid record."""
    try:
        metadata = read_safetensors_header(file)[0]["__metadata__"]
        return LoraRecord.model_validate_json(metadata[RECORD_KEY])
    except (OSError, ValueError, LookupError, TypeError):
        return None
