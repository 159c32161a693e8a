"""Choose one built-in model for a command without `--model`, and adapt its prompts to the model."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.default_model import (
    OTHER_MODELS_HINT,
    ModelChoice,
    choose_common_model,
    describe_limits,
    get_built_in_model_option,
    substitute_prompt,
)
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.manifest import MANIFEST, read_manifest
from demo_t2v.inference.workload import Workload
from demo_t2v.weights.model_folder import BUILT_IN, DEFAULT_MODEL

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_MAX_MESSAGES: Final = 20
"""Maximum number of prompt substitutions that are logged individually."""
_log = logging.getLogger(__name__)


def prepare_workload(
    config: InferenceConfig,
    jobs: Sequence[Job],
    overwrite: bool = False,
    loaded: dict[str, Runner] | None = None,
    allow_variants: bool = False,
) -> Workload:
    """Call `Workload.prepare`, first choosing the model and prompts if no model is set."""
    if "model" in config.model_fields_set:
        work = Workload.prepare(config, jobs, overwrite, loaded, allow_variants)
        prompts = dict.fromkeys(job.prompt for job in work.missing if config.lora is None)
        notes = [note for text in prompts if (note := describe_limits(config.model, text))]
        for note in [*notes, OTHER_MODELS_HINT] if notes else ():
            warn_once(note)
        return work
    model = choose_common_model([(job.prompt, job.motion) for job in jobs], config)
    substitute = cache(lambda prompt, motion: substitute_prompt(model.name, prompt, motion, config))
    pairs = ((job, substitute(job.prompt, job.motion)) for job in jobs)
    jobs = [job.with_substitute(new.prompt, new.motion) for job, new in pairs]
    routed = config.model_copy(update={"model": get_built_in_model_option(model.name)})
    work = Workload.prepare(routed, jobs, overwrite, loaded, allow_variants, is_routed=True)
    if work.missing and work.coordinator.is_main:
        _log_choices(model, (substitute(job.prompt, job.motion).message for job in work.missing))
    return work


def _log_choices(model: ModelChoice, substitutions: Iterable[str]) -> None:
    messages = [*filter(None, dict.fromkeys(substitutions))]
    lines = [*filter(None, [model.reason]), *messages[:_MAX_MESSAGES]]
    if len(messages) > _MAX_MESSAGES:
        lines.append(
            f"{len(messages) - _MAX_MESSAGES:,} more videos differ from their prompts. {MANIFEST} "
            "records each replaced prompt as `substitute`."
        )
    for line in lines:
        _log.warning("%s", line, extra={"each": True})
    if messages:
        warn_once(OTHER_MODELS_HINT)


def find_video_model(file: Path) -> ModelChoice | None:
    """Look up which built-in model generated a video in the manifest of the video's folder."""
    model = read_manifest(file.parent, file.name).get(file.name, {}).get("model")
    name = next((name for name, folder in BUILT_IN.items() if model in (name, str(folder))), None)
    if name is None:
        return None
    reason = "" if name == DEFAULT_MODEL else f"Using {name} because it generated {file}."
    return ModelChoice(name, reason)
