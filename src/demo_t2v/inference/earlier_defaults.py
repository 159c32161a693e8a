"""An output folder goes on with the default settings with which it was begun.

Before there was the option `flow_shift`, Wan and LTX-Video had an empty negative prompt, the flow
shift of the model's scheduler, and for some models other steps and guidance.
"""

from __future__ import annotations

from demo_t2v.backbones.specs import diffusers_defaults
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.messages import log_once
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.model_zoo.model import ModelInfo

FLOW_SHIFT = "flow_shift"
"""The option that the settings of earlier videos lack."""


def is_earlier(folder: OutputFolder, config: InferenceConfig) -> bool:
    """Whether a folder has videos of its model from before, and no option asks for others."""
    if config.flow_shift is not None:
        return False
    return any(
        FLOW_SHIFT not in entry["settings"]
        for entry in folder.entries()
        if entry.get("model_hash") == folder.model_hash and isinstance(entry.get("settings"), dict)
    )


def with_earlier_defaults(
    complete: ResolvedConfig, model: ModelInfo, config: InferenceConfig
) -> ResolvedConfig:
    """A complete configuration with the former defaults, where `config` has no value."""
    steps = 40 if model.index.get("boundary_ratio") else 50
    earlier = {
        "num_inference_steps": round(complete.num_inference_steps * steps / model.defaults.steps),
        "guidance_scale": diffusers_defaults(model.index).guidance,
        "negative_prompt": "",
    }
    changes = {key: value for key, value in earlier.items() if getattr(config, key) is None}
    log_once(
        f"{config.out}: goes on with the flow shift and the negative prompt of its videos, which "
        "were made before those were the published ones; another --out has these"
    )
    return complete.model_copy(update={**changes, FLOW_SHIFT: None})
