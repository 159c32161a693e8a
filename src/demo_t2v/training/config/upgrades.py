"""Convert the training configs of earlier releases, which run folders also contain."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import Field, TypeAdapter, ValidationError

from demo_t2v.config.field_types import resolve_scalars
from demo_t2v.config.schema import normalize_key
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.text_files import read_text
from demo_t2v.loaders.upgrades import upgrade_model_name
from demo_t2v.training.config.derived import AUTO, AUTO_COMMENT, STEP_FORMULAS

_RENAMED_TASKS: Final = {"student": "vae_distillation", "decoder": "vae_decoder_finetune"}
"""The task names of 0.5."""
_MODEL_NAME_KEYS: Final = ("base", "autoencoder", "clip", "teacher", "text")
_KEYS_OF_CLIPS_RUNS: Final = {"lora", "latents", "encode_text", "ema_decay", "save_ckp_interval"}
_PROBABILITY: Final = TypeAdapter[float](Annotated[float, Field(ge=0, le=1)])


def upgrade_config(tree: Any) -> Any:
    """Return a copy of a config's mapping with today's task names, keys and model names.

    Raises ValueError if the dropout probabilities cannot be converted.
    """
    if not isinstance(tree, dict):
        return tree
    upgraded = _upgrade_task_and_dropout(tree)
    for key in _MODEL_NAME_KEYS:
        if isinstance(name := tree.get(key), str):
            upgraded[key] = upgrade_model_name(name)
    return upgraded


def _upgrade_task_and_dropout(tree: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a config's mapping with today's task names and dropout keys.

    Versions 0.10 to 0.28 recorded `p_zero_content: null` for every denoiser run. A value selects
    the meaning that the dropout keys had in 0.1, where `p_zero` dropped both prompts.
    """
    upgraded = dict(tree)
    if isinstance(task := tree.get("task"), str) and task in _RENAMED_TASKS:
        upgraded["task"] = _RENAMED_TASKS[task]
    key = _find_content_key(tree)
    if key is None or (content := upgraded.pop(key)) is None:
        return upgraded
    if _read_probability("p_zero_both", tree.get("p_zero_both", 0)):
        raise ValueError(f"`{key}` cannot be combined with `p_zero_both`. Remove one of them.")
    return upgraded | {
        "p_zero": _read_probability(key, content),
        "p_zero_motion": tree.get("p_zero_motion") or 0.0,
        "p_zero_both": _read_probability("p_zero", tree.get("p_zero", 0.1)),
    }


def upgrade_config_file(file: Path, content: dict[str, Any], overridden: Iterable[str]) -> Any:
    """Upgrade a config before its `overridden` keys are set, so that a run remembers today's keys.

    Model names are left to `upgrade_config`, because a run would take a new name for an edit.

    Raises ConfigError if an override could have either meaning of `p_zero`.
    """
    keys = {*map(normalize_key, overridden)}
    has_former_meaning = content.get(_find_content_key(content) or "") is not None
    if "p_zero_content" in keys or (has_former_meaning and "p_zero" in keys):
        raise ConfigError(
            "`p_zero_content` is no longer supported with overrides. In the command and in "
            f"{file}, rename `p_zero` to `p_zero_both` (formerly 0.1 by default) and "
            "`p_zero_content` to `p_zero`, and set `p_zero_motion` (formerly 0 by default)."
        )
    try:
        return _upgrade_task_and_dropout(content)
    except ValueError as error:
        raise ConfigError(f"{file}: {error}") from None


def list_derived_keys(file: Path, content: Mapping[str, Any]) -> list[str]:
    """List the keys whose numbers `train --clips` derived from the step count of this file.

    Up to 0.29, the command wrote numbers instead of `auto`. Such a number counts as derived if it
    equals the formula's value.
    """
    is_named_after_run = file.stem == Path(str(content.get("log_dir"))).name
    if not (is_named_after_run and content.keys() >= _KEYS_OF_CLIPS_RUNS):
        return []
    values = {key: resolve_scalars(content.get(key)) for key in ("num_steps", *STEP_FORMULAS)}
    steps = values["num_steps"]
    if not isinstance(steps, int) or AUTO in values.values() or AUTO_COMMENT in read_text(file):
        return []
    return [key for key, formula in STEP_FORMULAS.items() if values[key] == formula(steps)]


def _find_content_key(tree: dict[str, Any]) -> str | None:
    return next((key for key in tree if normalize_key(key) == "p_zero_content"), None)


def _read_probability(key: object, value: object) -> float:
    try:
        return _PROBABILITY.validate_python(value)
    except ValidationError:
        raise ValueError(f"`{key}` must be a number from 0 to 1, but got {value}.") from None
