"""Recognize the official checkpoints whose defaults do not follow from their config files.

The settings are those of `configs/*-distilled.yaml` in github.com/Lightricks/LTX-Video, of the
distilled pipeline in github.com/Lightricks/LTX-2, and of the README of github.com/Wan-Video/Wan2.1.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from demo_t2v.backbones.specs import (
    LTX2,
    LTX_FAMILIES,
    Config,
    ModelDefaults,
    get_spec,
    is_distilled_ltx2,
)
from demo_t2v.config.inference import InferenceConfig, LoraOptions, get_flag
from demo_t2v.core.messages import inform

_FIELDS: Final = {
    "num_inference_steps": "steps",
    "guidance_scale": "guidance",
    "height": "side",
    "width": "width",
}
"""The field of `ModelDefaults` for each option."""
_DISTILLED_SETTINGS: Final = {"num_inference_steps": 8, "guidance_scale": 1.0}
_DISTILLED: Final = re.compile(r"(?<!un)(?<!de)(?<!non)(?<!(?:non|not)[_-])(?<![_-]de-)distil")
_NOT_DISTILLED: Final = re.compile(r"distil|(?<![a-z])(dev|full|base)(?![a-z])|0[._]9")
"""Matches what else an LTX-Video name may say. The early versions have no `dev` in their names."""
_DISTILLATION_LORA: Final = re.compile(
    r"ltx(v|[\W_]?video)?[\W\d_]*(b[\W\d_]+)?distill(ed)?[\W\d_]*lora"
)
"""Matches `ltx-2-19b-distilled-lora-384`, but not a style LoRA that is for a distilled model."""
_DEV: Final = re.compile(r"(?<![a-z])dev(?![a-z])")
_RESOLUTION: Final = re.compile(r"(?<!\d)(480|720)p")


@dataclass(frozen=True)
class CheckpointDefaults:
    """The settings that a recognized checkpoint or LoRA needs instead of its model's defaults."""

    reason: str
    """A clause that says what was recognized."""
    settings: Mapping[str, Any]
    """The values by `InferenceConfig` key."""

    def apply(self, defaults: ModelDefaults) -> ModelDefaults:
        """Return `defaults` with these settings."""
        return replace(defaults, **{_FIELDS[key]: value for key, value in self.settings.items()})

    def report(self, config: InferenceConfig) -> None:
        """Log the settings that apply because `config` does not set them."""
        unset = [key for key in self.settings if getattr(config, key) is None]
        if unset in (["height"], ["width"]):  # it follows the aspect ratio of the input image
            return
        if flags := " ".join(f"{get_flag(key)} {self.settings[key]:g}" for key in unset):
            area = ", adapted to the image's aspect ratio" if "height" in unset else ""
            inform(f"{self.reason}, so it defaults to {flags}{area}.")


def find_checkpoint_defaults(
    index: Config, model: str, transformer: Path | None = None
) -> CheckpointDefaults | None:
    """Return the defaults that the name of the transformer file, or else the model's, calls for.

    A file whose name says nothing about the checkpoint is assumed to be based on the model.
    """
    spec = get_spec(index)
    names = [transformer.name] if transformer else []
    if spec is not LTX2:  # whose scheduler config says whether the model is distilled
        names.append(_get_own_name(model))
    for name in names:
        if spec.family in LTX_FAMILIES:
            if _DISTILLED.search(name.lower()):
                return CheckpointDefaults(f"{name} is named as distilled", _DISTILLED_SETTINGS)
            if _NOT_DISTILLED.search(name.lower()):
                return None
        elif spec.requires_image and not index.get("boundary_ratio"):  # Wan 2.1 I2V
            resolutions = {*_RESOLUTION.findall(name.lower())}
            if resolutions == {"720"}:
                size = {"height": 720, "width": 1280}
                return CheckpointDefaults(f"{name} is named as a 720P model", size)
            if resolutions:
                return None
    return None


def find_dev_defaults(
    transformer: Path, denoiser: Config, scheduler: Config
) -> CheckpointDefaults | None:
    """Return the defaults of an LTX-2 `dev` file that replaces a distilled model's transformer."""
    if not (is_distilled_ltx2(scheduler) and _DEV.search(transformer.name.lower())):
        return None
    dev = LTX2.defaults({}, denoiser, {}, {})
    settings = {"num_inference_steps": dev.steps, "guidance_scale": dev.guidance}
    return CheckpointDefaults(f"{transformer.name} is named as a dev model", settings)


def is_distillation_lora(file: Path) -> bool:
    """Return True if a file is named like one of Lightricks' distillation LoRAs for LTX."""
    return bool(_DISTILLATION_LORA.search(file.name.lower()))


def find_ltx_lora_defaults(loras: Iterable[tuple[Path, float]]) -> CheckpointDefaults | None:
    """Return the defaults that an LTX model's LoRAs call for, given their files and strengths.

    At another strength than 1, a distillation LoRA is also used with more steps and CFG.
    """
    for file, strength in loras:
        if strength == 1 and is_distillation_lora(file):
            return CheckpointDefaults(f"{file.name} is a distillation LoRA", _DISTILLED_SETTINGS)
    return None


def find_lora_defaults(loras: Sequence[LoraOptions]) -> CheckpointDefaults | None:
    """Return the defaults that a DEMO model's LoRAs call for. Raises UserError for a bad file."""
    from demo_t2v.loaders.lora.demo_keys import is_t2v_turbo  # imports torch

    for lora in loras:
        if lora.strength and is_t2v_turbo(lora.source):
            return CheckpointDefaults(f"{lora.source} is a T2V-Turbo LoRA", {"guidance_scale": 1.0})
    return None


def _get_own_name(model: str) -> str:
    """Return the name of a model's folder or repository, without its parents or owner."""
    path = Path(os.path.abspath(model))  # noqa: PTH100  (`resolve` would follow a link)
    repository = path.parent.parent.name
    is_in_hub_cache = path.parent.name == "snapshots" and repository.startswith("models--")
    return repository.rpartition("--")[2] if is_in_hub_cache else path.name
