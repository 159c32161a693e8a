"""Fit the stages of a recipe into a time budget.

Each stage is given a time slot, and its speed is measured during training rather than in advance.
Whenever a stage is on course to finish too early or too late, its step count is recomputed and the
stage resumes from a checkpoint. The learning rate therefore finishes decaying on time even if the
machine speeds up or slows down.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Final

from demo_t2v.config import read_json
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.training.checkpointing import CheckpointManager
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.optimizers import compute_lr_multiplier
from demo_t2v.training.recipe.config import Recipe, Stage
from demo_t2v.training.run import RunListener

MEASURING: Final = ("log_interval=2",)
"""Config overrides that a stage uses until its training speed has been measured."""
CHECKPOINT_SECONDS: Final = 120
LOG_SECONDS: Final = 10
"""Maximum time in seconds between log records. The plan is checked at every log record."""
TOLERANCE: Final = 0.03
"""Fraction of its time slot by which a stage may finish early or late."""
MIN_ERROR_SECONDS: Final = 4.0
"""Minimum number of seconds by which a stage must be expected to miss its time slot before it is
rescheduled. Smaller deviations are not worth the cost of restarting the stage from a checkpoint."""
MIN_DECAY: Final = 0.03
"""Minimum length of the learning rate decay, as a fraction of the completed steps. A stage finishes
this decay even if its time has run out."""
PLANNED_KEYS: Final = ("num_steps", "warmup_steps", "decay_steps", "crop_steps")
_PLAN_FILE: Final = "plan.json"


def read_plans(recipe: Recipe) -> dict[str, list[str]]:
    """Return the saved plan of each stage that has been trained with a time budget."""
    file = recipe.out / _PLAN_FILE
    return dict(read_json(file)) if file.exists() else {}


def rescale_schedule(
    nominal: TrainConfig, current: TrainConfig | None, step: int, steps_left: int
) -> TrainConfig:
    """Scale a stage's schedule so that it ends `steps_left` steps after `step`.

    The `nominal` config defines the relative lengths of the warmup, decay and crop phases, and
    `current` is the schedule planned earlier, if any. With the `constant` learning rate schedule,
    rescaling does not cause a jump in the learning rate.
    """
    if current is not None:
        shortest = int(MIN_DECAY * step * compute_lr_multiplier(current, step))
        steps_left = max(steps_left, min(shortest, current.num_steps - step))
    steps_left = max(1, steps_left)
    scaled = nominal.scale_to_steps(step + steps_left)
    changes = {"decay_steps": min(scaled.decay_steps, steps_left)}
    if current is not None:
        changes["warmup_steps"] = min(current.warmup_steps, scaled.num_steps // 2)
        if (decay_left := current.num_steps - step) < current.decay_steps:
            changes["decay_steps"] = round(steps_left * current.decay_steps / decay_left)
    return scaled.model_copy(update=changes)


class TimeBudget(RunListener):
    """Divides the remaining time among the stages and plans their step counts.

    A plan is a list of config overrides. Plans are saved in `plan.json`, so a resumed run continues
    with the same schedule. The time budget of a resumed run is `minutes` scaled by the fraction of
    the work that remains.

    Args:
        recipe: The recipe to run.
        minutes: Time for the whole recipe.
        spent: Seconds of the budget that were already used, for example to decode videos.
        clock: Returns the current time in seconds.
        pending: Maps each stage that has to train to whether it starts over. By default, these are
            the stages without a final model.
    """

    def __init__(
        self,
        recipe: Recipe,
        minutes: float,
        spent: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
        pending: Mapping[str, bool] | None = None,
    ) -> None:
        self._pending = pending or {}
        self._recipe, self._clock, self.plans = recipe, clock, read_plans(recipe)
        stages = recipe.config.stages
        self._weights = {
            item.name: recipe.get_relative_duration(item) * self._get_remaining_fraction(item)
            for item in stages
        }
        self._seconds_per_weight = 60 * minutes / sum(map(recipe.get_relative_duration, stages))
        self._end = clock() + self._seconds_per_weight * sum(self._weights.values()) - spent
        self._has_warned = False
        self._stage_end, self._slot, self._is_fixed = self._end, 0.0, False
        self._paces: deque[float] = deque(maxlen=8)
        self._encoding_deadline = self._end
        self._log_dir = recipe.out

    def _get_remaining_fraction(self, stage: Stage) -> float:
        """Return the fraction of a stage that remains to be trained."""
        config = self._recipe.load_stage(stage, self.plans.get(stage.name, ()))
        if self._pending.get(stage.name):
            return 1.0
        if RunFolder(config.log_dir).final.exists() and stage.name not in self._pending:
            return 0.0
        checkpoint = CheckpointManager(config).find("auto")
        return max(1e-3, 1 - int(checkpoint.name) / config.num_steps) if checkpoint else 1.0

    def get_remaining_seconds(self) -> float:
        """Return the time until the budget is used up."""
        return max(0.0, self._end - self._clock())

    def start_stage(self, stage: Stage) -> Sequence[str]:
        """Start the time slot of a stage and return its initial plan."""
        weight = self._weights[stage.name]
        names = [*self._weights]
        later = sum(self._weights[name] for name in names[names.index(stage.name) + 1 :])
        self._slot = self.get_remaining_seconds() * weight / (weight + later)
        self._stage_end = self._clock() + self._slot
        self._paces.clear()
        overridden = {item.partition("=")[0] for item in self._recipe.get_stage_overrides(stage)}
        self._is_fixed = self._recipe.has_fixed_steps(stage)
        config = self._recipe.load_stage(stage)
        if not RunFolder(config.log_dir).list_checkpoints():  # starting over needs a new plan
            self.plans.pop(stage.name, None)
        if not self._is_fixed:
            self._warn_about_short_slot(stage, weight)
            return self.plans.get(stage.name, MEASURING)
        # An explicit `num_steps` takes precedence over the time slot. The warmup, decay and crop
        # phases are scaled to that step count.
        schedule = self._recipe.default_stage_configs[stage.name].scale_to_steps(config.num_steps)
        explicit: dict[str, int] = {
            key: getattr(config, key) for key in PLANNED_KEYS if key in overridden
        }
        return self._save(stage, schedule, explicit)

    def _warn_about_short_slot(self, stage: Stage, weight: float) -> None:
        """Warn about the first stage that loses more than half of its total time."""
        recipe = self._recipe
        lost_weight = weight - self._slot / self._seconds_per_weight
        if self._has_warned or lost_weight <= recipe.get_relative_duration(stage) / 2:
            return
        self._has_warned = True
        affected = recipe.config.stages[recipe.config.stages.index(stage) :]
        folders = ", ".join(str(recipe.load_stage(item).log_dir) for item in affected)
        warn_once(
            f"Most of --minutes is used up, so training is cut short from the stage {stage.name} "
            f"on. To get the full time, stop the run, rename {folders} and "
            f"{RunFolder(recipe.out).final} if they exist, and repeat the command. If this warning "
            "appears again, also increase --minutes."
        )

    def on_prepared(self, config: TrainConfig) -> None:
        """Start timing the encoding of the current stage's clips."""
        self._encoding_deadline = self._clock() + self._slot / 2
        self._log_dir = config.log_dir

    def on_clip_encoded(self) -> None:
        """Warn as soon as encoding has used most of the current stage's time slot."""
        if not self._is_fixed and self._clock() > self._encoding_deadline:
            warn_once(
                f"Encoding the clips has used most of the time for the stage in {self._log_dir}, "
                "so it will train for few steps. Stop the run and repeat the command with a larger "
                "--minutes; the feature cache is kept. If the stage has finished, first rename "
                f"its folder, the folders of later stages and {RunFolder(self._recipe.out).final}."
            )

    def update(
        self, stage: Stage, config: TrainConfig, record: Mapping[str, float]
    ) -> Sequence[str] | None:
        """Check the progress in a log record, and return a new plan if the stage needs one."""
        step, left = int(record["step"]), self._stage_end - self._clock()
        if self._is_fixed or step == config.num_steps:
            return None
        self._paces.append(max(record["seconds_per_step"], 1e-4))
        is_planned = stage.name in self.plans
        if len(self._paces) < 3 and left > 0:
            return None
        pace = fmean([*self._paces][-2:] if not is_planned else self._paces)  # skip the slow start
        pauses = max(0, record["seconds_left"] - self._paces[-1] * (config.num_steps - step))
        error = abs(pace * (config.num_steps - step) + pauses - left)
        if is_planned and error < max(TOLERANCE * self._slot, 0.15 * left, MIN_ERROR_SECONDS):
            return None
        nominal, current = self._recipe.load_stage(stage), config if is_planned else None
        schedule = rescale_schedule(nominal, current, step, int((left - pauses) / pace))
        if is_planned and schedule.num_steps == config.num_steps:
            return None
        self._paces.clear()
        log_interval = max(1, round(min(LOG_SECONDS, max(2.0, self._slot / 30)) / pace))
        intervals = {
            "log_interval": log_interval,
            "save_ckp_interval": max(1, round(CHECKPOINT_SECONDS / pace)),
        }
        return self._save(stage, schedule, intervals)

    def _save(self, stage: Stage, schedule: TrainConfig, keys: Mapping[str, int]) -> Sequence[str]:
        """Save a stage's plan, which consists of a schedule and any additional config overrides."""
        values = {key: getattr(schedule, key) for key in PLANNED_KEYS if hasattr(schedule, key)}
        self.plans[stage.name] = [f"{key}={value}" for key, value in {**values, **keys}.items()]
        with atomic_write(self._recipe.out / _PLAN_FILE) as partial:
            partial.write_text(json.dumps(self.plans, indent=2) + "\n", encoding="utf-8")
        return self.plans[stage.name]
