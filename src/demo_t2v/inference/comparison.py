"""Resolve the columns of a comparison, and plan their videos as one command."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

from demo_t2v.config import InferenceConfig
from demo_t2v.core.atomic_io import BACKUP_FOLDER
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import format_examples, inform
from demo_t2v.core.progress import report_phase
from demo_t2v.inference.column_plans import choose_ids, plan_column
from demo_t2v.inference.effective_request import identify_videos
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan, is_marker
from demo_t2v.inference.request import Request, resolve_request
from demo_t2v.inference.routing import choose_model_for_requests, report_routing, route_request
from demo_t2v.inference.stored_videos import StoredVideo, StoredVideos
from demo_t2v.inference.sweep import Column, Sweep
from demo_t2v.inference.synthetic.default_model import (
    ModelChoice,
    choose_base_model,
    get_built_in_model_option,
)
from demo_t2v.inference.workload import Workload, check_device, warn_about_unused_options

if TYPE_CHECKING:
    from demo_t2v.inference.runner import Runner


@dataclass(frozen=True)
class ResolvedColumns:
    """The columns that give different videos, and the request of each."""

    columns: Sequence[Column]
    requests: Sequence[Request]
    routed_model: ModelChoice | None
    """The model that was chosen from the prompts, if any."""


def resolve_columns(
    sweep: Sweep, build_jobs: Callable[[InferenceConfig], list[Job]]
) -> ResolvedColumns:
    """Resolve each combination's model and settings, and merge those that give the same videos.

    Raises UserError if a combination is invalid, or a varied value has no effect.
    """
    columns = sweep.list_columns()
    jobs = [build_jobs(column.config) for column in columns]
    model = None
    if "model" not in columns[0].config.model_fields_set:
        _check_common_base(columns)
        model = choose_model_for_requests([*zip((c.config for c in columns), jobs, strict=True)])
    if model and any(column.config.loras for column in columns):
        # A LoRA gets the prompts as typed, so the columns without one must get them too.
        update = {"model": get_built_in_model_option(model.name)}
        columns = [replace(c, config=c.config.model_copy(update=update)) for c in columns]
        model = None
    requests: list[Request] = []
    for column, own in zip(columns, jobs, strict=True):
        check_device(column.config)  # fail before downloading anything
        warn_about_unused_options(column.config)
        routed = route_request(model, column.config, own)
        request = resolve_request(*routed, is_routed=model is not None)
        requests.append(_share_lora_weights(request, requests))
    merged = sweep.merge_columns(columns, [*map(identify_videos, requests)])
    return ResolvedColumns([*merged.values()], [requests[index] for index in merged], model)


@dataclass(frozen=True)
class Comparison:
    """The planned columns, of which the first is the baseline. They share one loaded model."""

    columns: Sequence[Column]
    workloads: Sequence[Workload]
    """What each column generates. Replacing earlier videos is left to `replace_videos`."""
    plans: Sequence[Plan]
    copies: Sequence[Mapping[str, StoredVideo]]
    """The videos that each column gets from other folders of the comparison, by their new names."""

    @classmethod
    def plan(cls, resolved: ResolvedColumns, out: Path, overwrite: bool) -> Self:
        """Plan each column's videos in a subfolder of `out`, with the same seeds in all of them.

        A folder may also hold the videos of other prompts, so callers must use `list_files`.
        """
        folders = [OutputFolder(out / column.name) for column in resolved.columns]
        stored = StoredVideos(out)
        ids = {} if overwrite else choose_ids(resolved.requests, folders, stored)
        loaded: dict[str, Runner] = {}
        workloads, copies = [], []
        for request, folder in zip(resolved.requests, folders, strict=True):
            with report_phase("checking for existing videos"):
                plan, found = stored.reuse(request, plan_column(request, folder, ids, overwrite))
            workloads.append(Workload.from_request(request, folder, partial(replace, plan), loaded))
            copies.append(found)
        configs = [column.config for column in resolved.columns]
        report_routing(resolved.routed_model, [*zip(configs, workloads, strict=True)])
        return cls(
            resolved.columns,
            [replace(work, plan=replace(work.plan, replaced={}, marker="")) for work in workloads],
            [work.plan for work in workloads],
            copies,
        )

    def check_models(self) -> None:
        """Load each column's model, so that no column is refused after another was generated.

        The first column comes last, so its model stays loaded. Ray loads models on its workers.
        """
        for column, work in reversed([*zip(self.columns, self.workloads, strict=True)]):
            if work.missing and work.config.engine == "local":
                try:
                    work.load_model()
                except UserError as error:
                    raise UserError(f"{column.label}: {error}") from None

    @contextmanager
    def replace_videos(self) -> Iterator[None]:
        """Set aside the replaced videos of all columns, for a block that generates the new ones.

        An interrupted command thus leaves no mixture, and resumes until `finish` is called. If the
        block fails, a column without new videos gets its videos back, unless `--overwrite` has
        begun in another column.
        """
        moved = []
        for work, plan in zip(self.workloads, self.plans, strict=True):
            moved.append(work.folder.set_aside(plan.replaced))
            if plan.marker:
                work.folder.set_marker(plan.marker, exists=True)
        pairs = zip(self.columns, moved, strict=True)
        if names := [f"{column.name}/{name}" for column, own in pairs for name in own]:
            inform(
                f"Moved the replaced videos to {BACKUP_FOLDER} in their columns' folders "
                f"({len(names):,} in all: {format_examples(names)})."
            )
        try:
            self._copy_videos(moved)
            yield
        except BaseException:
            with suppress(OSError):  # the error that ended the command matters more
                self._restore_videos(moved)
            raise

    def finish(self) -> None:
        """End any unfinished `--overwrite`, so that the next one replaces every video."""
        for work in self.workloads:
            for name in work.folder.list_files():
                if is_marker(name):
                    work.folder.set_marker(name, exists=False)

    def _copy_videos(self, moved: Sequence[dict[str, str]]) -> None:
        """Copy the reused videos. A column that gets one no longer has videos to restore."""
        backups = {
            work.folder.path / name: work.folder.path / path
            for work, paths in zip(self.workloads, moved, strict=True)
            for name, path in paths.items()
        }
        for work, copies, paths in zip(self.workloads, self.copies, moved, strict=True):
            for name, video in copies.items():
                work.folder.add_copy(backups.get(video.path, video.path), video.record, name)
                paths.clear()

    def _restore_videos(self, moved: Sequence[Mapping[str, str]]) -> None:
        has_begun = any(work.get_records("made") for work in self.workloads)
        has_restored = False
        for work, plan, paths in zip(self.workloads, self.plans, moved, strict=True):
            if not paths or work.get_records("made") or (plan.marker and has_begun):
                continue
            if plan.marker:
                work.folder.set_marker(plan.marker, exists=False)
            for name, path in paths.items():
                work.folder.rename(path, name)
            has_restored = True
        if has_restored:
            inform("Moved the videos back in the columns that got no new video.")


def _share_lora_weights(request: Request, earlier: Sequence[Request]) -> Request:
    """Reuse the LoRA tensors of earlier columns, so that RAM holds one copy of each file."""
    known = {
        (lora.file, *lora.states): lora.states
        for other in earlier
        if other.model.folder == request.model.folder
        for lora in other.model.loras
    }
    if not known:
        return request
    loras = [
        replace(lora, states=known.get((lora.file, *lora.states), lora.states))
        for lora in request.model.loras
    ]
    return replace(request, model=replace(request.model, loras=loras))


def _check_common_base(columns: Sequence[Column]) -> None:
    """Raise UserError if the columns' LoRAs or motion tokens need different models."""
    bases = {}
    for column in columns:
        last = column.config.loras[-1].source if column.config.loras else None  # the varied one
        if base := choose_base_model(column.config.model_copy(update={"lora": last})):
            bases[base.name] = column
    if len(bases) > 1:
        (first, one), (second, other), *_ = bases.items()
        raise UserError(
            f"The weights of {one.label} were trained on {first}, but those of {other.label} on "
            f"{second}. Choose one base with --model. To apply each LoRA to its own base, pass "
            "their folders to --vary model=FIRST,SECOND."
        )
