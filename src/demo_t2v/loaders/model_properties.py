"""The properties that a model keeps when it is copied or fine-tuned. Fingerprints exclude them."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal, Self

from pydantic import BaseModel, PositiveFloat, PositiveInt, ValidationError

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError

FILE: Final = "properties.json"


class LoraDefaults(BaseModel, frozen=True, extra="forbid"):
    """The settings with which `train --clips` starts. The defaults are common, untested values."""

    epochs: PositiveInt = 100
    min_steps: PositiveInt = 100
    lr: PositiveFloat = 1e-4
    timestep_shift: PositiveFloat | None = None
    p_zero: float | None = None
    fits_any_device: bool = False
    """If True, the batch size and precision do not depend on the GPU."""


class ModelProperties(BaseModel, frozen=True, extra="forbid"):
    """The contents of a model folder's `properties.json`."""

    version: Literal[1] = 1
    grammar: Literal["tiny", "toys", "sprites"] | None = None
    """The grammar of the training captions, whose adverbs set the speed without a calibration."""
    lora: LoraDefaults = LoraDefaults()

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Return a model's properties, or None if it has none. Raises ModelError if invalid."""
        file = folder / FILE
        if not file.is_file():
            return None
        try:
            return cls.model_validate_json(file.read_bytes())
        except ValidationError as error:
            first = error.errors()[0]
            raise ModelError(
                f"{file} is invalid or from a newer version of demo-t2v "
                f"({' '.join(map(str, (*first['loc'], first['msg'])))}). Update demo-t2v, or "
                "delete the file."
            ) from None

    def write(self, folder: Path) -> None:
        """Write the properties to a model folder."""
        with atomic_write(folder / FILE) as partial:
            text = self.model_dump_json(indent=1, exclude_none=True)
            partial.write_text(f"{text}\n", encoding="utf-8")
