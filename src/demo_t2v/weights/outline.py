"""Read the sizes of a model to train, without downloading, converting or loading its weights."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import signature
from pathlib import Path
from typing import Any, Final, NamedTuple

from demo_t2v.backbones.specs import DEMO
from demo_t2v.core.errors import ModelError
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX
from demo_t2v.loaders.base_model import find_base
from demo_t2v.loaders.model_properties import LoraDefaults, ModelProperties
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import find_file, is_official_checkpoint, locate
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    find_latest_weights,
    suggest_lora_usage,
)
from demo_t2v.models.unet import DemoUNet
from demo_t2v.weights.model import ModelInfo, check_pipeline_class
from demo_t2v.weights.resolve import ModelFiles, is_partial_model

_DEFAULT_UNET: Final = {key: item.default for key, item in signature(DemoUNet).parameters.items()}
"""The defaults of `DemoUNet`, which are the sizes of the official model."""


class ModelOutline(NamedTuple):
    """What a model decides about its training clips. The defaults are the official DEMO's."""

    unet: Mapping[str, Any] = _DEFAULT_UNET
    vae_scale_factor: int = 8
    lora: LoraDefaults = LoraDefaults()

    @classmethod
    def from_model(cls, model: ModelInfo) -> ModelOutline:
        """Return the outline of a resolved model."""
        _ = model.defaults  # raises ModelError if the configs are invalid
        return cls(model.denoiser, _get_scale_factor(model.autoencoder), model.properties.lora)

    @property
    def frames(self) -> int:
        """The default number of frames."""
        return int(self.unet["sample_frames"])

    @property
    def resolution(self) -> int:
        """The default height and width in pixels."""
        return int(self.unet["sample_size"]) * self.vae_scale_factor

    @property
    def fps(self) -> float:
        """The default frame rate."""
        return DEMO.fps({})


def read_model_outline(name: str) -> ModelOutline:
    """Return the outline of the model that `resolve` finds, or of a folder with some components.

    Raises:
        ModelError: If the model does not exist or cannot be trained.
        ConnectionError: If the model's configs are on the Hub, which is unreachable.
    """
    if is_partial_model(name) and not Path(name, MODEL_INDEX).is_file():
        return ModelOutline() if is_official_checkpoint(name) else _read_components(Path(name))
    source = locate(name)
    match source.kind:
        case "official":
            return ModelOutline()
        case "run":
            found = find_latest_weights(source.path, prefer_checkpoint=True)
            if isinstance(found, Checkpoint):
                return _read_checkpoint(found)
            return read_model_outline(str(found))
        case "lora":
            if base := find_base(find_file(source.path, "LoRA", [LORA_WEIGHTS]), "LoRA"):
                return read_model_outline(base)
            raise ModelError(f"{name} is a LoRA, not a model. {suggest_lora_usage(source.path)}")
    files = ModelFiles(source)
    check_pipeline_class(name, files.read_index(), demo_only=True)
    return ModelOutline.from_model(files.inspect())


def _read_components(folder: Path) -> ModelOutline:
    """Read the UNet and the VAE in a folder, or the VAE that the folder itself is."""
    outline = ModelOutline(lora=(ModelProperties.read(folder) or ModelProperties()).lora)
    if (unet := folder / "unet/config.json").is_file():
        outline = outline._replace(unet=_DEFAULT_UNET | read_json_object(unet))
    for file in (folder / "vae/config.json", folder / "config.json"):
        if file.is_file() and "block_out_channels" in (vae := read_json_object(file)):
            return outline._replace(vae_scale_factor=_get_scale_factor(vae))
    return outline


def _read_checkpoint(checkpoint: Checkpoint) -> ModelOutline:
    checkpoint.check_model_is_complete()
    model, sources = checkpoint.state.model or {}, checkpoint.state.sources or {}

    def read_source(component: str) -> ModelOutline:
        source = sources[model["components"][component][0]]
        return read_model_outline(source.folder if Path(source.folder).is_dir() else source.name)

    base = read_source("unet") if "unet" in model["components"] else ModelOutline()
    unet = base.unet if model["lora_scale"] else model["unet"]  # as in `load_checkpoint`
    return ModelOutline(unet, read_source("vae").vae_scale_factor, base.lora)


def _get_scale_factor(vae: Mapping[str, Any]) -> int:
    return int(2 ** (len(vae["block_out_channels"]) - 1))
