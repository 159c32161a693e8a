"""Assemble the models of a recipe from the outputs of its stages."""

from __future__ import annotations

import glob
import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from diffusers import AutoencoderKL

from demo_t2v.core.atomic_io import atomic_write, move_path, remove_killed_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import MODEL_INDEX, choose_backup_folder
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config_record import SAMPLING_KEYS
from demo_t2v.training.finished_run import DEFAULT_SIZE_KEYS
from demo_t2v.training.recipe.config import Recipe, Stage
from demo_t2v.weights.model_folder import load_component
from demo_t2v.weights.resolve import load_pipeline

_log = logging.getLogger(__name__)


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
        for partial in folder.parent.glob(f".{glob.escape(folder.name)}.????????????.partial"):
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
    _log.warning("Replacing %s with the new weights. The old model is now in %s.", folder, previous)
