"""Combine the axes of a comparison into columns, each with its label, folder name and config."""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, product
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import LoraOptions
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_names import slugify
from demo_t2v.core.limits import MAX_COMPARED_COLUMNS, MAX_VIDEOS
from demo_t2v.core.messages import inform
from demo_t2v.inference.axes import Axis, AxisValue, RunValue
from demo_t2v.inference.column_loras import (
    assign_experts,
    check_varied_experts,
    list_experts,
    share_distilled_settings,
    share_experts,
)
from demo_t2v.inference.jobs import split_batches
from demo_t2v.inference.run_labels import RunArgument
from demo_t2v.inference.synthetic.default_model import (
    choose_base_model,
    get_built_in_model_option,
)
from demo_t2v.inference.workload import DEPENDENT_OPTIONS
from demo_t2v.weights.resolve import resolve_for_config
from demo_t2v.weights.run_snapshots import read_run_snapshots

_LORA_OPTIONS: Final = ("lora", "lora_strength", "lora_expert")
_TRAINED_DEFAULTS: Final = ("num_frames", "height", "width", "fps", "negative_prompt")
"""The settings in which a trained model's defaults can differ from those of its base."""
_BASE: Final = "base"
_MAX_NAME_LENGTH: Final = 100


@dataclass(frozen=True)
class Column:
    """The settings of one column, whose output folder is called `name`."""

    label: str
    name: str
    config: InferenceConfig
    group: str
    """The label in the report. Columns that differ only in their training seed share it."""
    run: RunValue | None
    """The column's training run, if several are compared."""


@dataclass(frozen=True)
class Sweep:
    """All combinations of some axes' values. The last axis changes fastest."""

    config: InferenceConfig
    """The settings that all columns share."""
    axes: Sequence[Axis]
    run: Axis | None = None
    """The first axis, if it holds the snapshots of a training run, or several runs."""

    @classmethod
    def create(
        cls,
        config: InferenceConfig,
        varied: Sequence[Axis],
        run: RunArgument | Sequence[RunValue] | None = None,
        typed: Collection[str] = (),
        experts: Sequence[str] = (),
    ) -> Self:
        """Combine the `varied` options with the base and the snapshots of a training `run`.

        If `run` lists several runs, each contributes its latest weights instead.
        `typed` lists the keys of `config` that come from the command line. A varied option replaces
        only the value of a config file. Any other LoRA of `config` stays in every column.
        `experts` has one expert for all varied LoRAs, or one for each.

        Raises:
            UserError: If the axes conflict with each other or with a typed option, if they have too
                many combinations, or if the run has nothing to compare.
        """
        run_axis = None
        if isinstance(run, RunArgument):
            run_axis = _read_run_axis(run, config)
        elif run:
            run_axis = _make_runs_axis(run, config, varied)
        axes = [run_axis, *varied] if run_axis else [*varied]
        _check_axes(axes, run_axis)
        if experts:
            axes = assign_experts(axes, experts)
            run_axis = axes[0] if run_axis else None
        replaced = {key for axis in varied for key in axis.replaced_keys}
        allowed: Collection[str] = ()
        if lora_axis := next((axis for axis in axes if axis.key == "lora"), None):
            replaced.add("lora")
            if config.loras and ("lora" in typed or lora_axis is run_axis):
                _check_loras_differ(config.loras, lora_axis)
                replaced -= {*_LORA_OPTIONS}
                allowed = _LORA_OPTIONS
        for axis in varied:
            _check_not_typed(axis, [key for key in typed if key not in allowed])
        return cls(_remove_options(config, replaced), axes, run_axis)

    @property
    def name(self) -> str:
        """The names of the run and the varied options."""
        return " ".join(self.axes[number].name for number in self._order_axes())

    def check_video_count(self, per_column: int) -> None:
        """Raise UserError if all combinations together have too many videos."""
        count = len(self._list_positions())
        if count * per_column > MAX_VIDEOS:
            raise UserError(
                f"{count} columns of {per_column:,} videos exceed the limit of {MAX_VIDEOS:,} "
                "videos per command. Use fewer columns, prompts or repeats."
            )

    def list_columns(self) -> list[Column]:
        """Return a column for each combination. Raises UserError if its options do not fit."""
        positions = self._list_positions()
        configs = [self._make_config(position) for position in positions]
        if self.run:
            configs = _adopt_run_defaults(configs, self.run)
        configs = _drop_unused_options(configs)
        by_name = [i for i, own in enumerate(configs) if own.loras and not own.lora_expert]
        if self._shared_loras:
            configs = [_prepend_loras(config, self.config) for config in configs]
            configs = share_experts(configs, len(self._shared_loras))
        if any(axis.key == "lora" for axis in self.axes):
            check_varied_experts([configs[index] for index in by_name], self._shared_loras)
        if any(axis.key == "lora_strength" for axis in self.axes):
            configs = share_distilled_settings(configs)
        return [
            self._make_column(dict(enumerate(position)), config)
            for position, config in zip(positions, configs, strict=True)
        ]

    def merge_columns(
        self, columns: Sequence[Column], identities: Sequence[Hashable]
    ) -> dict[int, Column]:
        """Keep the first of the columns that have one identity, and return them by their indices.

        A merged column's label and name omit the axes that have no effect on it.

        Raises:
            UserError: If all values of an axis give the same videos in every combination.
        """
        cells = dict(zip(self._list_positions(), identities, strict=True))
        for number in reversed(range(len(self.axes))):
            self._check_values_differ(number, cells)
        merged: dict[Hashable, tuple[int, Column]] = {}
        for index, (position, identity) in enumerate(cells.items()):
            if identity not in merged:
                choices = _find_decisive_choices(position, cells)
                merged[identity] = index, self._make_column(choices, columns[index].config)
        return dict(merged.values())

    @property
    def _shared_loras(self) -> list[LoraOptions]:
        """The LoRAs that every column has besides the varied one."""
        return self.config.loras if any(axis.key == "lora" for axis in self.axes) else []

    def _list_positions(self) -> list[tuple[int, ...]]:
        """List the combinations, each as the index of a value on every axis."""
        return [*product(*(range(len(axis.values)) for axis in self.axes))]

    def _order_axes(self) -> list[int]:
        """Order the axes for folder names, which must not depend on the order of `--vary`."""
        keys = ["" if axis is self.run else axis.name for axis in self.axes]
        return sorted(range(len(keys)), key=lambda index: keys[index])

    def _make_config(self, position: Sequence[int]) -> InferenceConfig:
        """Return the config of a combination, without the shared LoRAs."""
        options: dict[str, Any] = {}
        for axis, index in zip(self.axes, position, strict=True):
            options |= axis.values[index].options
        shared = _LORA_OPTIONS if self._shared_loras else ()
        return _update(_remove_options(self.config, shared), options)

    def _make_column(self, choices: Mapping[int, int], config: InferenceConfig) -> Column:
        """Label and name a column. `choices` maps axes to their values, both by index."""
        values = {number: self.axes[number].values[index] for number, index in choices.items()}
        name = "_".join(values[number].name for number in self._order_axes() if number in values)
        if len(name) > _MAX_NAME_LENGTH:
            name = slugify(name, _MAX_NAME_LENGTH)
        label = ", ".join(value.label for value in values.values())
        group = ", ".join(v.group if isinstance(v, RunValue) else v.label for v in values.values())
        run = next((value for value in values.values() if isinstance(value, RunValue)), None)
        return Column(label, name, config, group, run)

    def _check_values_differ(self, number: int, cells: Mapping[tuple[int, ...], Hashable]) -> None:
        axis = self.axes[number]
        seen: dict[Hashable, AxisValue] = {}
        equal = []
        for index, value in enumerate(axis.values):
            results = tuple(each for position, each in cells.items() if position[number] == index)
            if (other := seen.setdefault(results, value)) is not value:
                equal.append(f"{other.label} and {value.label} give the same videos")
        if len(seen) == 1:
            hint = " A negative prompt needs --guidance above 1."
            raise UserError(
                f"{equal[0]}. Check that the option applies, and that no other option or column of "
                f"the prompt file overrides it.{hint if axis.key == 'negative_prompt' else ''}"
            )
        for text in equal:
            inform(f"{text}, so they share a column.")


def _find_decisive_choices(
    position: tuple[int, ...], cells: Mapping[tuple[int, ...], Hashable]
) -> dict[int, int]:
    """Return a position's value on each axis, except on the axes where any value would do."""
    choices = dict(enumerate(position))
    for number in reversed(range(len(position))):
        fewer = {axis: index for axis, index in choices.items() if axis != number}
        matching = (other for other in cells if fewer.items() <= set(enumerate(other)))
        if all(cells[other] == cells[position] for other in matching):
            choices = fewer
    return choices


def _check_axes(axes: Sequence[Axis], run: Axis | None) -> None:
    if not axes:
        raise ConfigError(
            "Pass --vary, as in --vary guidance_scale=1,2,4, or --run with the folder of a "
            "training run."
        )
    for first, second in combinations(axes, 2):
        if first is run and first.key == second.key:
            raise ConfigError(
                f"{second.name} is varied twice, by --run and by --vary. Remove --vary "
                f"{second.name}, or list the run's checkpoints there instead of passing --run."
            )
        if not set(first.replaced_keys).isdisjoint(second.replaced_keys):
            raise ConfigError(
                f"{second.name} is varied twice. List all its values in one --vary, separated by "
                "commas."
            )
        if second.key in InferenceConfig.mutually_exclusive.get(first.key, ()):
            raise ConfigError(
                f"Cannot vary both {first.name} and {second.name}, because one sets the other. "
                "Remove one of them."
            )
    sizes = [len(axis.values) for axis in axes]
    if math.prod(sizes) > MAX_COMPARED_COLUMNS:
        factors = " x ".join(
            f"{size} for {axis.name}" for size, axis in zip(sizes, axes, strict=True)
        )
        raise ConfigError(
            f"The values give {math.prod(sizes):,} combinations ({factors}), but the limit is "
            f"{MAX_COMPARED_COLUMNS}. Remove values, or split the comparison."
        )


def _check_not_typed(axis: Axis, typed: Sequence[str]) -> None:
    for key in typed:
        if key in axis.replaced_keys:
            raise ConfigError(
                f"{axis.key} is both set and varied. Move its value into the list of --vary."
            )
        if key in InferenceConfig.mutually_exclusive.get(axis.key, ()):
            raise ConfigError(
                f"Cannot set {key} and vary {axis.key}, because one sets the other. Remove {key}."
            )


def _check_loras_differ(shared: Sequence[LoraOptions], axis: Axis) -> None:
    """Raise ConfigError if a column would apply one LoRA twice."""
    varied = {Path(source).resolve() for v in axis.values if (source := v.options.get("lora"))}
    for lora in shared:
        if Path(lora.source).resolve() in varied:
            raise ConfigError(
                f"{lora.source} is one of the compared LoRAs, and --lora would also add it to "
                "every column. Remove it from --lora, or from `lora` in the config file."
            )


def _update(config: InferenceConfig, options: Mapping[str, Any]) -> InferenceConfig:
    updated: InferenceConfig = load(InferenceConfig, config, (), options)
    return updated


def _remove_options(config: InferenceConfig, keys: Iterable[str]) -> InferenceConfig:
    return InferenceConfig.model_validate(config.model_dump(exclude_unset=True, exclude={*keys}))


def _drop_unused_options(configs: Sequence[InferenceConfig]) -> list[InferenceConfig]:
    """Remove options such as the LoRA strength from the columns in which they have no effect."""
    used = {
        key: other
        for key, other in DEPENDENT_OPTIONS.items()
        if any(getattr(config, other) for config in configs)
    }
    return [
        _remove_options(config, (key for key, other in used.items() if not getattr(config, other)))
        for config in configs
    ]


def _prepend_loras(config: InferenceConfig, shared: InferenceConfig) -> InferenceConfig:
    """Add the LoRAs of `shared` to `config`. Each LoRA keeps its own strength and expert."""
    loras = [*shared.loras, *config.loras]
    options: dict[str, Any] = {"lora": [lora.source for lora in loras]}
    if "lora_strength" in shared.model_fields_set | config.model_fields_set:
        options["lora_strength"] = [lora.strength for lora in loras]
    if any(lora.expert for lora in loras):
        combined = _update(_remove_options(config, _LORA_OPTIONS), options)
        options["lora_expert"] = list_experts(combined, [lora.expert for lora in loras])
    return _update(config, options)


def _read_run_axis(argument: RunArgument, config: InferenceConfig) -> Axis:
    """List a run's base and snapshots. `config.model` replaces the base, if set."""
    path = argument.path
    run = read_run_snapshots(path)
    key = "lora" if run.is_lora else "model"
    values = [
        AxisValue(label, slugify(label, 40), {key: str(folder)})
        for label, folder in run.snapshots.items()
    ]
    if argument.label:
        values = [replace(value, label=f"{argument.label}, {value.label}") for value in values]
    if run.is_lora or "model" in config.model_fields_set:
        values.insert(0, AxisValue(_BASE, _BASE, {}))
    elif base := run.find_base():
        values.insert(0, AxisValue(_BASE, _BASE, {"model": base}))
    if len(values) < 2:
        raise UserError(
            f"{path} has only one model to compare. Pass a baseline with --model, or wait for "
            "another checkpoint."
        )
    return Axis(path.resolve().name, key, values)


def _make_runs_axis(
    runs: Sequence[RunValue], config: InferenceConfig, varied: Sequence[Axis]
) -> Axis:
    """List several runs. Each LoRA gets its own base model, unless the command chooses one."""
    has_model = "model" in config.model_fields_set or any(axis.key == "model" for axis in varied)
    values = []
    for run in runs:
        if has_model and "model" in run.options:
            raise ConfigError(
                f"{run.run} trained a full model, so it cannot be applied to another one. Remove "
                "`model` from the options, from --vary and from the config file."
            )
        base = None
        if not has_model and "lora" in run.options:
            base = choose_base_model(InferenceConfig(lora=run.options["lora"]))
        model = {"model": get_built_in_model_option(base.name)} if base else {}
        values.append(replace(run, options={**run.options, **model}))
    key = "lora" if any("lora" in run.options for run in runs) else "model"
    return Axis(f"runs {runs[0].group}", key, values)


def _adopt_run_defaults(configs: Sequence[InferenceConfig], run: Axis) -> list[InferenceConfig]:
    """Give all combinations the defaults of a run's last snapshot. The run is their first axis."""
    count = len(configs) // len(run.values)
    if isinstance(run.values[0], RunValue):  # each of several runs keeps its own defaults
        adopted = []
        for value, own in zip(run.values, split_batches(configs, count), strict=True):
            lora = value.options.get("lora")
            adopted += _adopt_clip_shape(own, Path(lora)) if lora else [*own]
        return adopted
    if run.key == "lora":
        return _adopt_clip_shape(configs, Path(run.values[-1].options["lora"]))
    return [*map(_adopt_defaults, configs[:count], configs[-count:]), *configs[count:]]


def _adopt_clip_shape(configs: Sequence[InferenceConfig], lora: Path) -> list[InferenceConfig]:
    """Default to the size, length and frame rate of the clips that a LoRA was trained on."""
    from demo_t2v.loaders.lora.info import LoraInfo  # imports diffusers

    info = LoraInfo.read(lora)
    trained = info.get_call_arguments() | ({"fps": info.record.fps} if info.record else {})
    adopted = []
    for config in configs:
        for keys in (("height", "width"), ("num_frames", "window_frames"), ("fps",)):
            if config.model_fields_set.isdisjoint(keys):
                config = _update(config, {key: trained[key] for key in keys if key in trained})
        adopted.append(config)
    return adopted


def _adopt_defaults(base: InferenceConfig, trained: InferenceConfig) -> InferenceConfig:
    """Give a run's base the clip size and negative prompt that the trained model defaults to."""
    own, wanted = (resolve_for_config(c).resolve_config(c) for c in (base, trained))
    keys = [key for key in _TRAINED_DEFAULTS if getattr(own, key) != getattr(wanted, key)]
    if min(own.guidance_scale, wanted.guidance_scale) <= 1:  # as in a distilled model
        keys = [key for key in keys if key != "negative_prompt"]
    return _update(base, {key: getattr(wanted, key) for key in keys})
