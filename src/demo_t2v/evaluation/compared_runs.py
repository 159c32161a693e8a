"""Check and describe the training runs of a comparison. Runs with one label differ only in seed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Self

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import (
    compute_short_hash,
    format_relative_path,
    get_public_name,
    slugify,
)
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.inference.axes import RunValue
from demo_t2v.inference.run_labels import RunArgument, label_runs
from demo_t2v.training.trained_run import TrainedRun


@dataclass(frozen=True)
class ComparedRuns:
    """Several runs by label. The first label is the baseline."""

    by_label: Mapping[str, Sequence[TrainedRun]]

    @classmethod
    def read(cls, arguments: Sequence[RunArgument]) -> Self:
        """Read the runs.

        Raises:
            UserError: If a run has no weights or is repeated, or if the runs of a label are not
                different seeds of one method.
        """
        runs = [*map(_read_run, arguments)]
        for one, other in combinations(runs, 2):
            if one.folder.path.samefile(other.folder.path):
                raise ConfigError(
                    f"The run {other.folder.path} was passed more than once. Pass each run once."
                )
        by_label: dict[str, list[TrainedRun]] = {}
        for label, run in zip(label_runs(arguments), runs, strict=True):
            by_label.setdefault(label, []).append(run)
        for label, own in by_label.items():
            for one, other in combinations(own, 2):
                _check_only_seeds_differ(label, one, other)
        return cls(by_label)

    def list_values(self) -> list[RunValue]:
        """List the runs as the values of an axis, label by label."""
        values = []
        for label, runs in self.by_label.items():
            for run in runs:
                path = run.folder.path.resolve()
                # The folder must not depend on the label, which can change when a run is added.
                digest = compute_short_hash(format_relative_path(path, Path.cwd().resolve()))
                value = RunValue(
                    label=f"{label}, training seed {run.seed}" if len(runs) > 1 else label,
                    name=f"{slugify(path.name, 40)}-{digest[:8]}",
                    options={"lora" if run.is_lora else "model": str(run.weights)},
                    group=label,
                    run=_name(run),
                    seed=run.seed,
                )
                values.append(value)
        return values

    def describe(self, has_real: bool) -> list[str]:
        """Return the report's notes on the runs, and on how their training differs.

        `has_real` is True if the command names the references of motion similarity.
        """
        sentences = ["Runs."]
        for label, runs in self.by_label.items():
            names = (_name(r) + ("" if r.seed is None else f" (seed {r.seed})") for r in runs)
            sentences.append(f"For {label}: {', '.join(names)}.")
        notes = [" ".join(sentences), *self._describe_differences(has_real)]
        for run in (run for runs in self.by_label.values() for run in runs):
            if run.is_unfinished:
                steps = f"step {run.step} of {run.config['num_steps']}"
                notes.append(f"{_name(run)} is unfinished, and is compared at {steps}.")
            if not run.history:
                notes.append(f"{_name(run)} has no record of its training settings.")
        return notes

    def _describe_differences(self, has_real: bool) -> list[str]:
        firsts = {label: runs[0] for label, runs in self.by_label.items()}
        pairs = [*combinations(firsts.values(), 2)]
        keys = dict.fromkeys(key for one, other in pairs for key in one.list_differences(other))
        if keys:
            sentences = (
                f"For {label}: {'; '.join(map(run.format_setting, keys))}."
                for label, run in firsts.items()
            )
            notes = [" ".join(["Training differs.", *sentences])]
            if not has_real and any(key.startswith("train_dataset") for key in keys):
                notes.append(
                    "The references of motion similarity are the clips that are now in the dataset "
                    f"of {next(iter(firsts))}, which favors a label that was trained on them. Pass "
                    "held-out clips with --real."
                )
            return notes
        if pairs and all(run.history for run in firsts.values()):
            return [
                "Apart from the seed, all runs have the same training settings, data and steps. "
                "Changes to the code are not recorded."
            ]
        return []


def _name(run: TrainedRun) -> str:
    return get_public_name(run.folder.path.as_posix())


def _read_run(argument: RunArgument) -> TrainedRun:
    run, path = TrainedRun.read(argument.path), argument.path
    named = path.parent if path.suffix == ".safetensors" else path
    latest = [run.weights, *([] if run.step is None else [run.folder.get_checkpoint(run.step)])]
    if RunFolder.containing(path) and named.resolve() not in map(Path.resolve, latest):
        key = "lora" if run.is_lora else "model"
        raise ConfigError(
            f"Several runs are compared by their latest weights, and {path} does not hold those. "
            f"Pass the run folder {run.folder.path}, or list the weights in --vary {key}=A,B."
        )
    return run


def _check_only_seeds_differ(label: str, one: TrainedRun, other: TrainedRun) -> None:
    start = f"The runs labeled {label} must differ only in their training seed, but"
    for run in (one, other):
        if run.seed is None:
            raise ConfigError(
                f"{start} {run.folder.path} has no record of its settings. Give it its own label."
            )
    if keys := one.list_differences(other):
        first, second = (
            f"{run.folder.path} has {'; '.join(map(run.format_setting, keys))}"
            for run in (one, other)
        )
        remedy = "Give them different labels."
        if one.step != other.step and (behind := [r for r in (one, other) if r.is_unfinished]):
            remedy = f"Finish training {behind[0].folder.path}, or give it its own label."
        raise ConfigError(f"{start} {first}, and {second}. {remedy}")
    if one.seed == other.seed:
        raise ConfigError(
            f"The runs labeled {label} need different training seeds, but {one.folder.path} and "
            f"{other.folder.path} both have seed {one.seed}. Remove one, or train it with another "
            "`seed`."
        )
