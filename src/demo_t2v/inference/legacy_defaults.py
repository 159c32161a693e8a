"""Backward-compatible defaults for resuming in an output folder created by an older version.

Before the `flow_shift` option existed, Wan and LTX-Video used an empty negative prompt and the flow
shift of the model's scheduler. Some models also had a different default number of steps and
guidance scale. Before the `timestep_spacing` option existed, the `euler` and `heun` schedulers used
`linspace` spacing.
"""

from __future__ import annotations

from demo_t2v.backbones.specs import get_diffusers_defaults
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.manifest import get_record_settings
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.model_zoo.model import ModelInfo

FLOW_SHIFT = "flow_shift"
"""The setting used to detect old manifest records, which do not contain it."""


def uses_legacy_defaults(folder: OutputFolder, config: InferenceConfig) -> bool:
    """Return True if this run should use the defaults of an older version.

    This is the case if `config` does not set `flow_shift` and `folder` contains videos that an
    older version generated with the same model.
    """
    if config.flow_shift is not None:
        return False
    return any(
        FLOW_SHIFT not in entry["settings"]
        for entry in folder.read_records()
        if entry.get("model_hash") == folder.model_hash and isinstance(entry.get("settings"), dict)
    )


def keep_timestep_spacing(complete: ResolvedConfig, folder: OutputFolder) -> ResolvedConfig:
    """Keep linspace timestep spacing if the existing videos in the output folder used it."""
    records = (
        entry for entry in folder.read_records() if entry.get("model_hash") == folder.model_hash
    )
    spacings = {
        settings["timestep_spacing"]
        for settings in map(get_record_settings, records)
        if settings["scheduler"] == complete.scheduler
    }
    if "linspace" not in spacings:
        return complete
    warn_once(
        f"{complete.out} contains videos generated with --timestep-spacing linspace, so this run "
        "uses it too. Use a new --out folder to get the noise levels that few-step LoRAs expect."
    )
    return complete.model_copy(update={"timestep_spacing": "linspace"})


def apply_legacy_defaults(
    complete: ResolvedConfig, model: ModelInfo, config: InferenceConfig
) -> ResolvedConfig:
    """Apply the legacy defaults to all options that the user did not set in `config`."""
    steps = 40 if model.index.get("boundary_ratio") else 50
    legacy = {
        "num_inference_steps": round(complete.num_inference_steps * steps / model.defaults.steps),
        "guidance_scale": get_diffusers_defaults(model.index).guidance,
        "negative_prompt": "",
    }
    changes = {key: value for key, value in legacy.items() if getattr(config, key) is None}
    warn_once(
        f"{config.out} was created with the defaults of an older version, so its flow shift and "
        "negative prompt are kept. Use a new --out folder to get the official defaults."
    )
    return complete.model_copy(update={**changes, FLOW_SHIFT: None})
