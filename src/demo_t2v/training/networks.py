"""Validate training configs and build new models from the `model` section."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import signature
from pathlib import Path
from typing import Any, TypeVar

import torch
from transformers import CLIPTextModel

from demo_t2v.config import read_json
from demo_t2v.config.official import suggest_clone
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import warn_once
from demo_t2v.core.path_checks import describe_broken_link
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.components import (
    AUTOENCODER,
    TEXT_ENCODER,
    check_component,
    get_init_arguments,
)
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.losses.objective import Needs, list_enabled_terms
from demo_t2v.models.unet import DemoUNet, get_downsampling_factor
from demo_t2v.synthetic import DATASET_NAMES
from demo_t2v.training.config import (
    AnyTrainConfig,
    ClipTrainConfig,
    DecoderTrainConfig,
    DenoiserTrainConfig,
    DistillationOptions,
    MotionEncoderTrainConfig,
    VaeDistillationTrainConfig,
)
from demo_t2v.training.config.pretrained_models import find_motion_settings

Network = TypeVar("Network")


def check_config(config: AnyTrainConfig) -> None:
    """Raise UserError if a model folder is incomplete or the options are incompatible.

    Model folders are checked up front because diffusers and transformers would treat the path of a
    missing folder as a repository ID and search the Hub for it.
    """
    match config:
        case VaeDistillationTrainConfig():
            check_model_component("teacher", config.teacher, "vae", AUTOENCODER)
            check_model_component("base", config.base, "vae", AUTOENCODER)
        case DecoderTrainConfig():
            _require_files("base", config.base, MODEL_INDEX, "vae/config.json")
        case ClipTrainConfig():
            check_model_component("text", config.text, "content_encoder", TEXT_ENCODER)
        case MotionEncoderTrainConfig():
            check_model_component("clip", config.clip, "content_encoder", TEXT_ENCODER)
        case DenoiserTrainConfig():
            kinds = {dataset.type for dataset in config.datasets}
            if config.p_motion_phrase and not kinds.issubset(DATASET_NAMES):
                raise ConfigError(
                    f"`p_motion_phrase` is only supported for the {' and '.join(DATASET_NAMES)} "
                    "datasets. Set it to 0."
                )
            check_model_component("autoencoder", config.autoencoder, "vae", AUTOENCODER)
            check_model_component("clip", config.clip, "content_encoder", TEXT_ENCODER)
            _require_files("base", config.base, "unet/config.json")
            _check_temporal_layers(config)
            _check_lora_base(config)
            _check_motion_losses(config)
            _check_motion_dropout(config)
            if config.distillation is not None:
                _check_distillation(config, config.distillation)


def check_model_component(key: str, folder: Path | None, name: str, kinds: Sequence[str]) -> None:
    """Raise ConfigError if `folder` lacks the model component or a tokenizer that it needs."""
    if folder is None:
        return
    file = get_component_folder(folder, name) / "config.json"
    _require_files(key, folder, file.relative_to(folder).as_posix())
    try:
        check_component(folder, read_json(file), kinds)
    except ModelError as error:
        raise ConfigError(f"{key}: {error}") from None
    if kinds == TEXT_ENCODER:
        file = get_component_folder(folder, "tokenizer") / "tokenizer_config.json"
        _require_files(key, folder, file.relative_to(folder).as_posix())


def _require_files(key: str, folder: Path | None, *files: str) -> None:
    for file in files:
        if folder is not None and not (folder / file).is_file():
            problem = describe_broken_link(folder) or f"{file} is missing"
            hint = suggest_clone(folder) or f"Set `{key}` to the folder of a trained model."
            raise ConfigError(f"Cannot load `{key}` from {folder}: {problem}. {hint}")


def _uses_single_frames(config: DenoiserTrainConfig) -> bool:
    return config.stills or config.num_frames == 1


def _check_temporal_layers(config: DenoiserTrainConfig) -> None:
    """Raise ConfigError if a UNet without temporal layers would be trained on video clips."""
    if _uses_single_frames(config) or _get_unet_config(config).get("temporal", True):
        return
    where = "in this config" if "temporal" in config.model else f"in the image model {config.base}"
    hint = "Set `temporal: true`" if config.lora is None else "Use a video model as `base`"
    raise ConfigError(
        f"`model.temporal` is false {where}, so frames would be denoised independently. {hint}, or "
        "set `stills: true` to train on single frames."
    )


def _check_lora_base(config: DenoiserTrainConfig) -> None:
    """Raise UserError if the base model lacks requested layers or `lora.pretrained` is invalid."""
    if config.lora is None or config.base is None:
        return
    if config.lora.pretrained is not None:
        find_lora_file(config.lora.pretrained)
    base = {"motion": True, "temporal": True} | DemoUNet.load_config(config.base / "unet")
    has_motion = base["motion"] and has_motion_branch(config)
    if not has_motion and (settings := find_motion_settings(config)):
        problem = f"The base model {config.base} has no motion branch, and a LoRA cannot add one"
        fix = "use a base model that was converted with --start-motion"
        if base["motion"]:
            problem = "`model.motion: false` removes the motion branch"
            fix = "`model.motion=true` to keep it"
        raise ConfigError(
            f"{problem}, but it is required by {' and '.join(settings)}. Append "
            f"`{' '.join(settings.values())}` to train without the branch, or {fix}."
        )
    for key in ("temporal", "frame_embedding"):
        if config.model.get(key) and not base.get(key):
            raise ConfigError(
                f"`model.{key}` is true, but the base model {config.base} does not have these "
                f"layers, and a LoRA cannot add them. Remove `model.{key}` from the config."
            )


def check_lora_adds_no_weights(config: DenoiserTrainConfig, is_resumed: bool) -> None:
    """Raise ConfigError if `model` adds weights to a LoRA's base. A resumed run only warns."""
    if config.lora is None or config.base is None or not config.model:
        return
    with torch.device("meta"):
        base = DemoUNet.from_config(DemoUNet.load_config(config.base / "unet"))
        unet = build_model(DemoUNet, get_init_arguments(base) | config.model)
    added = unet.state_dict().keys() - base.state_dict().keys()
    if not added:
        return
    keys = [f"`model.{key}`" for key, value in config.model.items() if value != base.config[key]]
    problem = (
        f"`model` adds weights that {config.base.as_posix()} lacks, such as {min(added)}. "
        "A LoRA neither trains nor saves them, so it will not work with its base model."
    )
    fix = f"without {' and '.join(keys)}, or train the full model with a config without `lora`."
    if not is_resumed:
        raise ConfigError(f"{problem} Run the command {fix}")
    warn_once(f"{problem} Start a new run {fix}")


def _check_motion_losses(config: DenoiserTrainConfig) -> None:
    """Raise ConfigError if a motion loss is enabled but the frames it needs are being skipped."""
    if (interval := config.frame_interval) is not None:
        if interval > config.num_frames // 2:
            raise ConfigError(
                f"`frame_interval` ({interval}) is too large: it selects fewer than 2 of the "
                f"{config.num_frames} frames. Use a smaller interval or set `stills: true`."
            )
        if (terms := list_enabled_terms(config, Needs.FLOW)) and has_motion_branch(config):
            key = terms[0].weight_key
            raise ConfigError(
                f"`{key}` cannot be combined with `frame_interval`, because the loss needs optical "
                f"flow between consecutive frames. Set `{key}: 0`, or remove `frame_interval`."
            )
    if not _uses_single_frames(config) or not has_motion_branch(config):
        return
    for term in list_enabled_terms(config, Needs.VIDEO):
        is_skipped = config.stills and Needs.FLOW in term.needs
        if not is_skipped:
            raise ConfigError(f"`{term.weight_key}` must be 0 when training on single frames.")


def _check_motion_dropout(config: DenoiserTrainConfig) -> None:
    """Raise ConfigError if `p_motion_off` is incompatible with the model or the frozen weights."""
    if not config.p_motion_off:
        return
    if not has_motion_branch(config):
        raise ConfigError(
            "`p_motion_off` requires a model with a motion branch. Set `p_motion_off: 0` or "
            "`model.motion: true`."
        )
    motion_only = config.lora.target == "motion" if config.lora else config.freeze_unet
    if motion_only:
        option = "lora.target: motion" if config.lora else "freeze_unet"
        raise ConfigError(
            f"`p_motion_off` cannot be combined with `{option}`, because samples that skip the "
            "motion branch would produce no gradients. Set `p_motion_off: 0`."
        )


def check_crop(crop: int | None, factor: int, resolution: int) -> None:
    """Raise ConfigError unless `resolution` and `crop` are multiples of the VAE's `factor`."""
    if resolution % factor:
        raise ConfigError(
            f"`resolution` ({resolution}) must be a multiple of the VAE's downsampling factor "
            f"({factor})."
        )
    if crop is not None and (crop % factor or crop > resolution):
        raise ConfigError(
            f"`crop` ({crop}) must be a multiple of the VAE's downsampling factor ({factor}) and "
            f"must not exceed `resolution` ({resolution})."
        )


def _check_distillation(config: DenoiserTrainConfig, distillation: DistillationOptions) -> None:
    """Raise ConfigError if the teacher is incomplete or an option conflicts with distillation."""
    _require_files("base", config.base, MODEL_INDEX, "content_encoder/config.json")
    for term in list_enabled_terms(config):
        if not term.in_distillation and has_motion_branch(config):
            raise ConfigError(
                f"`{term.weight_key}` is not supported with distillation. Set it to 0."
            )
    if config.num_inference_steps is None:
        raise ConfigError(
            "Distillation requires `num_inference_steps`. Set it to the number of sampling steps "
            "that the distilled model should use, such as 4."
        )
    if config.guidance_scale is None or config.guidance_scale > 1:
        raise ConfigError("A distilled model does not use guidance. Set `guidance_scale: 1`.")
    if config.guidance_interval is not None:
        raise ConfigError("A distilled model does not use guidance. Remove `guidance_interval`.")
    if config.lora is not None and config.lora.target != "network":
        raise ConfigError(
            f"Distillation requires `lora.target: network`, but got {config.lora.target}."
        )
    micro_batches = get_world_size() * config.gradient_accumulation
    single_clip = config.batch_size <= micro_batches
    if distillation.p_other_motion and single_clip and has_motion_branch(config):
        raise ConfigError(
            "`distillation.p_other_motion` requires at least two clips per micro-batch. Increase "
            "`batch_size` or set `distillation.p_other_motion` to 0."
        )
    low, high = distillation.motion_strength
    if low > high:
        raise ConfigError(
            f"`distillation.motion_strength` must be [min, max] with min <= max, but got [{low}, "
            f"{high}]."
        )


def has_motion_branch(config: DenoiserTrainConfig) -> bool:
    """Return True if the configured UNet has motion transformers."""
    return bool(_get_unet_config(config).get("motion", True))


def get_latent_size_multiple(config: DenoiserTrainConfig) -> int:
    """Return the size multiple that the UNet requires for the latent height and width."""
    levels = signature(DemoUNet).parameters["block_out_channels"].default
    return get_downsampling_factor({"block_out_channels": levels, **_get_unet_config(config)})


def _get_unet_config(config: DenoiserTrainConfig) -> Mapping[str, Any]:
    """Return the base UNet's config with the overrides from `model` applied."""
    base = DemoUNet.load_config(config.base / "unet") if config.base else {}
    return {**base, **config.model}


def build_model(kind: Callable[..., Network], sizes: Mapping[str, Any]) -> Network:
    """Instantiate a model, raising ConfigError if its constructor rejects the arguments."""
    try:
        return kind(**sizes)
    except (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError) as error:
        text = str(error) if not isinstance(error, KeyError) else f"{error} is missing"
        problem = text.strip().partition("\n")[0]
        raise ConfigError(f"Invalid `model` config: {problem}") from None


def check_latent_size(config: DenoiserTrainConfig, side: int, multiple: int) -> None:
    """Raise ConfigError unless the latent size `side` suits the resolution and the UNet."""
    if side < multiple or side % multiple or config.resolution % side:
        raise ConfigError(
            f"`resolution` ({config.resolution}) gives an invalid latent size of {side}. The "
            f"latent size must be a multiple of {multiple} and must divide the resolution evenly."
        )


def check_unet_compatibility(
    config: DenoiserTrainConfig, unet: DemoUNet, content: CLIPTextModel, channels: int, side: int
) -> None:
    """Raise ConfigError unless the UNet is compatible with the latents and content embeddings.

    `channels` and `side` are the channel count and spatial size of the latents at
    `config.resolution`.
    """
    check_latent_size(config, side, get_downsampling_factor(unet.config))
    if unet.config.in_channels != channels:
        raise ConfigError(
            f"The VAE in `autoencoder` has {channels} latent channels, but the UNet expects "
            f"{unet.config.in_channels}. Use the VAE that the base model was trained with."
        )
    width, hidden_size = unet.config.cross_attention_dim, content.config.hidden_size
    if width != hidden_size:
        raise ConfigError(
            f"`model.cross_attention_dim` ({width}) must equal the text encoder's hidden size "
            f"({hidden_size})."
        )
