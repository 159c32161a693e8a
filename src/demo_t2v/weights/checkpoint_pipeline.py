"""Record a pipeline's structure in a training checkpoint, and rebuild the pipeline from it."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from diffusers import AutoencoderKL
from torch import Tensor
from transformers import CLIPTextModel

from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.loaders.components import CUSTOM_CLASSES, get_init_arguments, load_component
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.loaders.model_properties import ModelProperties
from demo_t2v.loaders.readers import read_tensors
from demo_t2v.loaders.training_runs import Checkpoint
from demo_t2v.models.state_dicts import (
    StateDictError,
    check_state_dict,
    get_shapes,
    select_component,
)
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline


def describe_pipeline(
    unet: DemoUNet,
    tokenizer: Any,
    components: Mapping[str, tuple[str, str]],
    settings: Mapping[str, Any],
    vocabulary: Vocabulary | None,
    keeps_speed: bool,
) -> dict[str, Any]:
    """Return the JSON description that `load_checkpoint` uses to rebuild a trained pipeline.

    Args:
        unet: The UNet that is being trained, with its LoRA if there is one.
        tokenizer: The tokenizer.
        components: Maps the name of each pretrained component to a pair: the config key of its
            source model, and its subfolder within that model.
        settings: The pipeline's `scheduler` and its default call arguments.
        vocabulary: The vocabulary of the trained model.
        keeps_speed: Whether the base model's speed calibration also applies to the trained model.
    """
    scheduler, lora = settings["scheduler"], getattr(unet, "peft_config", {}).get("default")
    return {
        "unet": get_init_arguments(unet),
        "tokenizer": type(tokenizer).__name__,
        "scheduler": json.loads(scheduler.to_json_string()),
        "components": dict(components),
        "defaults": {key: value for key, value in settings.items() if key != "scheduler"},
        "lora_scale": lora and lora.lora_alpha / lora.r,
        "vocabulary": vocabulary and asdict(vocabulary),
        "keeps_speed": keeps_speed,
    }


def load_checkpoint(checkpoint: Checkpoint, locate: Callable[[str], Path]) -> DemoPipeline:
    """Build a float32 pipeline from a checkpoint, merging any trained LoRA into the weights.

    `locate` takes the config key of a source model and returns that model's folder. Raises
    ModelError if a source model is unavailable or the weights are incomplete.
    """
    silence_library_logs()
    model = checkpoint.state.model
    assert model is not None
    trained = {key: value for file in checkpoint.files for key, value in read_tensors(file).items()}
    folders = {
        name: get_component_folder(locate(key), subfolder)
        for name, (key, subfolder) in model["components"].items()
    }
    classes = {"unet": DemoUNet, "vae": AutoencoderKL}
    networks = {
        name: load_component(classes.get(name, CLIPTextModel), folder, dtype=torch.float32)
        for name, folder in folders.items()
        if name != "tokenizer"
    }
    frozen = {name: network.state_dict() for name, network in networks.items()}
    sizes = model["unet"]
    if model["lora_scale"]:  # a LoRA keeps the base's config, including its default video size
        sizes = get_init_arguments(networks["unet"]) | {"motion": "motion_encoder" in networks}
    with torch.device("meta"):
        networks["unet"] = DemoUNet(**sizes).eval()
    for name in networks.keys() & {"unet", "motion_encoder"}:
        shapes = get_shapes(networks[name].state_dict())
        weights = {key: value for key, value in frozen.get(name, {}).items() if key in shapes}
        try:
            _apply_trained_weights(weights, select_component(name, trained), model["lora_scale"])
            check_state_dict(weights, shapes)
        except (StateDictError, KeyError) as error:
            reason = str(error).rstrip(".")
            raise ModelError(
                f"Cannot rebuild `{name}` from the checkpoint {checkpoint.folder} and its base "
                f"model: {reason}. Finish the training run and use its final/ folder instead."
            ) from None
        networks[name].load_state_dict(weights, assign=True)
    scheduler_class = _find_class(model["scheduler"]["_class_name"], "diffusers")
    pipeline = DemoPipeline(
        **networks,
        tokenizer=_find_class(model["tokenizer"], "transformers").from_pretrained(
            folders["tokenizer"]
        ),
        scheduler=scheduler_class.from_config(model["scheduler"]),
        **model["defaults"],
    )
    pipeline.vocabulary = model["vocabulary"] and Vocabulary(**model["vocabulary"])
    if "unet" in folders:
        pipeline.properties = ModelProperties.read(locate("base"))
    if model["keeps_speed"]:
        pipeline.speed_calibration = SpeedCalibration.read(locate("base"))
    return pipeline


def save_model_copy(folder: Path, out: Path, dtype: str) -> None:
    """Save the model in `folder` to the new folder `out`, in the given dtype."""
    silence_library_logs()
    pipeline = DemoPipeline.from_pretrained(folder, dtype=getattr(torch, dtype))
    with atomic_write(out, new_folder=True) as partial:
        pipeline.save_pretrained(partial)


def _apply_trained_weights(
    weights: dict[str, Tensor], trained: Mapping[str, Tensor], lora_scale: float | None
) -> None:
    """Copy the trained tensors into `weights` in place.

    LoRA matrices are merged by adding scale * B A to the layer's weight (arXiv 2106.09685, eq. 3).
    """
    owners = Counter(weight.untyped_storage().data_ptr() for weight in weights.values())
    for key, tensor in trained.items():
        layer, _, adapter = key.partition(".lora_A.")
        if adapter and lora_scale:
            up, weight = trained[f"{layer}.lora_B.{adapter}"], weights[f"{layer}.weight"]
            update = (up.flatten(1) @ tensor.flatten(1)).view(weight.shape)
            if owners[weight.untyped_storage().data_ptr()] > 1:  # as in a .bin with tied weights
                weight = weight.clone()
            # Adding in place keeps one model in RAM. Mapped files are copy-on-write.
            weights[f"{layer}.weight"] = weight.add_(update.mul_(lora_scale))
        elif ".lora_B." not in key:
            weights[key] = tensor


def _find_class(name: str, library: str) -> Any:
    """Look up a component class by name in this package or in `library`."""
    return getattr(import_module(CUSTOM_CLASSES.get(name, library)), name)
