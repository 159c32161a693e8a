"""Checks of a training's configuration, and new networks from the sizes in `model`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import signature
from pathlib import Path
from typing import Any, TypeVar

from transformers import CLIPTextModel

from demo_t2v.config import ConfigError, read_json
from demo_t2v.core.atomic_io import describe_broken_link
from demo_t2v.core.launch import world_size
from demo_t2v.loaders.model_folder import (
    AUTOENCODER,
    TEXT_ENCODER,
    ModelError,
    check_component,
    component_folder,
)
from demo_t2v.models.unet import DemoUNet, latent_multiple
from demo_t2v.training.config import (
    AnyTrainConfig,
    ClipTrainConfig,
    DecoderTrainConfig,
    DenoiserTrainConfig,
    Distillation,
    LargerAutoencoderTrainConfig,
    MotionEncoderTrainConfig,
)

Network = TypeVar("Network")


def check_config(config: AnyTrainConfig) -> None:
    """Raise UserError for folders without the needed files, and for excluded combinations.

    The libraries would look for a missing folder on the hub.
    """
    match config:
        case LargerAutoencoderTrainConfig():
            _check_component("teacher", config.teacher, "vae", AUTOENCODER)
            _check_component("base", config.base, "vae", AUTOENCODER)
        case DecoderTrainConfig():
            _check("base", config.base, "model_index.json", "vae/config.json")
        case ClipTrainConfig():
            _check_component("text", config.text, "content_encoder", TEXT_ENCODER)
        case MotionEncoderTrainConfig():
            _check_component("clip", config.clip, "content_encoder", TEXT_ENCODER)
        case DenoiserTrainConfig():
            kinds = {dataset.type for dataset in config.datasets}
            if config.p_motion_phrase and not kinds <= {"sprites", "toys"}:
                raise ConfigError("p_motion_phrase: is for sprites and toys only; write 0")
            _check_component("autoencoder", config.autoencoder, "vae", AUTOENCODER)
            _check_component("clip", config.clip, "content_encoder", TEXT_ENCODER)
            _check("base", config.base, "unet/config.json")
            _check_temporal_layers(config)
            _check_adapted_network(config)
            _check_motion_losses(config)
            if config.distillation is not None:
                _check_distillation(config, config.distillation)


def _check_component(key: str, folder: Path | None, name: str, kinds: Sequence[str]) -> None:
    """Raise ConfigError unless a model has this component, with its tokenizer, or is just it."""
    if folder is None:
        return
    file = component_folder(folder, name) / "config.json"
    _check(key, folder, file.relative_to(folder).as_posix())
    try:
        check_component(folder, read_json(file), kinds)
    except ModelError as error:
        raise ConfigError(f"{key}: {error}") from None
    if kinds == TEXT_ENCODER:
        file = component_folder(folder, "tokenizer") / "tokenizer_config.json"
        _check(key, folder, file.relative_to(folder).as_posix())


def _check(key: str, folder: Path | None, *files: str) -> None:
    for file in files:
        if folder is not None and not (folder / file).is_file():
            problem = describe_broken_link(folder) or f"holds no {file}"
            raise ConfigError(f"{key}: {folder}: {problem}; name the folder of a trained one")


def _sees_single_frames(config: DenoiserTrainConfig) -> bool:
    return config.stills or config.num_frames == 1


def _check_temporal_layers(config: DenoiserTrainConfig) -> None:
    """Raise ConfigError for clips and a network that denoises each frame separately."""
    if _sees_single_frames(config) or _sizes(config).get("temporal", True):
        return
    where = "here" if "temporal" in config.model else f"in {config.base}, an image denoiser"
    remedy = "write `temporal: true`" if config.lora is None else "take a video denoiser as base"
    raise ConfigError(
        f"model: temporal is false {where}, so the frames of a video would not fit together; "
        f"{remedy}, or write `stills: true` to train on single frames"
    )


def _check_adapted_network(config: DenoiserTrainConfig) -> None:
    """Raise UserError for layers that the base lacks, and for a start that is no adapter."""
    if config.lora is None or config.base is None:
        return
    if config.lora.pretrained is not None:
        from demo_t2v.loaders.lora_files import adapter_file  # few trainings have an adapter

        adapter_file(config.lora.pretrained)
    base = {"motion": True, "temporal": True} | DemoUNet.load_config(config.base / "unet")
    for key in ("motion", "temporal", "frame_embedding"):
        if config.model.get(key) and not base.get(key):
            raise ConfigError(
                f"model: {key} is true, but {config.base} has no such layers, and an adapter "
                "cannot add them; leave it out"
            )


def _check_motion_losses(config: DenoiserTrainConfig) -> None:
    """Raise ConfigError for motion losses on single frames, which have no motion, and for frames
    that are missing.
    """
    if (interval := config.frame_interval) is not None:
        if interval > config.num_frames // 2:
            raise ConfigError(
                f"frame_interval: {interval} leaves fewer than 2 of {config.num_frames} frames; "
                "write less, or `stills: true`"
            )
        if config.text_motion_weight and has_motion_branch(config):
            raise ConfigError(
                "text_motion_weight: needs the flow between neighbouring frames, which "
                "frame_interval leaves out; write 0"
            )
    if not _sees_single_frames(config) or not has_motion_branch(config):
        return
    if config.video_motion_weight:
        raise ConfigError("video_motion_weight: single frames do not move; write 0")
    if config.text_motion_weight and not config.stills:  # stills: the loss is left out
        raise ConfigError("text_motion_weight: single frames do not move; write 0")


def check_crop(crop: int | None, factor: int, resolution: int) -> None:
    """Raise ConfigError for frames or windows that are no whole latents of `factor` pixels."""
    if resolution % factor:
        raise ConfigError(
            f"resolution: {resolution} should be a multiple of {factor}, the pixels of a latent"
        )
    if crop is not None and (crop % factor or crop > resolution):
        raise ConfigError(
            f"crop: {crop} should be a multiple of {factor}, the pixels of a latent, "
            f"and at most {resolution}"
        )


def _check_distillation(config: DenoiserTrainConfig, student: Distillation) -> None:
    """Raise ConfigError for a base that is no model, and for options that students do not have."""
    _check("base", config.base, "model_index.json", "content_encoder/config.json")
    for key in ("text_motion_weight", "regularization_weight"):
        if getattr(config, key) and has_motion_branch(config):
            raise ConfigError(f"{key}: is for denoisers, not for a distilled student; write 0")
    if config.num_inference_steps is None:
        raise ConfigError("num_inference_steps is missing; write the student's steps, such as 4")
    if config.guidance_scale is None or config.guidance_scale > 1:
        raise ConfigError("guidance_scale: a distilled student needs no guidance; write 1")
    if config.guidance_interval is not None:
        raise ConfigError("guidance_interval: a distilled student needs no guidance; leave it out")
    if config.lora is not None and config.lora.target != "network":
        raise ConfigError(
            f"lora.target: a distilled student needs network, not {config.lora.target}"
        )
    micro_batches = world_size() * config.gradient_accumulation
    one = config.batch_size <= micro_batches
    if student.p_other_motion and one and has_motion_branch(config):
        raise ConfigError(
            "distillation.p_other_motion: takes the motion prompt of another clip, and a "
            "micro-batch has only one; raise batch_size, or write 0"
        )
    low, high = student.motion_strength
    if low > high:
        raise ConfigError(f"distillation.motion_strength: {low} should be at most {high}")


def has_motion_branch(config: DenoiserTrainConfig) -> bool:
    """Whether the configured network has motion transformers."""
    return bool(_sizes(config).get("motion", True))


def denoiser_multiple(config: DenoiserTrainConfig) -> int:
    """The number of which the sides of the denoiser's latents are multiples."""
    levels = signature(DemoUNet).parameters["block_out_channels"].default
    return latent_multiple({"block_out_channels": levels, **_sizes(config)})


def _sizes(config: DenoiserTrainConfig) -> Mapping[str, Any]:
    """The given sizes of the network: those of the base, replaced by those in `model`."""
    base = DemoUNet.load_config(config.base / "unet") if config.base else {}
    return {**base, **config.model}


def build(kind: Callable[..., Network], sizes: Mapping[str, Any]) -> Network:
    """A new network. Raises ConfigError for sizes that its class does not accept."""
    try:
        return kind(**sizes)
    except (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError) as error:
        text = str(error) if not isinstance(error, KeyError) else f"{error} is missing"
        problem = text.strip().partition("\n")[0]
        raise ConfigError(f"model: these are no sizes of a network: {problem}") from None


def check_fit(
    config: DenoiserTrainConfig, unet: DemoUNet, content: CLIPTextModel, channels: int, side: int
) -> None:
    """Raise ConfigError unless the denoiser accepts the latents and the content encoder's states.

    The latents have this number of channels, and of positions per side for `config.resolution`.
    """
    multiple = latent_multiple(unet.config)
    if side < multiple or side % multiple or config.resolution % side:
        raise ConfigError(
            f"resolution: {config.resolution} pixels are {side} latents a side; their number "
            f"should be a multiple of {multiple}, and divide the pixels"
        )
    if unet.config.in_channels != channels:
        raise ConfigError(
            f"autoencoder: its latents have {channels} channels, but those of the denoiser "
            f"{unet.config.in_channels}; use the autoencoder that the base was trained with"
        )
    width, states = unet.config.cross_attention_dim, content.config.hidden_size
    if width != states:
        raise ConfigError(
            f"model: cross_attention_dim is {width}, but should be {states}, "
            "the width of the text's states"
        )
