"""Workloads that use several models but write all videos to the same output folder."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.backends.processes import Coordinator, ProgressCounts
from demo_t2v.inference.jobs import Job, Outcome
from demo_t2v.inference.workload import GenerationObserver, Workload

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner


@dataclass(frozen=True)
class MixedWorkload(Workload):
    """A workload that runs one `Workload` per model in sequence and combines the results.

    The per-model workloads are stored in `parts`. `jobs` and `missing` combine the jobs of all
    parts, and `config.model` lists the names of all models. The other inherited fields are copied
    from the first part.
    """

    parts: Sequence[Workload] = ()

    @staticmethod
    def prepare_models(
        config: InferenceConfig,
        assignments: Sequence[tuple[str, Job]],
        overwrite: bool = False,
        loaded: dict[str, Runner] | None = None,
        allow_variants: bool = False,
    ) -> Workload:
        """Prepare a workload from `(model, job)` pairs.

        If all jobs use the same model, a plain `Workload` is returned.
        """
        groups: dict[str, list[Job]] = {}
        for model, job in assignments:
            groups.setdefault(model, []).append(job)
        configs = {model: config.model_copy(update={"model": model}) for model in groups}
        if len(groups) == 1:
            ((model, jobs),) = groups.items()
            return Workload.prepare(configs[model], jobs, overwrite, loaded, None, allow_variants)

        loaded = {} if loaded is None else loaded
        coordinator = Coordinator.join()
        parts = {
            model: Workload.prepare(
                configs[model],
                jobs,
                overwrite,
                loaded,
                _make_scoped_coordinator(coordinator, model),
            )
            for model, jobs in groups.items()
        }
        # `prepare` may fill in job fields, so take the jobs from the parts in their original order.
        remaining = {model: iter(part.jobs) for model, part in parts.items()}
        first = next(iter(parts.values()))
        changed = {job for part in parts.values() for job in part.folder.changed}
        new = {job: found for part in parts.values() for job, found in part.folder.new.items()}
        work = MixedWorkload(
            model=first.model,
            config=first.config.model_copy(update={"model": ", ".join(parts)}),
            folder=replace(first.folder, names={}, new=new, changed=changed),
            jobs=[next(remaining[model]) for model, _ in assignments],
            missing=[job for part in parts.values() for job in part.missing],
            coordinator=coordinator,
            parts=[*parts.values()],
        )
        work._collect_names()
        return work

    def _generate(self, observer: GenerationObserver) -> None:
        """Generate the missing videos of each model in turn."""
        finished = ProgressCounts(0, 0, 0)
        try:
            for part in self.parts:
                scale = self.config.num_inference_steps / part.config.num_inference_steps
                cumulative = _CumulativeObserver(observer, finished, scale)
                part._generate(cumulative)
                if part.missing and part.coordinator.is_main:  # the store may end with rank 0
                    finished = cumulative.accumulate(part.coordinator.get_counts())
        finally:
            self._collect_names()

    def get_records(self, kind: Outcome) -> list[Mapping[str, Any]]:
        """Return the records of the given kind from all per-model workloads."""
        return [record for part in self.parts for record in part.get_records(kind)]

    def _collect_names(self) -> None:
        for part in self.parts:
            self.folder.names.update(
                {job: part.folder.get_video_path(job).name for job in part.jobs}
            )


@dataclass(frozen=True)
class _CumulativeObserver:
    """An observer that reports cumulative progress across the per-model workloads."""

    observer: GenerationObserver
    finished: ProgressCounts
    step_scale: float
    """The factor that converts this workload's step counts to the scale of the progress bar.

    The bar is sized for the first model, so the factor is the first model's number of steps per
    video divided by the current model's.
    """

    def accumulate(self, counts: ProgressCounts) -> ProgressCounts:
        return ProgressCounts(
            self.finished.steps + round(counts.steps * self.step_scale),
            self.finished.made + counts.made,
            self.finished.failed + counts.failed,
        )

    def progress(self, counts: ProgressCounts) -> None:
        self.observer.progress(self.accumulate(counts))

    def message(self, line: str) -> None:
        self.observer.message(line)

    def made(self, entry: Mapping[str, Any]) -> None:
        self.observer.made(entry)

    def failed(self, failure: Mapping[str, Any]) -> None:
        self.observer.failed(failure)


def _make_scoped_coordinator(coordinator: Coordinator, prefix: str) -> Coordinator:
    """Return a copy of `coordinator` that adds `prefix` to its keys in the shared store."""
    if coordinator.shared is None:
        return Coordinator()
    from torch.distributed import PrefixStore  # type: ignore[attr-defined]

    return replace(coordinator, shared=PrefixStore(prefix, coordinator.shared), begun=[])
