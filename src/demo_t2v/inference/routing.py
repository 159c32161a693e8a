"""Choose one built-in model for a command without `--model`, and adapt its prompts to the model."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from demo_t2v.conditioning.speed import NAMED_SPEEDS
from demo_t2v.config import InferenceConfig
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.outputs import MANIFEST, read_manifest
from demo_t2v.inference.synthetic.default_model import (
    OTHER_MODELS_HINT,
    ModelChoice,
    SubstitutePrompts,
    choose_common_model,
    describe_job_prompts,
    describe_limits,
    get_built_in_model_option,
    substitute_prompt,
)
from demo_t2v.inference.workload import Workload
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_MAX_EXAMPLES: Final = 3
"""Maximum number of rewritten prompts that are logged individually."""
_log = logging.getLogger(__name__)


def prepare_workload(
    config: InferenceConfig,
    jobs: Sequence[Job],
    overwrite: bool = False,
    loaded: dict[str, Runner] | None = None,
    allow_variants: bool = False,
) -> Workload:
    """Call `Workload.prepare`, first choosing the model and prompts if no model is set."""
    has_model = "model" in config.model_fields_set
    model = None if has_model else choose_model_for_requests([(config, jobs)])
    routed = route_request(model, config, jobs)
    work = Workload.prepare(*routed, overwrite, loaded, allow_variants, is_routed=not has_model)
    report_routing(model, [(config, work)])
    return work


def route_request(
    model: ModelChoice | None, config: InferenceConfig, jobs: Sequence[Job]
) -> tuple[InferenceConfig, Sequence[Job]]:
    """Adapt a request to the model that was chosen for it, if any."""
    if model is None:
        return config, jobs
    substitute = cache(partial(substitute_prompt, model.name, config=config))
    pairs = ((job, substitute(job.prompt, job.motion)) for job in jobs)
    replaced = [job.with_substitute(new.prompt, new.motion) for job, new in pairs]
    return config.model_copy(update={"model": get_built_in_model_option(model.name)}), replaced


def report_routing(
    model: ModelChoice | None, workloads: Sequence[tuple[InferenceConfig, Workload]]
) -> None:
    """Log the chosen model, if any, and how the missing videos will differ from their prompts."""
    substitutes: dict[Hashable, SubstitutePrompts] = {}
    for config, work in workloads:
        if model is None:  # `speed` can still add an adverb
            substitutes |= _describe_missing_videos(work)
        else:
            substitute = partial(substitute_prompt, model.name, config=config)
            substitutes |= _describe_missing_videos(work, substitute)
    if substitutes and workloads[0][1].coordinator.is_main:
        if model and model.reason:
            (_log.warning if model.is_compromise else inform)(model.reason)
        _log_substitutes(substitutes.values())
    if model is None:
        _warn_about_limits(workloads)


def _warn_about_limits(workloads: Sequence[tuple[InferenceConfig, Workload]]) -> None:
    """Name the parts of the prompts that a built-in model, chosen by the user, cannot show."""
    notes = [
        note
        for config, work in workloads
        for text in dict.fromkeys(job.prompt for job in work.missing if config.lora is None)
        if (note := describe_limits(config.model, text))
    ]
    if notes:
        for note in (*notes, OTHER_MODELS_HINT):
            warn_once(note)


def choose_model_for_requests(
    requests: Sequence[tuple[InferenceConfig, Sequence[Job]]],
) -> ModelChoice:
    """Choose one model for all prompts, as required by the LoRAs or the speed of any request."""
    strictest = max(
        (config for config, _ in requests),
        key=lambda config: (len(config.adapter_sources), config.speed not in (None, *NAMED_SPEEDS)),
    )
    prompts = [(job.prompt, job.motion) for _, jobs in requests for job in jobs]
    return choose_common_model(prompts, strictest)


def _describe_missing_videos(
    work: Workload, substitute: Callable[[str, str | None], SubstitutePrompts] = SubstitutePrompts
) -> dict[Hashable, SubstitutePrompts]:
    """Describe the prompts of the videos to generate, once for all repeats."""
    jobs = {
        (job.prompt, job.motion, job.substitute, job.substitute_motion): job for job in work.missing
    }
    return {
        key: describe_job_prompts(job, work.config, substitute(job.prompt, job.motion))
        for key, job in jobs.items()
    }


def _log_substitutes(substitutes: Collection[SubstitutePrompts]) -> None:
    """Log each rewrite in one line, or if there are many, their number and some examples."""
    rewrites = [each for each in substitutes if each.changes]
    if len(rewrites) > _MAX_EXAMPLES:
        differing = sum(each.differs for each in rewrites)
        effect = ""
        if differing:
            effect = f", and {differing:,} of them will look different than described"
        inform(
            f"Rewrote {len(rewrites):,} prompts{effect}. {MANIFEST} records each new prompt as "
            "`substitute` or `substitute_motion`. For example:"
        )
        rewrites = sorted(rewrites, key=lambda each: not each.differs)[:_MAX_EXAMPLES]
    for each in rewrites:  # in interactive mode, a repeated prompt gets its line again
        if each.differs:
            _log.warning("%s", each.message, extra={"each": True})
        else:
            inform(each.message)
    for each in substitutes:
        if each.differs and not each.changes:
            _log.warning("%s", each.message)
    if any(each.differs for each in substitutes):
        warn_once(OTHER_MODELS_HINT)


def find_video_model(file: Path) -> ModelChoice | None:
    """Look up which built-in model generated a video in the manifest of the video's folder."""
    model = read_manifest(file.parent, file.name).get(file.name, {}).get("model")
    name = next((name for name, folder in BUILT_IN.items() if model in (name, str(folder))), None)
    if name is None:
        return None
    reason = "" if name == DEFAULT_MODEL else f"Using {name} because it generated {file}."
    return ModelChoice(name, reason)
