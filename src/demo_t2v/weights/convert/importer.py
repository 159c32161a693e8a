"""Convert official checkpoints, or the base model's diffusers folder, to a DemoPipeline folder.

Tensors are copied one shard at a time, so no component has to fit in memory.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import torch
from diffusers import AutoencoderKL
from huggingface_hub import split_torch_state_dict_into_shards
from safetensors.torch import save_file
from torch import Tensor
from transformers import CLIPTextConfig, CLIPTextModel, PreTrainedModel
from transformers.utils.constants import OPENAI_CLIP_MEAN, OPENAI_CLIP_STD

from demo_t2v.config import read_json
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError, summarize_error
from demo_t2v.core.messages import format_examples, inform
from demo_t2v.core.progress import report_long_phase
from demo_t2v.core.run_folder import (
    MODEL_INDEX,
    RunFolder,
)
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.diffusion.schedulers import ModelScopeDDIMScheduler
from demo_t2v.loaders.components import get_init_arguments, load_component
from demo_t2v.loaders.fingerprint import CONVERSION_LOG
from demo_t2v.loaders.model_folder import get_pipeline_class_name, remove_local_paths
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.models.state_dicts import StateDictError, check_state_dict, get_shapes, is_finite
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.download import find_downloaded_files, resolve_official_paths
from demo_t2v.weights.convert.files import (
    AUTOENCODER,
    BASE,
    CLIP,
    DEMO,
    MOTION_ENCODER,
    NAMES,
    OfficialFiles,
    get_download_hint,
    read_torch_file,
    read_weights,
    verify_checksums,
)
from demo_t2v.weights.convert.key_maps import (
    build_unet_from_official,
    build_vae_from_state_dict,
    convert_unet_from_official,
    convert_vae_from_official,
    list_ignored_keys,
)
from demo_t2v.weights.convert.openclip import (
    build_clip_from_state_dict,
    build_openclip_tokenizer,
    build_text_encoder_from_state_dict,
    convert_clip_from_openclip,
    convert_text_from_openclip,
)

ConvertedDtype = Literal["float32", "float16"]
_SHARD_BYTES: Final = 500_000_000
NEGATIVE_PROMPT: Final = (
    "Distorted, discontinuous, Ugly, blurry, low resolution, motionless, static, disfigured, "
    "disconnected limbs, Ugly faces, incomplete arms"
)
"""The unconditional prompt that the official DEMO training code uses when it drops a caption."""


@dataclass(frozen=True)
class SourceComponent:
    """A model component to convert, together with a function that reads its tensors."""

    network: Any
    """A model instance that supplies the component's class and config. Its weights are not used."""
    file: Path
    """The source file or folder, for error messages."""
    read: Callable[[], Mapping[str, Tensor]]
    """A function that returns the memory-mapped state dict."""


SourceComponents = dict[str, SourceComponent]
"""The components to convert, by name: `unet`, `vae`, `content_encoder`, `motion_encoder` and
`clip`.
"""


def convert(
    source: Path | OfficialFiles,
    out: Path,
    dtype: ConvertedDtype | None = None,
    start_motion: bool = False,
    image_tower: bool = False,
    on_write: Callable[[int], None] | None = None,
) -> None:
    """Convert official checkpoints to a DemoPipeline folder.

    DEMO is saved with its official negative prompt. The base model is saved with an empty negative
    prompt, as in its original pipeline. Extra tensors in DEMO's UNet file are ignored.

    Args:
        source: The official checkpoint files, the folder that contains them, their repository ID
            (if they were fetched with `demo-t2v download`), or a diffusers `TextToVideoSDPipeline`
            folder (`text-to-video-ms-1.7b`).
        out: The folder to create.
        dtype: The output dtype. None keeps the dtype of each file.
        start_motion: Whether to turn a base model into an untrained DEMO model by initializing the
            motion transformers and motion encoder from their content counterparts. Implies
            `image_tower`.
        image_tower: Whether to write OpenCLIP's image tower, if the source has one, to `clip/` for
            use by the regularization loss.
        on_write: Called before anything is written, with the size of the source tensors in bytes.

    Raises:
        ModelError: If the source is invalid. Nothing is written in that case.
        UserError: If `out` exists.
    """
    sources = _open_source(source)
    negative_prompt = NEGATIVE_PROMPT if "motion_encoder" in sources else ""
    if start_motion:
        if "motion_encoder" in sources:
            raise ModelError(
                f"{sources['unet'].file} already has a motion branch. Remove --start-motion."
            )
        sources = _add_motion_branch(sources)
    elif not image_tower:
        sources.pop("clip", None)
    if on_write is not None:
        on_write(sum(tensor.nbytes for part in sources.values() for tensor in part.read().values()))
    write_pipeline(sources, out, dtype, negative_prompt)


def _open_source(source: Path | OfficialFiles) -> SourceComponents:
    if (
        isinstance(source, Path)
        and source.as_posix() in OFFICIAL_REPOSITORIES
        and not source.exists()
    ):
        source = find_downloaded_files(source.as_posix())
    if isinstance(source, OfficialFiles):
        return _open_official_checkpoint(source)
    if (source / MODEL_INDEX).is_file():
        return _open_diffusers_folder(source)
    if not source.exists():
        source = Path(resolve_official_paths(str(source)))
    files = OfficialFiles.find(source)
    if files is None:
        if not source.exists():
            raise ModelError(f"Cannot convert {source} because it does not exist.")
        if ((model := RunFolder(source).final) / MODEL_INDEX).is_file():
            raise ModelError(
                f"{model} is already a model folder. Use --official to export it as .pth files."
            )
        raise ModelError(
            f"{source} contains neither official .pth files nor a diffusers text-to-video-ms-1.7b "
            "model."
        )
    return _open_official_checkpoint(files)


def _open_official_checkpoint(files: OfficialFiles) -> SourceComponents:
    """Open each component of an official checkpoint, inferring its config from tensor shapes."""
    denoiser, vae, clip = files.denoiser, files.autoencoder, files.clip
    sources = {
        "unet": _open_file(denoiser, (DEMO, BASE), build_unet_from_official, _convert_unet),
        "vae": _open_file(
            vae, (AUTOENCODER,), build_vae_from_state_dict, convert_vae_from_official
        ),
        "content_encoder": _open_file(
            clip, (CLIP,), build_text_encoder_from_state_dict, convert_text_from_openclip
        ),
        "clip": _open_file(clip, (CLIP,), build_clip_from_state_dict, convert_clip_from_openclip),
    }
    if files.motion_encoder is not None:
        text_encoder = sources["content_encoder"].network
        sources["motion_encoder"] = _open_file(
            files.motion_encoder,
            (MOTION_ENCODER,),
            lambda _: text_encoder,
            convert_text_from_openclip,
        )
    if ignored := list_ignored_keys(read_torch_file(denoiser), sources["unet"].network):
        noun = "tensor" if len(ignored) == 1 else "tensors"
        inform(
            f"{denoiser} has {len(ignored)} extra {noun} that the UNet "
            f"does not use ({format_examples(ignored)}). Extra tensors are ignored, as in the "
            "official code.",
            CONVERSION_LOG,
            any_rank=True,
        )
    return sources


def _convert_unet(state: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Rename the keys of an official UNet state dict, without the tensors that are ignored."""
    ignored = {*list_ignored_keys(state, unet)}
    used = {name: tensor for name, tensor in state.items() if name not in ignored}
    return convert_unet_from_official(used, unet)


def _open_file(
    file: Path,
    names: tuple[str, ...],
    infer: Callable[[Mapping[str, Tensor]], Any],
    key_map: Callable[[dict[str, Tensor], Any], dict[str, Tensor]],
) -> SourceComponent:
    """Open one official checkpoint file as a `SourceComponent`.

    `infer` builds the model that matches the file's tensors, and `key_map` renames their keys.

    `names` lists the official file names for the expected component. Raises ModelError if the file
    contains a different component.
    """
    state = read_torch_file(file)
    try:
        with torch.device("meta"):
            network = infer(state)
        key_map(state, network)
    except StateDictError as error:
        is_other_file = file.name in NAMES and file.name not in names
        hint = (
            f" Expected {' or '.join(names)} at this position in the file list."
            if is_other_file
            else get_download_hint(file)
        )
        raise ModelError(f"{file}: {str(error).rstrip('.')}.{hint}") from None
    return SourceComponent(network, file, lambda: key_map(read_torch_file(file), network))


def check_convertible(name: str | Path, index: Mapping[str, Any]) -> None:
    """Raise ModelError if `convert` does not support the pipeline class in `index`."""
    if (kind := get_pipeline_class_name(index)) != "TextToVideoSDPipeline":
        raise ModelError(f"{name} is a {kind}, but only a TextToVideoSDPipeline can be converted.")


def _open_diffusers_folder(folder: Path) -> SourceComponents:
    """Open the components of a `TextToVideoSDPipeline` folder (`text-to-video-ms-1.7b`).

    The text encoder in such a folder lacks OpenCLIP's last layer, whose output is never used. An
    all-zero layer, which acts as the identity, is added in place of the missing layer.
    """
    check_convertible(folder, read_json_object(folder / MODEL_INDEX))
    scheduler = folder / "scheduler" / "scheduler_config.json"
    if scheduler.is_file():
        check_noise_schedule(scheduler)
    if not list_component_weight_files(folder / "unet"):
        raise ModelError(
            f"{folder / 'unet'} contains no weights. Expected a .safetensors or .bin file."
        )
    unet = _build_unet_from_diffusers(folder / "unet")
    vae = load_component(AutoencoderKL, folder / "vae")
    encoder, encoder_state = _append_identity_layer(
        load_component(CLIPTextModel, folder / "text_encoder")
    )

    def read_denoiser() -> Mapping[str, Tensor]:
        state = read_weights(folder / "unet")
        check_state_dict(state, get_shapes(unet.state_dict()))
        return state

    return {
        "unet": SourceComponent(unet, folder / "unet", read_denoiser),
        "vae": SourceComponent(vae, folder / "vae", vae.state_dict),
        "content_encoder": SourceComponent(encoder, folder / "text_encoder", lambda: encoder_state),
    }


def _build_unet_from_diffusers(folder: Path) -> DemoUNet:
    """Build a DemoUNet without a motion branch from a `UNet3DConditionModel` config."""
    sizes = read_json_object(folder / "config.json")
    keys = ["block_out_channels", "layers_per_block", "cross_attention_dim", "attention_head_dim"]
    keys += ["norm_num_groups", "in_channels", "out_channels"]
    try:
        with torch.device("meta"):
            unet: DemoUNet = DemoUNet(
                sample_size=sizes.get("sample_size") or 32,
                attention=["CrossAttn" in block for block in sizes["down_block_types"]],
                motion=False,
                **{key: sizes[key] for key in keys},
            )
    except (KeyError, ValueError, TypeError, RuntimeError) as error:
        raise ModelError(f"{folder} cannot be read ({summarize_error(error)}).") from None
    return unet


def _append_identity_layer(original: CLIPTextModel) -> tuple[CLIPTextModel, dict[str, Tensor]]:
    """Append an all-zero layer to an encoder, and return the new model and its state dict.

    The returned model is on the meta device.
    """
    layers = original.config.num_hidden_layers
    sizes = {**original.config.to_dict(), "num_hidden_layers": layers + 1, "pad_token_id": 0}
    with torch.device("meta"):
        encoder = CLIPTextModel(CLIPTextConfig(**sizes))
    zeros = {
        name: torch.zeros(tensor.shape, dtype=original.dtype)
        for name, tensor in encoder.state_dict().items()
        if f".layers.{layers}." in name
    }
    return encoder, original.state_dict() | zeros


def _add_motion_branch(sources: SourceComponents) -> SourceComponents:
    """Add a motion branch initialized from the content transformers and content encoder."""
    base = sources["unet"]
    with torch.device("meta"):
        unet = DemoUNet(**{**get_init_arguments(base.network), "motion": True})

    def read() -> Mapping[str, Tensor]:
        state = base.read()
        copies = {
            name.replace(".attentions.", ".motion_attentions."): tensor
            for name, tensor in state.items()
            if ".attentions." in name
        }
        return {**state, **copies}

    return {
        **sources,
        "unet": SourceComponent(unet, base.file, read),
        "motion_encoder": sources["content_encoder"],
    }


def write_pipeline(
    sources: SourceComponents, out: Path, dtype: ConvertedDtype | None, negative_prompt: str
) -> None:
    """Atomically write a pipeline folder with ModelScopeT2V's scheduler.

    Raises:
        ModelError: If a tensor does not match its component, is corrupt, contains non-finite values
            or overflows float16.
        UserError: If `out` exists.
    """
    networks = {name: source.network for name, source in sources.items() if name != "clip"}
    pipeline = DemoPipeline(
        **networks,
        tokenizer=build_openclip_tokenizer(),
        scheduler=make_modelscope_scheduler(),
        negative_prompt=negative_prompt,
    )
    tensors = (w for source in sources.values() for w in source.network.state_dict().values())
    total = sum(tensor.numel() for tensor in tensors)
    with (
        atomic_write(out, new_folder=True) as folder,
        report_long_phase("converting the weights", total) as advance,
    ):
        pipeline.save_config(folder)
        pipeline.tokenizer.save_pretrained(folder / "tokenizer")
        pipeline.scheduler.save_pretrained(folder / "scheduler")
        for name, source in sources.items():
            _write_component(source, folder / name, dtype, advance)
        remove_local_paths(folder)
        if "clip" in sources:
            image_size = sources["clip"].network.config.vision_config.image_size
            preprocessing = ImagePreprocessing(
                image_size, image_size, OPENAI_CLIP_MEAN, OPENAI_CLIP_STD
            )
            preprocessing.save(folder / "clip")


def make_modelscope_scheduler() -> ModelScopeDDIMScheduler:
    """Return ModelScopeT2V's DDIM scheduler (50 steps: t = 981, ..., 21, 1, then t = 0)."""
    return ModelScopeDDIMScheduler(
        beta_start=0.00085,
        beta_end=0.012,
        beta_schedule="scaled_linear",
        clip_sample=False,
        set_alpha_to_one=False,
        steps_offset=1,
    )


def check_noise_schedule(file: Path) -> None:
    """Raise ModelError unless a `scheduler_config.json` uses ModelScopeT2V's noise schedule."""
    actual, official = read_json(file), make_modelscope_scheduler().config
    for key in ("prediction_type", "beta_start", "beta_end", "beta_schedule"):
        if actual.get(key, official[key]) != official[key]:
            raise ModelError(
                f"{file}: {key} is {actual[key]}, but the official code requires {official[key]}. "
                "Only models trained with that value can be exported."
            )


def save_component_config(network: Any, folder: Path) -> None:
    """Write the `config.json` of a diffusers or transformers model."""
    if isinstance(network, PreTrainedModel):
        network.config.architectures = [type(network).__name__]
        network.config.save_pretrained(folder)
    else:
        network.save_config(folder)


def _write_component(
    source: SourceComponent,
    folder: Path,
    dtype: ConvertedDtype | None,
    progress: Callable[[int], Any],
) -> None:
    """Write a component's config and weights in the format of diffusers or transformers.

    `progress` is called with the parameter count of each shard written.
    """
    save_component_config(source.network, folder)
    stem = "model" if isinstance(source.network, PreTrainedModel) else "diffusion_pytorch_model"
    try:
        state = source.read()
    except StateDictError as error:
        raise ModelError(f"{source.file}: {error}") from None
    target = getattr(torch, dtype) if dtype else next(iter(state.values())).dtype
    plan = split_torch_state_dict_into_shards(
        {name: tensor.to("meta", target) for name, tensor in state.items()},
        filename_pattern=f"{stem}{{suffix}}.safetensors",
        max_shard_size=_SHARD_BYTES,
    )
    del state
    for file, names in plan.filename_to_tensors.items():
        state = source.read()  # reopening frees the previous shard's pages
        verify_checksums(source.file, {name: state[name] for name in names})
        tensors = {name: _cast(state[name], target, f"{source.file}: {name}") for name in names}
        save_file(tensors, folder / file, metadata={"format": "pt"})
        progress(sum(tensor.numel() for tensor in tensors.values()))
        del state, tensors
    if plan.is_sharded:
        index = {"metadata": plan.metadata, "weight_map": plan.tensor_to_filename}
        text = json.dumps(index, indent=2)
        (folder / f"{stem}.safetensors.index.json").write_text(text, encoding="utf-8")


def _cast(tensor: Tensor, dtype: torch.dtype, name: str) -> Tensor:
    """Return a contiguous copy of a tensor in `dtype`. Errors refer to the tensor as `name`."""
    if not is_finite(tensor):
        raise ModelError(
            f"{name} contains NaN or infinite values, possibly from a float16 overflow. Use a "
            "float32 copy of the weights."
        )
    cast = tensor.to(dtype, copy=True).contiguous()  # safetensors rejects shared storage
    if not is_finite(cast):
        raise ModelError(
            f"{name} contains values that are too large for float16. Use `--dtype float32`."
        )
    return cast
