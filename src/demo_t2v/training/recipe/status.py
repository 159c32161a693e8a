"""Decide which stages of a recipe are finished, and whether their inputs are still the same."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.training.checkpointing import CheckpointManager
from demo_t2v.training.config import adapt_config_to_device, resolve_models
from demo_t2v.training.config_record import SAMPLING_KEYS, ConfigRecord, read_recorded_config
from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config
from demo_t2v.training.export import is_damaged
from demo_t2v.training.metrics import read_records
from demo_t2v.training.provenance import MODEL_KEYS, fingerprint_sources, list_source_paths
from demo_t2v.training.recipe.budget import PLANNED_KEYS, read_plans
from demo_t2v.training.recipe.config import Recipe, Stage
from demo_t2v.training.run_conflicts import DEFAULT_SIZE_KEYS, RunConflictError, check_finished_run


class StageStatus:
    """The state of one stage's run folder, compared with the recipe."""

    def __init__(self, recipe: Recipe, stage: Stage) -> None:
        self._recipe, self._stage = recipe, stage
        self.request = recipe.load_request(stage)
        config = self.request.config
        self.run = RunFolder(config.log_dir)
        self._checkpoint = CheckpointManager(config).find("auto")
        self._state = CheckpointState.read(self._checkpoint) if self._checkpoint else None
        self.free_keys = recipe.list_device_keys(stage) | recipe.list_prepared_keys(stage)
        """The keys that may differ, because the machine, time budget or preparation sets them."""
        if stage.name in read_plans(recipe):
            self.free_keys |= {*PLANNED_KEYS} - recipe.list_chosen_keys(stage)
            self.request = replace(self.request, config_steps=0)  # a budget ignores that value
        logged = read_records(self.run.metrics)[-1:]
        self._step = int(logged[0]["step"]) if logged else config.num_steps
        self._step = self._state.progress.step if self._state else self._step
        if "num_steps" in self.free_keys and self.run.final.exists():
            config = config.model_copy(update={"num_steps": self._step})
            self.request = replace(self.request, config=config)
        self.is_finished = self.run.final.exists() and self._step >= config.num_steps
        self.is_at_last_step = self._state is not None and self._step >= config.num_steps
        """True if a checkpoint has reached `num_steps`, even if the stage was only stopped."""
        earlier = recipe.config.stages[: recipe.config.stages.index(stage)]
        self.inputs = {
            key: other.name
            for key, path in list_source_paths(config).items()
            for other in earlier
            if path.is_relative_to(recipe.get_final_folder(other.name))
        }
        """The earlier stage that provides the model of each config key."""

    def is_stale(self, trained: Collection[str]) -> bool:
        """Return True if the stage started from other weights than its earlier stages now have.

        If no checkpoint records these weights, the stages in `trained` count as changed.
        """
        recorded = self._state.sources if self._state else None
        if recorded is None:
            has_started = bool(self._checkpoint) or self.run.final.exists()
            return has_started and any(name in trained for name in self.inputs.values())
        config = self.request.config
        others = dict.fromkeys(dict(config).keys() & MODEL_KEYS - self.inputs.keys())
        current = fingerprint_sources(resolve_models(config.model_copy(update=others)))
        keys = self.inputs.keys() & recorded.keys()
        return any(recorded[key].fingerprint != current[key].fingerprint for key in keys)

    def check_unchanged(self) -> None:
        """Raise ConfigError if a stage with no steps left had other settings or data."""
        requested = self.request.config
        config = adapt_config_to_device(apply_deepspeed_config(requested, world=1))
        checkpoint = self._checkpoint or self.run.get_checkpoint(self._step)
        record = ConfigRecord(config, requested, checkpoint, self._step)
        ignored = self.free_keys | ({"resolution"} - requested.model_fields_set)  # from the base
        try:
            check_finished_run(self.request, config, record, self._step, self._state, ignored)
        except RunConflictError as error:
            raise self.adapt_advice(error) from None

    def adapt_advice(self, error: RunConflictError) -> ConfigError:
        """Return the error with the advice that works in a recipe."""
        steps = f"{self._stage.name}.num_steps={error.num_steps}"
        resume = f"To continue, append `{steps}`. " if error.num_steps and self._state else ""
        restart = f"To train this stage again, rename {self.run.path}."
        return ConfigError(error.problem, remedy=resume + restart)

    def needs_export(self) -> bool:
        """Return True if the finished stage's `final/` is damaged, or may be out of date."""
        if self._checkpoint is None:
            return False
        recorded = read_recorded_config(self.run)
        # If the step count is free, an earlier step only means that the last checkpoint is lost.
        if "num_steps" not in self.free_keys and recorded.get("num_steps", 0) > self._step:
            return True  # stopped while it was being extended
        current = self.request.config.model_dump(mode="json")
        keys = recorded.keys() & {*SAMPLING_KEYS, *MODEL_KEYS} - {*self.inputs}
        old, new = recorded.get("model", {}), current["model"]
        is_resized = any(old.get(key) != new.get(key) for key in DEFAULT_SIZE_KEYS)
        is_edited = is_resized or any(recorded[key] != current[key] for key in keys)
        return is_edited or is_damaged(self.run.final)
