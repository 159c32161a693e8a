"""Networks and settings that a denoiser's training takes from trained models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import AutoencoderKL, DDPMScheduler, DPMSolverMultistepScheduler
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import ConfigError, read_json
from demo_t2v.config.inference import ALL_NOISE_LEVELS
from demo_t2v.data.clips.captions import read_captions
from demo_t2v.loaders.model_folder import (
    BUILT_IN,
    component_folder,
    init_arguments,
    load_network,
)
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import (
    DenoiserTrainConfig,
    FolderDataset,
    SpritesDataset,
    ToysDataset,
    WebvidDataset,
)
from demo_t2v.training.networks import build

_NOISE: Final = {
    "num_train_timesteps": 1000,
    "beta_start": 0.00085,
    "beta_end": 0.012,
    "beta_schedule": "scaled_linear",
    "prediction_type": "v_prediction",
}
"""The noise of a denoiser without a base, by diffusers' keys."""
_CHOSEN: Final = ("prediction_type", "beta_end")
"""Keys of the noise that a configuration can set."""


def load_encoder(folder: Path) -> CLIPTextModel:
    """A text encoder in float32, whatever its saved precision."""
    encoder: CLIPTextModel = load_network(CLIPTextModel, folder, dtype=torch.float32)
    return encoder


def load_autoencoder(config: DenoiserTrainConfig) -> AutoencoderKL:
    """The autoencoder of the latents in float32."""
    autoencoder: AutoencoderKL = load_network(
        AutoencoderKL, component_folder(config.autoencoder, "vae"), dtype=torch.float32
    )
    return autoencoder


def load_motion_encoder(config: DenoiserTrainConfig) -> CLIPTextModel:
    """The motion encoder to start from: the configured one, else that of a base with a motion
    branch, else a copy of the content encoder. Raises ConfigError for missing folders.
    """
    if config.pretrained_motion_encoder is not None:
        folder = config.pretrained_motion_encoder / "motion_encoder"
        if not folder.is_dir():
            raise ConfigError(
                f"pretrained_motion_encoder: {folder} is no folder of a trained text encoder"
            )
        return load_encoder(folder)
    if config.base is None or not DemoUNet.load_config(config.base / "unet").get("motion", True):
        return load_encoder(component_folder(config.clip, "content_encoder"))
    folder = config.base / "motion_encoder"
    if not folder.is_dir():
        raise ConfigError(
            f"{folder}: is missing, but the base has motion transformers; get the base again"
        )
    return load_encoder(folder)


def make_denoiser(config: DenoiserTrainConfig, latents: Sequence[int]) -> DemoUNet:
    """A denoiser for latents (C, F, h, w): a new one, or one that starts from `config.base`."""
    channels, frames, side, _ = latents
    if config.base is None:
        fixed = {"in_channels": channels, "out_channels": channels}
        fixed |= {"sample_size": side, "sample_frames": frames}
        encoder = CLIPTextConfig.from_pretrained(component_folder(config.clip, "content_encoder"))
        fixed["cross_attention_dim"] = encoder.hidden_size
        new: DemoUNet = build(DemoUNet, {**fixed, **config.model})
        return new
    base = load_network(DemoUNet, config.base / "unet", dtype=torch.float32)
    sizes = init_arguments(base) | {"sample_size": side, "sample_frames": frames}
    unet: DemoUNet = build(DemoUNet, {**sizes, **config.model})
    try:
        return unet.start_from(base)
    except RuntimeError as error:  # a headline, then a line for each tensor of another shape
        first = str(error).strip().splitlines()[1].strip()
        raise ConfigError(f"model: does not fit the weights of {config.base}: {first}") from None


def null_text(config: DenoiserTrainConfig) -> str:
    """The null text: the configured one, else the base's negative prompt.

    Raises ConfigError where an adapter's differs from that of its base.
    """
    base_text = ""
    if config.base and (config.base / "model_index.json").is_file():
        from demo_t2v.model_zoo.model import read_negative_prompt  # for a base alone

        base_text = read_negative_prompt(config.base)
    text = config.negative_prompt
    if config.lora and text not in (None, base_text):
        raise ConfigError(
            f"negative_prompt: {text!r} is not the base's, {base_text!r}; an adapter has the base's"
        )
    return base_text if text is None else text


def make_noise_scheduler(config: DenoiserTrainConfig) -> DDPMScheduler:
    """The scheduler that adds noise: with the configured keys, else those of the base.

    Raises ConfigError where the noise of an adapter or a student differs from that of its base.
    """
    given = {key: value for key in _CHOSEN if (value := getattr(config, key)) is not None}
    noise = _NOISE
    if config.base:
        file = config.base / "scheduler" / "scheduler_config.json"
        saved = read_json(file) if file.is_file() else {}
        if unknown := [key for key in _CHOSEN if key not in saved | given]:
            raise ConfigError(
                f"{file}: has no {' and no '.join(unknown)} for the base's noise; "
                "get the base again, or write it in the configuration"
            )
        noise = noise | {key: saved[key] for key in noise if key in saved}
    for key, value in given.items() if config.lora or config.distillation else ():
        if value != noise[key]:
            kind = "an adapter" if config.lora else "a student"
            raise ConfigError(
                f"{key}: {value} is not the base's, {noise[key]}; {kind} has the base's"
            )
    return DDPMScheduler(**noise | given)


def seen_words(config: DenoiserTrainConfig) -> Vocabulary | None:
    """The vocabulary of the trained model: that of the base, and of the captions.

    None where the base knows more words than a list has, and for captions that are in a stream or
    come from a class of the user.
    """
    own = Vocabulary.read(config.base) if config.base else None
    if config.base and own is None:
        return None
    if all(isinstance(dataset, SpritesDataset) for dataset in config.datasets):
        return Vocabulary.read(BUILT_IN["sprites"])
    toys = [dataset for dataset in config.datasets if isinstance(dataset, ToysDataset)]
    if len(toys) == len(config.datasets):
        return _toy_vocabulary(toys)
    tables = []
    for dataset in config.datasets:
        match dataset:
            case FolderDataset(folder=folder):
                tables.append(read_captions(folder))
            case WebvidDataset(csv_path=file, path_column=path, caption_column=column):
                tables.append(read_captions(file, path, column))
            case _:
                return None
    found = Vocabulary.of(caption for table in tables for _, caption in table)
    return own.join(found) if own and found else found


def _toy_vocabulary(datasets: Sequence[ToysDataset]) -> Vocabulary:
    """The words about the figures that these data sets show."""
    from demo_t2v.synthetic.toys import captions  # for this world alone
    from demo_t2v.synthetic.toys import renderer as toys

    shown = {name for dataset in datasets for name in dataset.figures or toys.FIGURES}
    figures = [name for name in toys.FIGURES if name in shown]
    known = Vocabulary.of(captions.wordings(figures))
    assert known is not None
    return replace(
        known,
        prompts=[*captions.plain_captions(figures)],
        similar=captions.synonyms(),
        note=f"It draws {len(figures)} animated figures. For any prompt: --model Ryan-PR/DEMO "
        "(several GB, for a GPU).",
        parts=captions.caption_parts(figures),
    )


def sampling_defaults(config: DenoiserTrainConfig, noise: DDPMScheduler) -> dict[str, Any]:
    """The saved pipeline's scheduler, with this noise, and the defaults of a call.

    What the configuration leaves out is the base's. Without a base the scheduler is DPM-Solver++.
    """
    defaults = {
        "num_inference_steps": 20,
        "guidance_scale": 4.0,
        "guidance_interval": ALL_NOISE_LEVELS,
    }
    if config.base is None or not (config.base / "model_index.json").is_file():
        scheduler = DPMSolverMultistepScheduler.from_config(
            noise.config, algorithm_type="dpmsolver++", timestep_spacing="trailing"
        )
    else:
        networks = ("unet", "vae", "content_encoder", "motion_encoder", "tokenizer")
        base = DemoPipeline.from_pretrained(config.base, **dict.fromkeys(networks))
        scheduler = base.scheduler.from_config(
            base.scheduler.config, **{key: noise.config[key] for key in _NOISE}
        )
        defaults = {key: base.config[key] for key in defaults}
    given = {key: value for key in defaults if (value := getattr(config, key)) is not None}
    return {"scheduler": scheduler, **defaults, **given}
