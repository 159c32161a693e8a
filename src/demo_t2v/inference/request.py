"""Resolve a command's model, settings and jobs. The output folder has no part in this."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod
from pathlib import Path
from typing import Any, Final

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import FILE_OPTIONS, ResolvedConfig, get_video_settings
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import compute_short_hash, get_public_name
from demo_t2v.core.messages import quote_value
from demo_t2v.core.progress import report_phase
from demo_t2v.inference.input_images import attach_image_metadata, fit_flow_shift
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import check_motion_support, check_separate_guidance
from demo_t2v.inference.records import (
    DEMO_FAMILY,
    LORA_SCALING,
    OTHER_FAMILY,
    RECORD_VERSION,
    VideoRecord,
    make_record,
)
from demo_t2v.inference.synthetic.default_model import get_built_in_model_option
from demo_t2v.inference.synthetic.limits import convert_speed_to_adverb
from demo_t2v.loaders.fingerprint import hash_file
from demo_t2v.synthetic.prompts.prompt_parser import parse_prompt
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve, resolve_for_config

_SCALING_KEYS: Final = ("r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora")


@dataclass(frozen=True)
class Request:
    """The videos that a command asks for, all with one model."""

    model: ModelInfo
    config: ResolvedConfig
    jobs: Sequence[Job]
    shared: VideoRecord
    """The fields that the records of all videos share."""
    given: InferenceConfig
    """The config before the model's defaults were filled in."""
    is_routed: bool = False
    """Whether the model was chosen from the prompts."""
    _settings: dict[str, dict[str, Any]] = field(default_factory=dict)

    @cached_property
    def has_camera_motion(self) -> bool:
        """Whether any prompt or motion prompt asks a built-in model to move the camera."""
        texts = {text for job in self.jobs for text in (job.prompt, job.motion) if text}
        return any(parse_prompt(text).camera_motion for text in texts)

    def make_record(self, job: Job) -> VideoRecord:
        """Return the record of a requested video."""
        return make_record(job, self.shared)

    def is_typed(self, job: Job) -> bool:
        """Return True if the job's prompt was typed, rather than read from a row of a file."""
        return job.row_seed is None and job.seed == self.config.seed + job.repeat

    def resolve_settings(self, name: str) -> dict[str, Any]:
        """Return the settings with the defaults of another built-in model, if it accepts them."""
        if name not in self._settings:
            self._settings[name] = {}
            with suppress(UserError):
                model = resolve(get_built_in_model_option(name))
                self._settings[name] = get_video_settings(model.resolve_config(self.given))
        return self._settings[name]


def resolve_request(
    config: InferenceConfig,
    jobs: Sequence[Job],
    is_routed: bool = False,
    extra_settings: Mapping[str, Any] | None = None,
    model: ModelInfo | None = None,
) -> Request:
    """Open the model unless it is given, fill in its defaults, and check the jobs.

    Raises UserError if the settings, prompts or model are invalid.
    """
    with report_phase("opening the model"):
        model = model or resolve_for_config(config)
    complete = model.resolve_config(config)
    if model.accepts_image or any(job.image for job in jobs):
        jobs = attach_image_metadata(jobs, model, config, complete)
    # If only one dimension is set, the input images determine the number of pixels.
    has_one_dimension = (config.height is None) != (config.width is None)
    if is_sized_by_images := has_one_dimension and any(job.size for job in jobs):
        jobs = [replace(job, size=job.size or (complete.height, complete.width)) for job in jobs]
        jobs, complete = fit_flow_shift(jobs, model, config, complete)
    jobs = convert_speed_to_adverb(jobs, model, complete)
    effective = [job.with_substitutes_applied for job in jobs]
    check_motion_support(effective, complete, model.speed_calibration, model.frames_per_latent)
    check_speed(jobs, model)
    if any(job.motion for job in jobs) and not model.has_motion:
        raise ConfigError(
            f"{config.model} has no motion branch and cannot use motion prompts. Remove them "
            "or use a DEMO model."
        )
    check_separate_guidance(jobs, complete, model)
    shared = VideoRecord(
        model=model.public_name,
        model_hash=model.fingerprint,
        family=DEMO_FAMILY if model.is_demo else OTHER_FAMILY,
        settings={**build_manifest_settings(complete, model), **(extra_settings or {})},
        version=RECORD_VERSION,
    )
    if model.loras and model.index.get("transformer_2", [None])[0]:
        shared["lora_experts"] = [lora.expert for lora in model.loras]
    if is_sized_by_images:  # memory is planned for the largest size
        height, width = max((job.size for job in jobs if job.size), key=prod)
        complete = complete.model_copy(update={"height": height, "width": width})
    return Request(model, complete, jobs, shared, config, is_routed)


def get_public_settings(config: InferenceConfig) -> dict[str, Any]:
    """Return `get_video_settings` with the public name of each file."""
    settings = get_video_settings(config)
    for key in settings.keys() & FILE_OPTIONS:
        if isinstance(names := settings[key], list):
            settings[key] = [*map(get_public_name, names)]
        elif names:
            settings[key] = get_public_name(names)
    return settings


def build_manifest_settings(config: InferenceConfig, model: ModelInfo) -> dict[str, Any]:
    """Build the settings that are stored in the manifest.

    Raises UserError if a LoRA or motion token is not found.
    """
    settings = get_public_settings(config)
    # The model's fingerprint does not cover the speed calibration.
    if config.speed is not None and model.speed_calibration is not None:
        settings["speed_calibration"] = hash_file(model.components_folder / SPEED_FILE)[:16]
    if config.motion_word:
        from demo_t2v.loaders.motion_tokens import find_motion_token_file  # imports torch

        hashes = [hash_path(find_motion_token_file(source))[:16] for source in config.motion_word]
        settings["motion_word_hash"] = " ".join(hashes)
    for name, file in model.single_files.items():
        settings[f"{name}_hash"] = hash_file(file.path)[:16]
    if config.lora is None:
        return settings
    from demo_t2v.loaders.lora.files import find_lora_file, find_peft_config  # imports torch

    files = [lora.file for lora in model.loras]
    files = files or [find_lora_file(lora.source) for lora in config.loras]
    scaling = [_read_lora_scaling(find_peft_config(file)) for file in files]
    settings[LORA_SCALING] = compute_short_hash(json.dumps(scaling, sort_keys=True))
    return settings | {"lora_hash": " ".join(hash_file(file)[:16] for file in files)}


def _read_lora_scaling(peft_config: Path | None) -> dict[str, Any]:
    """Read the ranks and alphas that a LoRA stores outside its weight file."""
    if peft_config is not None:
        with suppress(OSError, ValueError, AttributeError):  # the loader reports an invalid file
            config = json.loads(peft_config.read_bytes(), parse_int=float)
            return {key: config[key] for key in _SCALING_KEYS if config.get(key)}
    return {}


def check_speed(jobs: Sequence[Job], model: ModelInfo) -> None:
    """Raise ConfigError if an absolute speed is requested for an in-place motion.

    Absolute speeds are given in `px` or `sides/s` and apply only if the subject moves across the
    frame. Whether a motion happens in place is looked up in the model's training dataset.
    """
    distances = {
        (job.speed, job.with_substitutes_applied.motion or job.with_substitutes_applied.prompt)
        for job in jobs
        if job.speed is not None and job.speed.endswith(("px", "sides/s"))
    }
    if not distances:
        return
    from demo_t2v.synthetic.dataset import find_model_dataset  # imports numpy

    dataset = find_model_dataset(model.folder)
    for speed, text in distances:
        if dataset is not None and dataset.moves_in_place(text):
            raise ConfigError(
                f"--speed {speed} applies only to motions that travel across the frame, but got "
                f"{quote_value(text[:60])}. Use a multiple of the normal speed, such as 1.4x."
            )
