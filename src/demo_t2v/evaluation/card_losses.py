"""Find the loss weights that a run ignored, so that its model card does not list them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.info import LoraInfo
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.losses.objective import LOSS_TERMS, LossTerm, Needs


@dataclass(frozen=True)
class MotionBranch:
    """What the trained model had for the terms of `LOSS_TERMS` to train."""

    exists: bool
    encoder_layers: int | None = None
    """The depth of the motion encoder, if all its weights could be trained."""

    @classmethod
    def from_model(cls, folder: Path) -> Self:
        """Describe the model in a folder. A model that cannot be read counts as having a branch."""
        layers = _read_config(folder / "motion_encoder").get("num_hidden_layers")
        return cls(_read_config(folder / "unet").get("motion", True), layers)

    @classmethod
    def from_lora(cls, lora: LoraInfo, run: RunFolder | None, base: str | Path | None) -> Self:
        """Describe the model on which `run` trained a LoRA, or else the config's `base`."""
        if lora.adapts_motion:
            return cls(True)
        for checkpoint in run.list_step_folders() if run else ():
            with suppress(UserError, OSError):
                if model := CheckpointState.read(checkpoint).model:
                    return cls(model["unet"].get("motion", True))
        if lora.model == OFFICIAL_REPOSITORIES[0]:  # ModelScopeT2V
            return cls(False)
        folder = BUILT_IN.get(lora.model or "") or base
        return cls(not folder or cls.from_model(Path(folder)).exists)


def drop_ignored_weights(values: Mapping[str, Any], branch: MotionBranch) -> dict[str, Any]:
    """Remove the weights of the terms that changed no weight, from settings by dotted key."""
    if values.get("model.motion", branch.exists):
        # A weight of 0 stays, because a card without the key would stand for the default.
        terms = [t for t in LOSS_TERMS if values.get(t.weight_key) and _is_idle(t, values, branch)]
    else:
        terms = [*LOSS_TERMS]
    ignored = {term.weight_key for term in terms}
    return {key: value for key, value in values.items() if key not in ignored}


def _is_idle(term: LossTerm, values: Mapping[str, Any], branch: MotionBranch) -> bool:
    """Return True if the settings leave a term without its inputs, or without a gradient."""
    if values.get("stills") and term.needs & (Needs.VIDEO | Needs.IMAGE):
        return True
    if term.name == "video_motion":  # distillation computes it only for the real clips
        return values.get("distillation.p_real") == 0
    if term.name == "regularization":  # trains only the motion encoder, whose last layer is unused
        layers = None if values.get("lora.rank") else branch.encoder_layers
        is_frozen = layers is not None and values.get("stop_grad_index", 0) >= max(1, layers - 1)
        return is_frozen or values.get("lora.target") == "network"
    return False


def _read_config(component: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError):
        return dict(json.loads((component / "config.json").read_bytes()))
    return {}
