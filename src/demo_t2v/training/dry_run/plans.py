"""Reduce training configs to the settings that decide their clips, without resolving any model."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from demo_t2v.core.errors import ModelError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.models.unet import get_downsampling_factor
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig, SingleFrameTrainConfig
from demo_t2v.training.data.stills import make_frame_config
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.weights.outline import ModelOutline, read_model_outline

_DATA_KEYS: Final = {"train_dataset", "resolution", "num_frames", "validation_clips"}


class DataPlan(NamedTuple):
    """The data of one training stage."""

    config: DenoiserTrainConfig
    multiple: int = 0
    """The multiple of the height and width of aspect ratio buckets, if there are any."""
    stage: str = ""
    is_decoded_first: bool = False
    """True for `--from-scratch`, which trains on frames that it decodes in advance."""


def plan_config(config: AnyTrainConfig) -> list[DataPlan]:
    """Return the plan of a config, or [] if its task has no `train_dataset`."""
    if isinstance(config, SingleFrameTrainConfig):
        frames = make_frame_config(config)
        return [DataPlan(frames)] if frames else []
    if not isinstance(config, DenoiserTrainConfig):
        return []
    if "resolution" not in config.model_fields_set and (base := _read_outline(config.base)):
        config = config.model_copy(update={"resolution": base.resolution})
    if not any(getattr(dataset, "aspect_ratio_buckets", False) for dataset in config.datasets):
        return [DataPlan(config)]
    base, vae = (
        _read_outline(name) or ModelOutline() for name in (config.base, config.autoencoder)
    )
    multiple = vae.vae_scale_factor * get_downsampling_factor({**base.unet, **config.model})
    return [DataPlan(config, multiple)]


def plan_recipe(recipe: Recipe) -> list[DataPlan]:
    """Return the plans of a recipe's stages. Of stages with the same clips, the first is kept."""
    plans: dict[tuple[str, bool], DataPlan] = {}
    resolutions: dict[Path | None, int] = {}  # of the models that earlier stages will train
    for stage in recipe.config.stages:
        config = recipe.load_stage(stage)
        inherited = resolutions.get(getattr(config, "base", None))
        if inherited and "resolution" not in config.model_fields_set:
            config = config.model_copy(update={"resolution": inherited})
        for plan in plan_config(config):
            resolutions[RunFolder(config.log_dir).final] = plan.config.resolution
            key = plan.config.model_dump_json(include=_DATA_KEYS), plan.config.latents is None
            plans.setdefault(key, plan._replace(stage=stage.name))
    return [*plans.values()]


def _read_outline(model: Path | None) -> ModelOutline | None:
    """Return a model's outline, or None if there is no model or it cannot be read."""
    try:
        return read_model_outline(model.as_posix()) if model else None
    except (ModelError, ConnectionError) as error:
        warn_once(f"The clips may have another size in training. {error}")
        return None
