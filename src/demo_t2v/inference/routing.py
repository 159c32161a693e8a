"""Assign a built-in model to each generation job when the user has not specified a model.

`inference.default_model` chooses the model for a single prompt. This module also takes existing
videos in the output folder into account, groups the jobs by model, and logs the choices to stderr.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import warn_once
from demo_t2v.inference.default_model import (
    OTHER_MODELS_HINT,
    ModelChoice,
    SubstitutePrompts,
    choose_base_model,
    describe_limits,
    get_built_in_model_option,
    route_prompt,
)
from demo_t2v.inference.folders import open_folder
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.legacy_ids import restore_float_ids
from demo_t2v.inference.manifest import MANIFEST, get_record_settings, open_manifest
from demo_t2v.inference.mixed_workload import MixedWorkload
from demo_t2v.inference.video_names import make_file_name
from demo_t2v.inference.workload import Workload
from demo_t2v.loaders.model_folder import (
    BUILT_IN,
    DEFAULT_MODEL,
    FORMER_DEFAULT_FINGERPRINT,
    FORMER_DEFAULT_MODEL,
)
from demo_t2v.model_zoo.resolve import resolve

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

_MAX_MESSAGES: Final = 20
"""Maximum number of prompt substitutions that are logged individually."""
_BUILT_IN_NAMES: Final = {name: name for name in BUILT_IN} | {
    str(BUILT_IN[DEFAULT_MODEL]): DEFAULT_MODEL,
    FORMER_DEFAULT_MODEL: DEFAULT_MODEL,  # new videos of the same prompt use the current weights
}
"""Maps the `model` field of a manifest record to the name of a built-in model."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class RoutedJob:
    """A job with its assigned model and any substitute prompts."""

    job: Job
    model: ModelChoice
    message: str = ""
    """A description of the prompt substitution, if any."""


def prepare_workload(
    config: InferenceConfig,
    jobs: Sequence[Job],
    overwrite: bool = False,
    loaded: dict[str, Runner] | None = None,
    share_model: bool = False,
    allow_variants: bool = False,
) -> Workload:
    """Call `Workload.prepare`, first choosing each job's model and prompts if no model is set.

    With `share_model`, jobs with the same content prompt use the same model, as required for a
    grid column. See `Workload.prepare` for `allow_variants`.
    """
    if "model" in config.model_fields_set:
        work = Workload.prepare(config, jobs, overwrite, loaded, None, allow_variants)
        if config.lora is None:
            prompts = dict.fromkeys(job.prompt for job in work.missing)
            notes = [note for text in prompts if (note := describe_limits(config.model, text))]
            for note in notes:
                warn_once(note)
            if notes:
                warn_once(OTHER_MODELS_HINT)
        return work
    folder = open_folder(config.out, model="", settings={}, model_hash="")
    jobs = restore_float_ids(jobs, folder, config)  # routing looks videos up by ID and seed
    records = folder.read_existing_records()
    routes = route_jobs(config, jobs, records, overwrite, share_model, allow_variants)
    assignments = [(get_built_in_model_option(route.model.name), route.job) for route in routes]
    work = MixedWorkload.prepare_models(config, assignments, overwrite, loaded, allow_variants)
    missing = {_make_video_key(job.manifest_fields) for job in work.missing}
    log_routing_decisions(
        [route for route in routes if _make_video_key(route.job.manifest_fields) in missing]
    )
    return work


def route_jobs(
    config: InferenceConfig,
    jobs: Sequence[Job],
    records: Iterable[Mapping[str, Any]] = (),
    overwrite: bool = False,
    share_model: bool = False,
    allow_variants: bool = False,
) -> list[RoutedJob]:
    """Choose the model and prompts for each job, given the `records` of the existing videos.

    `_inherit_choices` states what a record may decide.
    """
    base = choose_base_model(config)
    shared_motions: dict[str, dict[str, None]] = {}
    for job in jobs if share_model else ():
        shared_motions.setdefault(job.prompt, {})[job.motion or job.prompt] = None

    @cache
    def route(
        prompt: str, motion: str | None, model: ModelChoice | None
    ) -> tuple[ModelChoice, SubstitutePrompts]:
        motions = [*shared_motions[prompt]] if share_model else None
        return route_prompt(prompt, motion, config, model, motions)

    routes = []
    inherited = _inherit_choices(config, jobs, records, share_model, allow_variants)
    for job, (model, new) in zip(jobs, inherited, strict=True):
        model = base or model
        if model is None or new is None or overwrite:
            model, new = route(job.prompt, job.motion, model)
        routes.append(RoutedJob(job.with_substitute(new.prompt, new.motion), model, new.message))
    return routes


def log_routing_decisions(routes: Sequence[RoutedJob]) -> None:
    """Log each prompt substitution and each choice of a non-default model."""
    if get_rank() != 0:
        return
    prompts = {route.job.prompt for route in routes}
    by_model: dict[str, list[RoutedJob]] = {}
    for route in routes:
        if route.model.reason:
            by_model.setdefault(route.model.name, []).append(route)
    lines = []
    for name, group in by_model.items():
        reasons = {route.model.reason for route in group}
        count = len({route.job.prompt for route in group})
        if len(reasons) == 1 and count == len(prompts):
            lines.append(reasons.pop())
        else:
            lines.append(
                f"Using {name} for {count:,} of {len(prompts):,} prompts. {MANIFEST} records the "
                "model of each video."
            )
    messages = list(dict.fromkeys(route.message for route in routes if route.message))
    lines += messages[:_MAX_MESSAGES]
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
    with open_manifest(file.parent) as manifest:
        record = manifest.get_record(file.name) or {}
    name = _BUILT_IN_NAMES.get(str(record.get("model")))
    if name is None:
        return None
    if record.get("model_hash") == FORMER_DEFAULT_FINGERPRINT:
        name = FORMER_DEFAULT_MODEL
    reason = "" if name == DEFAULT_MODEL else f"Using {name} because it generated {file}."
    return ModelChoice(name, reason)


def _inherit_choices(
    config: InferenceConfig,
    jobs: Sequence[Job],
    records: Iterable[Mapping[str, Any]],
    share_model: bool,
    allow_variants: bool,
) -> Iterator[tuple[ModelChoice | None, SubstitutePrompts | None]]:
    """Yield the model and prompts that each job inherits from existing videos, or None for each.

    A job is routed as in an empty folder, with two exceptions:

    1. A prompt keeps the built-in model of an existing video of that prompt.
    2. A job keeps the prompts of its own video, which has the same request and the same settings,
       so that the video stays finished. With `allow_variants`, this excludes prompts that may come
       from a command with `--model`, because the substituted video can get a file of its own.

    `records` must not include deleted videos, which decide nothing.
    """
    records = [record for record in records if str(record.get("model")) in _BUILT_IN_NAMES]
    if allow_variants:  # the last record wins, and an original takes precedence over its variants
        records.reverse()
    by_prompt = {str(record.get("prompt")): record for record in records}
    by_texts = {
        (str(record.get("prompt")), str(record.get("motion"))): record for record in records
    }
    by_video = {} if allow_variants else {_make_video_key(record): record for record in records}
    own_videos: dict[tuple[str, ...], dict[str, Mapping[str, Any]]] = {}
    for record in _select_same_settings(records, config):
        own_videos.setdefault(_make_video_key(record), {})[record.get("file", "")] = record
    for job in jobs:
        key = _make_video_key(job.manifest_fields)
        if files := own_videos.get(key):
            own = files.get(make_file_name(job, config.format)) or [*files.values()][-1]
            prompt = own.get("substitute")
            motion = own.get("substitute_motion")
            prompts = SubstitutePrompts(prompt or job.prompt, motion or job.motion)
            # With --model, only --speed rewrites the prompts.
            was_routed = bool(prompt or motion) and job.speed is None
            yield _get_recorded_model(own), prompts if was_routed or not allow_variants else None
        else:
            same_texts = None if share_model else by_texts.get((job.prompt, str(job.motion)))
            related = by_video.get(key) or same_texts or by_prompt.get(job.prompt)
            yield _get_recorded_model(related) if related else None, None


def _select_same_settings(
    records: Iterable[Mapping[str, Any]], config: InferenceConfig
) -> list[Mapping[str, Any]]:
    """Return the records whose settings equal those that `config` gives with their model."""

    @cache
    def get_settings(model: str) -> Mapping[str, Any] | None:
        try:
            model_info = resolve(get_built_in_model_option(_BUILT_IN_NAMES[model]))
            return get_video_settings(model_info.resolve_config(config))
        except (KeyError, UserError):
            return None

    def has_same_settings(record: Mapping[str, Any]) -> bool:
        if "settings" not in record:  # `OutputFolder` compares an old record's other fields
            return record.get("format") in (None, config.format)
        wanted = get_settings(str(record.get("model")))
        recorded = get_record_settings(record)
        return wanted is not None and all(
            recorded.get(key) == value or value == "auto"
            for key, value in wanted.items()
            # Each video has its own seed, and `OutputFolder` compares weight files by their hashes.
            if key != "seed" and not (value and f"{key}_hash" in recorded)
        )

    return [record for record in records if has_same_settings(record)]


def _get_recorded_model(record: Mapping[str, Any]) -> ModelChoice:
    name = _BUILT_IN_NAMES[record["model"]]
    if name == DEFAULT_MODEL:
        return ModelChoice(name)
    reason = f"Using {name} because the output folder already has a {name} video of this prompt."
    return ModelChoice(name, reason)


def _make_video_key(record: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a key that identifies a video, ignoring its model and substitute prompts."""
    return tuple(str(record.get(key)) for key in ("id", "prompt", "repeat", "seed", "motion"))
