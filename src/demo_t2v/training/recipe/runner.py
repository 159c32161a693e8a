"""Run the stages of a recipe in order and assemble its models."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import AutoencoderKL

from demo_t2v.core.atomic_io import atomic_write, move_path
from demo_t2v.core.errors import CommandStopped, ConfigError, UserError
from demo_t2v.core.launch import get_world_size, make_rank_environments
from demo_t2v.core.messages import inform
from demo_t2v.core.operating_system import block_shutdown_signals
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.run_folder import MODEL_INDEX, RunFolder, choose_backup_folder
from demo_t2v.core.signals import watch_signals
from demo_t2v.core.supervisor import kill_trees, supervise
from demo_t2v.core.temporary_files import list_temporary_paths, remove_killed_write
from demo_t2v.loaders.components import load_component
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config_record import SAMPLING_KEYS
from demo_t2v.training.distributed.deepspeed_conflicts import check_typed_keys
from demo_t2v.training.recipe.budget import MEASURING, PLANNED_KEYS, TimeBudget
from demo_t2v.training.recipe.config import Recipe, Stage
from demo_t2v.training.recipe.status import StageStatus
from demo_t2v.training.requirements import check_requirements
from demo_t2v.training.run import MetricsRecord, train_stage
from demo_t2v.training.run_conflicts import DEFAULT_SIZE_KEYS, RunConflictError
from demo_t2v.training.run_lock import lock_run
from demo_t2v.training.settings import RunSettings
from demo_t2v.weights.resolve import load_pipeline

_NO_PREVIEWS: Final = {"preview_prompts": ()}


@dataclass(frozen=True)
class RecipeProgress:
    """A progress event, emitted when a stage starts and for each log record of the stage."""

    stage: Stage
    number: int
    """Position of the stage in the recipe, starting at 1."""
    is_finished: bool = False
    """True if an earlier run has already finished the stage."""
    record: MetricsRecord | None = None
    """The log record, or None at the start of the stage."""
    num_steps: int = 0
    """Number of steps planned for the stage."""
    seconds_left: float = 0.0
    """Estimated time until the whole recipe is finished."""


def run_recipe(
    recipe: Recipe, minutes: float | None = None, processes: int = 1, spent: float = 0.0
) -> Iterator[RecipeProgress]:
    """Train the unfinished stages of a recipe and save its models under `recipe.out`.

    A stage starts over if an earlier stage has changed the weights that it started from.

    Args:
        recipe: The recipe to run.
        minutes: Time budget, which determines the step counts. Defaults to the recipe's budget.
        processes: Number of training processes. A time budget requires a single process.
        spent: Seconds of the budget that the caller has already used.

    Yields:
        A progress event at the start of each stage, and another for each log record.

    Raises:
        ConfigError: If the arguments or a stage config are invalid, or a finished stage was trained
            with other settings or data.
        CommandStopped: If training is interrupted or fails. Call this function again to resume.
    """
    stages = recipe.config.stages
    earlier = recipe.load_request(stages[-1]).settings
    if earlier.config_minutes == recipe.config.minutes:
        minutes = minutes or earlier.minutes
    minutes = minutes or recipe.config.minutes
    if get_world_size() > 1:
        raise ConfigError("A recipe cannot run under a distributed launcher. Start it directly.")
    if minutes is not None and processes > 1:
        raise ConfigError("A time budget requires a single process.")
    for stage in stages:
        request = recipe.load_request(stage)
        check_requirements(request.config)
        check_typed_keys(request.config, request.typed_keys, 1 if stage.one_process else processes)
    with lock_run(recipe.out), ExitStack() as stack:
        pending = _list_pending_stages(recipe)
        is_timed = not all(map(recipe.has_fixed_steps, stages))
        if not pending and is_timed and earlier.minutes not in (None, minutes):
            raise ConfigError(
                f"The run in {recipe.out} has finished with --minutes {earlier.minutes:g}, but "
                f"this command asks for {minutes or 0:g}. To train longer, append "
                f"`{stages[-1].name}.num_steps=N`, or start a new run in another folder."
            )
        trained: set[str] = set()
        stack.enter_context(_remember_settings(recipe, pending, minutes, trained))
        budget = None if minutes is None else TimeBudget(recipe, minutes, spent, pending=pending)
        for number, stage in enumerate(stages, start=1):
            status = StageStatus(recipe, stage)
            is_stale = stage.name in pending and status.is_stale(trained)
            is_finished = status.is_finished and not is_stale
            yield RecipeProgress(stage, number, is_finished)
            if is_stale:
                _start_over(status.run)
            if is_finished:
                _export_finished_stage(status, is_checked=stage.name not in pending)
            later = stages[number:]
            is_timed = budget is not None and not all(map(recipe.has_fixed_steps, later))
            steps = _count_equivalent_steps(recipe, later, stage)
            if not is_finished:
                for num_steps, record in _train(recipe, stage, budget, processes):
                    trained.add(stage.name)
                    left = record["seconds_left"] + steps * record["seconds_per_step"]
                    if budget and is_timed:
                        left = max(record["seconds_left"], budget.get_remaining_seconds())
                    yield RecipeProgress(stage, number, False, record, num_steps, left)
            assemble_models(recipe, stage)


def _list_pending_stages(recipe: Recipe) -> dict[str, bool]:
    """Map each stage that may have to train to whether it may start over, and check the others."""
    pending: dict[str, bool] = {}
    changing: set[str] = set()  # the stages whose `final/` may not be usable yet
    for stage in recipe.config.stages:
        status = StageStatus(recipe, stage)
        may_restart = not changing.isdisjoint(status.inputs.values()) or status.is_stale(())
        if may_restart or not status.is_finished:
            pending[stage.name] = may_restart
        else:
            status.check_unchanged()
        if stage.name in pending or status.needs_export():
            changing.add(stage.name)
    return pending


@contextmanager
def _remember_settings(
    recipe: Recipe, pending: Collection[str], minutes: float | None, trained: Collection[str]
) -> Iterator[None]:
    """Store this command's settings, also for the stages that it may be stopped before.

    They are forgotten again if the command is rejected before any stage is `trained`.
    """
    earlier: dict[RunFolder, RunSettings | None] = {}
    for stage in recipe.config.stages:
        request = recipe.load_request(stage)
        run = RunFolder(request.config.log_dir)
        earlier[run] = RunSettings.read(run)
        if stage.name in pending:
            make_folder(run.path)
            budget = replace(
                request.settings, minutes=minutes, config_minutes=recipe.config.minutes
            )
            budget.write(run)
        elif earlier[run]:
            request.settings.write(run)
    try:
        yield
    except UserError:
        if trained:
            raise
        for run, settings in earlier.items():
            if settings:
                settings.write(run)
            else:
                run.settings.unlink(missing_ok=True)
        raise


def _start_over(run: RunFolder) -> None:
    with lock_run(run.path):
        kept = run.set_aside(0, with_model=True)
    inform(f"An earlier stage has changed, so {run.path} starts over. It was moved to {kept}.")


def _export_finished_stage(status: StageStatus, is_checked: bool) -> None:
    if not is_checked:
        status.check_unchanged()
    if status.needs_export():
        for _ in train_stage(status.request, planned_keys=status.free_keys):
            pass


def _count_equivalent_steps(recipe: Recipe, stages: Sequence[Stage], current: Stage) -> float:
    """Estimate how many steps of the stage `current` take as long as all of `stages`."""

    def get_step_cost(stage: Stage) -> float:
        nominal = recipe.default_stage_configs[stage.name].num_steps
        return recipe.get_relative_duration(stage) / nominal

    costs = (recipe.load_stage(stage).num_steps * get_step_cost(stage) for stage in stages)
    return sum(costs) / get_step_cost(current)


def _train(
    recipe: Recipe, stage: Stage, budget: TimeBudget | None, processes: int
) -> Iterator[tuple[int, MetricsRecord]]:
    """Train one stage, yielding each log record together with the planned number of steps."""
    status = StageStatus(recipe, stage)
    if status.is_at_last_step and (budget is None or recipe.has_fixed_steps(stage)):
        status.check_unchanged()  # before the budget replaces the stage's plan
    if processes > 1 and not stage.one_process:
        request = recipe.load_request(stage)
        try:
            with closing(_train_in_processes(recipe, stage, processes)) as records:
                yield from ((request.config.num_steps, record) for record in records)
        finally:  # the processes have also stored the recipe's own overrides
            request.settings.write(RunFolder(request.config.log_dir))
        return
    plan: Sequence[str] | None = budget.start_stage(stage) if budget else ()
    while plan is not None:
        request, is_measuring = recipe.load_request(stage, plan), plan is MEASURING
        config = request.config
        if is_measuring and hasattr(config, "preview_prompts"):
            config = config.model_copy(update=_NO_PREVIEWS)
        plan = None
        planned_keys = set(recipe.list_prepared_keys(stage))
        if budget:
            planned_keys.update(PLANNED_KEYS)
        records = train_stage(
            replace(request, config=config),
            listener=budget,
            planned_keys=planned_keys,
            shared_keys=recipe.list_shared_keys(stage),
        )
        try:
            with closing(records):  # closing saves a checkpoint
                for record in records:
                    if not is_measuring:
                        yield config.num_steps, record
                    if budget and (plan := budget.update(stage, config, record)):
                        break
        except RunConflictError as error:  # stopped after the last step of its plan
            raise status.adapt_advice(error) from None


def _train_in_processes(recipe: Recipe, stage: Stage, processes: int) -> Generator[MetricsRecord]:
    """Train a stage in several processes, and yield the log records of rank 0."""
    command = [sys.executable, "-m", "demo_t2v", "train", "--json"]
    command += [f"--config={recipe.get_config_path(stage)}", *recipe.get_stage_overrides(stage)]
    with watch_signals() as request, ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        request.is_deferred = True
        with block_shutdown_signals():  # until the ranks have installed their handlers
            ranks = [
                stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE))
                for env in make_rank_environments(processes)
            ]
        outcome = pool.submit(supervise, ranks, request)
        try:
            yield from map(json.loads, ranks[0].stdout or ())
        except KeyboardInterrupt:  # a second Ctrl-C
            kill_trees(ranks)
            raise
        except GeneratorExit:
            ranks[0].terminate()  # all ranks save a checkpoint
            raise
        code = outcome.result()
    if code:
        raise CommandStopped(f"The stage {stage.name} did not finish.", code)
    if request.signum:
        raise CommandStopped(f"Stopped after the stage {stage.name}.", 128 + request.signum)


def assemble_models(recipe: Recipe, finished: Stage) -> None:
    """Save each model that the stage `finished` completes, in case a later stage fails.

    An existing model is kept if it has the same weights, and renamed otherwise. The caller must
    hold the lock of the recipe's folder.
    """
    for name, model in recipe.config.models.items():
        stages = [stage for stage in recipe.config.stages if stage.name in (model.stage, model.vae)]
        if stages[-1] != finished:
            continue
        pipeline = load_pipeline(str(recipe.get_final_folder(model.stage)), "cpu", "float32")
        if model.vae is not None:
            vae = recipe.get_final_folder(model.vae) / "vae"
            pipeline.register_modules(vae=load_component(AutoencoderKL, vae, dtype=torch.float32))
        folder = recipe.out / name
        for partial in list_temporary_paths(folder.parent, folder.name):
            remove_killed_write(partial)
        if folder.exists() and _has_weights_of(folder, pipeline):
            _update_defaults(folder / MODEL_INDEX, pipeline.config, SAMPLING_KEYS)
            _update_defaults(folder / "unet/config.json", pipeline.unet.config, DEFAULT_SIZE_KEYS)
            continue
        with atomic_write(folder) as partial:
            pipeline.save_pretrained(partial)
            if folder.exists():
                _keep_previous_model(folder)


def _update_defaults(file: Path, config: Mapping[str, Any], keys: Sequence[str]) -> None:
    """Give the sampling defaults in a model's config file the values in `config`."""
    stored = json.loads(file.read_bytes())
    values = json.loads(json.dumps({key: config.get(key) for key in keys}))
    if changes := {key: value for key, value in values.items() if stored.get(key) != value}:
        with atomic_write(file) as partial:
            text = json.dumps(stored | changes, indent=2, sort_keys=True)
            partial.write_text(f"{text}\n", encoding="utf-8")


def _has_weights_of(folder: Path, pipeline: DemoPipeline) -> bool:
    """Compare all weights, allowing for the rounding of a LoRA that another CPU has merged."""
    try:
        saved = _collect_weights(load_pipeline(str(folder), "cpu", "float32"))
        torch.testing.assert_close(saved, _collect_weights(pipeline), rtol=1e-6, atol=1e-7)
    except (AssertionError, UserError):
        return False
    return True


def _collect_weights(pipeline: DemoPipeline) -> dict[str, dict[str, torch.Tensor]]:
    return {
        name: dict(component.state_dict())
        for name, component in pipeline.components.items()
        if isinstance(component, torch.nn.Module)
    }


def _keep_previous_model(folder: Path) -> None:
    previous = choose_backup_folder(folder)
    move_path(folder, previous)
    inform(f"Replacing {folder} with the new weights. The old model is now in {previous}.")
