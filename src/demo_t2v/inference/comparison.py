"""The columns of a comparison: one option's values, or a training run's checkpoints."""

from __future__ import annotations

import csv
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.field_types import FlagKey, UnquotedScalar
from demo_t2v.config.inference import FILE_OPTIONS, get_flag, select_options
from demo_t2v.config.key_hints import find_key, list_keys
from demo_t2v.config.schema import build_key_map, normalize_key
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_names import compute_short_hash, get_public_name, slugify
from demo_t2v.core.limits import MAX_COMPARED_VALUES
from demo_t2v.core.messages import inform, quote_value
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.records import find_differences, get_effective_settings, make_record
from demo_t2v.inference.routing import choose_model_for_requests, prepare_workloads
from demo_t2v.inference.synthetic.default_model import choose_base_model, get_built_in_model_option
from demo_t2v.inference.workload import DEPENDENT_OPTIONS, Workload
from demo_t2v.weights.resolve import resolve_for_config
from demo_t2v.weights.run_snapshots import read_run_snapshots

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner

UNSET: Final = "default"
"""The value that leaves the varied option unset."""
_EXAMPLE: Final = "--vary guidance_scale=1,2,4"
_PLAIN_VALUE: Final = re.compile(r"[a-z0-9_.-]{0,39}[a-z0-9]")
"""A value that can be part of a folder's name on every system."""
_TRAINED_DEFAULTS: Final = ("num_frames", "height", "width", "fps", "negative_prompt")
"""The settings in which a trained model's defaults can differ from those of its base."""


@dataclass(frozen=True)
class Column:
    """The settings of one column, whose output folder is called `name`."""

    label: str
    name: str
    config: InferenceConfig


@dataclass(frozen=True)
class Comparison:
    """The columns to compare, of which the first is the baseline."""

    name: str
    """The varied option, or the name of the run."""
    columns: Sequence[Column]
    varies_files: bool
    """Whether the columns differ in their models or other files, which may be copies."""

    def prepare(
        self, out: Path, build_jobs: Callable[[InferenceConfig], list[Job]], overwrite: bool
    ) -> list[Workload]:
        """Plan each column's videos in a subfolder of `out`. The columns share loaded models.

        Videos with other settings stay next to the new ones, so callers must use `list_files`.
        Raises UserError if a column is invalid, or gives the same videos as another.
        """
        requests = [
            (column.config.model_copy(update={"out": f"{out / column.name}/"}), jobs)
            for column in self.columns
            for jobs in [build_jobs(column.config)]
        ]
        has_model = "model" in requests[0][0].model_fields_set
        if not has_model:
            _check_common_base(self.columns)
        if not has_model and any(config.loras for config, _ in requests):
            # A LoRA gets the prompts as typed, so the columns without one must get them too.
            model = get_built_in_model_option(choose_model_for_requests(requests).name)
            requests = [(c.model_copy(update={"model": model}), jobs) for c, jobs in requests]
        loaded: dict[str, Runner] = {}
        workloads = prepare_workloads(requests, overwrite, loaded, allow_variants=True)
        if not _have_same_seeds(workloads):
            inform(
                "Rows of the prompt file have moved. Generating their videos again, so that all "
                "columns have the same seeds."
            )
            requests = [(c, [replace(j, is_numbered=False) for j in jobs]) for c, jobs in requests]
            workloads = prepare_workloads(requests, overwrite, loaded, allow_variants=True)
        pairs = combinations(zip(self.columns, workloads, strict=True), 2)
        for (one, first), (other, second) in pairs:
            if not self.varies_files and _have_same_videos(first, second):
                raise UserError(
                    f"{one.label} and {other.label} give the same videos. Remove one of the "
                    "values, or check that the option applies and that no column of the prompt "
                    "file replaces it."
                )
        return workloads

    def check_models(self, workloads: Sequence[Workload]) -> None:
        """Load each column's model, so that no column is refused after another was generated.

        The first column comes last, so its model stays loaded. Ray loads models on its workers.
        """
        for column, work in reversed([*zip(self.columns, workloads, strict=True)]):
            if work.missing and work.config.engine == "local":
                try:
                    work.load_model()
                except UserError as error:
                    raise UserError(f"{column.label}: {error}") from None


def parse_variation(text: str) -> tuple[str, list[str]]:
    """Split `OPTION=VALUE,VALUE` into a config key and its values, which are quoted as in CSV."""
    name, equals, rest = text.partition("=")
    if not equals:
        raise ConfigError(
            f"Expected an option and its values, as in {_EXAMPLE}, but got {quote_value(text)}."
        )
    key = _find_varied_key(normalize_key(name.strip().lstrip("-")))
    try:
        (values,) = csv.reader([rest], skipinitialspace=True, strict=True)
    except csv.Error:
        raise ConfigError(
            f"Cannot split {quote_value(rest)} into values. Put a value with commas, line breaks "
            "or quotes in double quotes, and double the quotes inside it."
        ) from None
    values = [value.strip() for value in values]
    if len(values) < 2:
        raise ConfigError(
            f"--vary {name} needs at least two values, separated by commas, as in {_EXAMPLE}."
        )
    if len(values) > MAX_COMPARED_VALUES:
        raise ConfigError(
            f"--vary accepts at most {MAX_COMPARED_VALUES} values, but got {len(values):,}."
        )
    return key, values


def _find_varied_key(name: str) -> str:
    allowed = [*select_options(lambda option: option.shapes_video or option.indirect), "resolution"]
    keys = build_key_map(InferenceConfig).get(name, ())
    key = keys[0] if len(keys) == 1 else name
    if key in allowed:
        return key
    if key in ("prompt", "infer_dataset.csv_path"):
        raise ConfigError(
            "All columns have the same prompts. To show several prompts, pass --prompts FILE."
        )
    if keys:
        raise ConfigError(
            f"Cannot vary {name}, because it does not change a video. Vary an option such as "
            "guidance_scale, seed or lora."
        )
    similar = find_key(name, list_keys(InferenceConfig, ()))
    hint = f"Did you mean {similar}?" if similar else f"Choose one of: {', '.join(allowed)}."
    raise ConfigError(f"Cannot vary {quote_value(name)}, because there is no such option. {hint}")


def compare_values(config: InferenceConfig, key: str, values: Sequence[str]) -> Comparison:
    """Make one column for each value of an option. Raises ConfigError for an invalid value."""
    option = key if key in InferenceConfig.pairs else get_flag(key).removeprefix("--")
    columns: list[Column] = []
    for value in values:
        own = _set_option(config, key, value)
        if isinstance(number := getattr(own, key, None), float) and value != UNSET:
            value = f"{number:.15g}"
        shown = get_public_name(value) if key in FILE_OPTIONS else value or '""'
        name = f"{option}-{value}"
        if not _PLAIN_VALUE.fullmatch(value):
            name = f"{slugify(f'{option} {shown}', 50)}-{compute_short_hash(value)[:8]}"
        if any(column.name == name for column in columns):
            raise ConfigError(f"--vary {key} has the value {quote_value(value)} twice.")
        columns.append(Column(f"{option}={shown}", name, own))
    return Comparison(option, _drop_unused_options(columns), key in FILE_OPTIONS)


def _set_option(config: InferenceConfig, key: str, value: str) -> InferenceConfig:
    if value == UNSET and key != "model":
        return _remove_options(config, InferenceConfig.pairs.get(key, [key]))
    flag = FlagKey(key, f"--vary {key}")
    if key in InferenceConfig.pairs:  # `256` or `480x832`
        height, _, width = value.partition("x")
        return _update(config, {flag: [height, width or height]})
    return _update(config, {flag: UnquotedScalar(value) if value in ("none", "off") else value})


def _update(config: InferenceConfig, options: Mapping[str, Any]) -> InferenceConfig:
    updated: InferenceConfig = load(InferenceConfig, config, (), options)
    return updated


def _remove_options(config: InferenceConfig, keys: Sequence[str]) -> InferenceConfig:
    return InferenceConfig.model_validate(config.model_dump(exclude_unset=True, exclude={*keys}))


def _drop_unused_options(columns: Sequence[Column]) -> list[Column]:
    """Remove options such as the LoRA strength from the columns in which they have no effect."""
    used = {
        key: other
        for key, other in DEPENDENT_OPTIONS.items()
        if any(getattr(column.config, other) for column in columns)
    }
    return [
        replace(column, config=_remove_options(column.config, unused))
        for column in columns
        for unused in [[key for key, other in used.items() if not getattr(column.config, other)]]
    ]


def compare_run(config: InferenceConfig, path: Path) -> Comparison:
    """Make columns for a run's base and checkpoints. `config.model` replaces the base, if set.

    Raises UserError if the run has nothing to compare, or its base is missing.
    """
    run = read_run_snapshots(path)
    key = "lora" if run.is_lora else "model"
    if run.is_lora and config.lora is not None:
        raise ConfigError(
            f"The columns of {path} are LoRAs. Remove {get_flag(key)}, or compare other LoRAs with "
            "--vary lora=none,FIRST,SECOND."
        )
    if run.is_lora:
        config = _adopt_clip_shape(config, [*run.snapshots.values()][-1])
    columns = [
        Column(label, slugify(label, 40), _update(config, {key: str(folder)}))
        for label, folder in run.snapshots.items()
    ]
    if run.is_lora or "model" in config.model_fields_set:
        columns.insert(0, Column("base", "base", config))
    elif base := run.find_base():
        columns.insert(0, Column("base", "base", _update(config, {"model": base})))
    if len(columns) < 2:
        raise UserError(
            f"{path} has only one model to compare. Pass a baseline with --model, or wait for "
            "another checkpoint."
        )
    if not run.is_lora:
        columns[0] = _adopt_defaults(columns[0], columns[-1].config)
    return Comparison(path.resolve().name, _drop_unused_options(columns), varies_files=True)


def _adopt_clip_shape(config: InferenceConfig, lora: Path) -> InferenceConfig:
    """Default to the size, length and frame rate of the clips that a LoRA was trained on."""
    from demo_t2v.weights.lora.info import LoraInfo  # imports diffusers

    info = LoraInfo.read(lora)
    trained = info.get_call_arguments() | ({"fps": info.record.fps} if info.record else {})
    for keys in (("height", "width"), ("num_frames", "window_frames"), ("fps",)):
        if config.model_fields_set.isdisjoint(keys):
            config = _update(config, {key: trained[key] for key in keys if key in trained})
    return config


def _adopt_defaults(base: Column, trained: InferenceConfig) -> Column:
    """Give a run's base the clip size and negative prompt that the trained model defaults to."""
    own, wanted = (resolve_for_config(c).resolve_config(c) for c in (base.config, trained))
    keys = [key for key in _TRAINED_DEFAULTS if getattr(own, key) != getattr(wanted, key)]
    if min(own.guidance_scale, wanted.guidance_scale) <= 1:  # as in a distilled model
        keys = [key for key in keys if key != "negative_prompt"]
    return replace(base, config=_update(base.config, {key: getattr(wanted, key) for key in keys}))


def _check_common_base(columns: Sequence[Column]) -> None:
    """Raise UserError if the columns' LoRAs or motion tokens need different models."""
    bases = {base.name: column for column in columns if (base := choose_base_model(column.config))}
    if len(bases) > 1:
        (first, one), (second, other), *_ = bases.items()
        raise UserError(
            f"{one.label} was trained on {first}, but {other.label} on {second}. To apply each "
            "LoRA to its own base, pass their folders to --vary model=FIRST,SECOND."
        )


def _have_same_seeds(workloads: Sequence[Workload]) -> bool:
    """Return False if only some columns reuse a moved row's video, which has its earlier seed."""
    seeds: dict[tuple[str, int], set[int]] = defaultdict(set)
    for work in workloads:
        records = work.folder.read_records()
        for job, video in work.plan.videos.items():
            used = records[video.file]["seed"] if video.action == "keep" else job.seed
            seeds[job.id, job.seed].add(used)
    return all(len(used) == 1 for used in seeds.values())


def _have_same_videos(first: Workload, second: Workload) -> bool:
    def get_settings(work: Workload, job: Job) -> dict[str, Any]:
        return get_effective_settings(make_record(job, work.plan.shared))

    return first.config.format == second.config.format and all(
        one.seed == other.seed
        and not find_differences(get_settings(first, one), get_settings(second, other))
        for one, other in zip(first.jobs, second.jobs, strict=True)
    )
