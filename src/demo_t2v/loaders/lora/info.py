"""Describe a LoRA from its file alone, for `info` and model cards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ModelError
from demo_t2v.loaders.base_model import find_built_in_base
from demo_t2v.loaders.lora.demo_keys import is_motion_key
from demo_t2v.loaders.lora.files import DOWN, find_lora_file, is_lora, read_lora
from demo_t2v.loaders.lora_record import LoraRecord, read_lora_record
from demo_t2v.loaders.sources import HUB_ID, OFFICIAL_REPOSITORIES

_DEFAULT_FPS: Final = 8
_MIN_WINDOW_FRAMES: Final = 16
"""The built-in and official models denoise this many frames at once."""


@dataclass(frozen=True)
class LoraInfo:
    """What a LoRA file tells about itself."""

    file: Path
    model: str | None
    """The built-in name or Hub ID of the base model, or None if the base is local or unknown."""
    record: LoraRecord | None
    """None for a LoRA of another tool or of an earlier release."""
    ranks: Sequence[int]
    parameters: int
    adapts_motion: bool

    @classmethod
    def read(cls, source: str | Path) -> LoraInfo:
        """Read a LoRA file or folder. Raises UserError if it is missing, corrupt or not a LoRA."""
        file = find_lora_file(source)
        if file.suffix == ".safetensors" and not is_lora(file):
            raise ModelError(f"{file} has no LoRA tensors. Pass a LoRA file or its folder.")
        lora = read_lora(file)
        record = read_lora_record(file)
        hub_id = record.base if record and HUB_ID.fullmatch(record.base) else None
        return cls(
            file=file,
            model=find_built_in_base(file) or hub_id,
            record=record,
            ranks=sorted({len(lora.layers[layer][DOWN]) for layer in lora.alphas}),
            parameters=sum(w.numel() for parts in lora.layers.values() for w in parts.values()),
            adapts_motion=any(map(is_motion_key, lora.layers)),
        )

    @property
    def base(self) -> str | None:
        """The name of the base model, which for a local model is only the name of its folder."""
        return self.model or (self.record.base if self.record else None)

    @property
    def needs_added_motion_branch(self) -> bool:
        """True if training added a motion branch to ModelScopeT2V, which users must add too."""
        return self.adapts_motion and self.model == OFFICIAL_REPOSITORIES[0]

    def list_facts(self) -> dict[str, str]:
        """Return the known properties as labels and text."""
        is_local = self.base and not self.model
        facts = {"base model": f"{self.base or 'not recorded'}{' (local)' if is_local else ''}"}
        if self.ranks:
            facts["rank"] = ", ".join(map(str, self.ranks))
        facts["parameters"] = f"{self.parameters:,}"
        if record := self.record:
            facts["base fingerprint"] = record.base_fingerprint
            facts["training step"] = f"{record.step:,}"
            facts["frames"] = str(record.frames)
            facts["size (width x height)"] = f"{record.width}x{record.height}"
        return facts

    def get_call_arguments(self) -> dict[str, int]:
        """Return the pipeline arguments that generate videos in the shape of the training clips."""
        if self.record is None:
            return {}
        frames = self.record.frames
        arguments = {"height": self.record.height, "width": self.record.width}
        if frames > 1:  # a LoRA of images is still meant for videos
            arguments["num_frames"] = frames
        if frames > (_MIN_WINDOW_FRAMES if self.model else 1):
            arguments["window_frames"] = frames
        return arguments

    def list_generate_options(self) -> list[str]:
        """Return the same arguments as options of `generate`, along with the frame rate."""
        options = []
        for name, value in self.get_call_arguments().items():
            options += [f"--{name.removeprefix('num_').replace('_', '-')}", str(value)]
        if self.record and self.record.fps != _DEFAULT_FPS:
            options += ["--fps", f"{self.record.fps:g}"]
        return options
