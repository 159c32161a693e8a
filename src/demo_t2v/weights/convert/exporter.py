"""Export a model folder or training checkpoint as `.pth` files for the official code.

The official format has no content encoder or VAE, and is loaded with the originals. An export that
would drop their fine-tuned weights is therefore refused.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.run_folder import (
    EMA_WEIGHTS,
    LORA_WEIGHTS,
    RAW_WEIGHTS,
    RunFolder,
    is_checkpoint,
)
from demo_t2v.core.shell import join_command
from demo_t2v.loaders.readers import read_tensors
from demo_t2v.loaders.training_runs import Checkpoint, find_latest_weights
from demo_t2v.models.state_dicts import (
    StateDictError,
    check_state_dict,
    get_shapes,
    select_component,
)
from demo_t2v.weights.convert.files import (
    AUTOENCODER,
    BASE,
    CLIP,
    DEMO,
    MOTION_ENCODER,
    locate_shared_file,
    read_torch_file,
    read_weights,
)
from demo_t2v.weights.convert.importer import check_noise_schedule
from demo_t2v.weights.convert.key_maps import (
    build_unet_from_state_dict,
    build_vae_from_state_dict,
    convert_unet_to_official,
    convert_vae_from_official,
)
from demo_t2v.weights.convert.openclip import (
    HEAD,
    build_text_encoder_from_state_dict,
    convert_text_from_openclip,
    convert_to_openclip,
    extract_text_tower,
)

_Weights = Mapping[str, Tensor]

_SMALLEST_FLOAT16: Final = 2.0**-24
_DROPPED: Final = (
    "The model's {} differs from the one in {}, and the official format cannot store it. Share "
    "the model folder instead."
)
_log = logging.getLogger(__name__)


def export(source: Path, out: Path, clip: Path | None = None, base: Path | None = None) -> None:
    """Export a model to a new folder as `.pth` files for the official code.

    A DEMO model is written as `demo.pth` and `motion_encoder.pth`. For a base model, only the UNet
    checkpoint is written. The content encoder and the VAE are not exported, so they must equal
    the official ones.

    Args:
        source: A model folder, a training run's `log_dir`, or a checkpoint such as
            `checkpoints/00000400`. If a checkpoint has EMA weights, they are exported. For an
            unfinished run, the latest checkpoint is used.
        out: The folder to create.
        clip: The path of `open_clip_pytorch_model.bin`. This file supplies OpenCLIP's text head,
            which is part of `motion_encoder.pth` but is not stored in a model folder.
        base: The model folder that training started from. It supplies the frozen weights that a
            checkpoint omits. To locate the base model automatically, omit `base` and pass the
            result of `resolve_training_output` as `source`.

    Raises:
        ModelError: If the model's architecture or noise schedule differs from the official one.
            Nothing is written in that case.
    """
    source = _find_weights(source)
    trained, encoder = _read_source_weights(source, base)
    try:
        with torch.device("meta"):
            unet = build_unet_from_state_dict(trained)
        denoiser = convert_unet_to_official(trained, unet)
    except StateDictError as error:
        raise _make_export_error(source, error) from None
    original_clip = clip or locate_shared_file(CLIP, out)
    files: dict[str, Any]
    if not unet.config.motion:
        files = {BASE: denoiser}
    else:
        if clip is None:
            path = original_clip.as_posix() if original_clip.is_file() else CLIP
            raise ModelError(
                f"Exporting {MOTION_ENCODER} requires the OpenCLIP tensors "
                f"{' and '.join(sorted(HEAD))}. Provide them with "
                f"`{join_command(['--clip', path])}`."
            )
        files = {
            DEMO: {"unet_state_dict": denoiser},
            MOTION_ENCODER: _build_motion_encoder_state(source, encoder, clip),
        }
    model = source if (source / "unet").is_dir() else base
    if model is not None:
        autoencoder = locate_shared_file(AUTOENCODER, original_clip.parent)
        check_dropped_weights(model, original_clip, autoencoder)
    with atomic_write(out, new_folder=True) as folder:
        for name, content in files.items():
            write_torch_file(content, folder / name)


def write_torch_file(content: Any, file: Path) -> None:
    """Call `torch.save`, and raise the underlying OSError if a write fails."""
    with file.open("wb") as stream:  # given a path, torch does not report why a write failed
        try:
            torch.save(content, stream)
        except RuntimeError as error:  # closing the archive hides a failed write or Ctrl-C
            raise error.__context__ or error from None


def _read_source_weights(source: Path, base: Path | None) -> tuple[_Weights, _Weights]:
    """Return the UNet and motion encoder weights. A base model has no motion encoder weights."""
    if (source / "unet").is_dir():
        check_noise_schedule(source / "scheduler" / "scheduler_config.json")
        return read_weights(source / "unet"), read_weights(source / "motion_encoder")
    files = [source / RAW_WEIGHTS, source / EMA_WEIGHTS]
    files = [file for file in files if file.is_file()]
    if not files and (source / LORA_WEIGHTS).is_file():
        raise ModelError(
            f"{source} is a LoRA, not a model. Pass its run folder to export it merged into its "
            "base model, or remove --official to export only the LoRA."
        )
    if not files:
        raise ModelError(f"{source} is not a model folder, a training run or a checkpoint.")
    _log.warning(
        "%s: This checkpoint does not record its noise schedule. The official code assumes "
        "prediction_type epsilon and beta_end 0.012.",
        source,
    )
    # The EMA file holds only the trained tensors, which override raw weights of the same name.
    state = {name: tensor for file in files for name, tensor in read_tensors(file).items()}
    denoiser = select_component("unet", state)
    encoder = select_component("motion_encoder", state)
    if base is None:
        return denoiser, encoder
    if not (base / "unet").is_dir():
        raise ModelError(
            f"{base} is not a model folder. Set --base to the model that the training run started "
            "from."
        )
    check_noise_schedule(base / "scheduler" / "scheduler_config.json")
    # Training initializes a base model's motion encoder from its content encoder.
    base_encoder = read_weights(base / "motion_encoder") or read_weights(base / "content_encoder")
    return _fill_frozen_weights(denoiser, read_weights(base / "unet")), _fill_frozen_weights(
        encoder, base_encoder
    )


def _find_weights(source: Path) -> Path:
    """Return the model folder or checkpoint with the latest weights in `source`."""
    final = RunFolder(source).final
    found: Checkpoint | Path = final if final.is_dir() else source
    with suppress(ModelError):  # a checkpoint's weight files are enough
        found = find_latest_weights(source)
    return found.folder if isinstance(found, Checkpoint) else found


def _fill_frozen_weights(trained: _Weights, base: _Weights) -> _Weights:
    """Combine `trained` with the frozen tensors from `base`, cast to the dtype of `trained`.

    Returns an empty dict if `trained` is empty.
    """
    dtype = next((tensor.dtype for tensor in trained.values()), None)
    return {name: base[name].to(dtype) for name in base if dtype} | dict(trained)


def _build_motion_encoder_state(source: Path, trained: _Weights, clip: Path) -> _Weights:
    """Build `motion_encoder.pth` from the trained text tower and OpenCLIP's text head."""
    original = read_torch_file(clip)
    missing = [name for name in HEAD if name not in original]
    if missing:
        raise ModelError(
            f"{clip} is not an OpenCLIP checkpoint. Missing keys: {', '.join(missing)}."
        )
    encoder = convert_to_openclip(trained)
    try:
        check_state_dict(encoder, get_shapes(extract_text_tower(original)))
    except StateDictError as error:
        raise _make_export_error(source, error) from None
    return encoder | {name: original[name] for name in HEAD}


def _make_export_error(source: Path, error: StateDictError) -> ModelError:
    is_partial = is_checkpoint(source)
    hint = " This checkpoint holds only the trained weights, so pass --base." if is_partial else ""
    return ModelError(f"{source} does not match the official architecture. {error}{hint}")


def check_dropped_weights(model: Path, clip: Path, autoencoder: Path) -> None:
    """Raise ModelError if a model differs from the official OpenCLIP or VAE file, if they exist."""
    problem = None
    try:
        if _has_other_text_encoder(model, clip):
            problem = _DROPPED.format("text encoder (content encoder)", clip)
    except UserError:
        _log.warning(
            "The text encoder (content encoder) is not exported. To check that it has not been "
            "fine-tuned, pass the path of the original %s with `--clip`.",
            CLIP,
        )
    with suppress(UserError):
        if _has_other_vae(model, autoencoder):
            problem = _DROPPED.format("VAE", autoencoder)
    if problem:
        raise ModelError(problem)


def _has_other_text_encoder(model: Path, clip: Path) -> bool:
    stored = read_weights(model / "content_encoder") or read_weights(model / "text_encoder")
    if not stored:
        return False
    weights = {name.removeprefix("text_model."): tensor for name, tensor in stored.items()}
    state = read_torch_file(clip)
    with torch.device("meta"):
        encoder = build_text_encoder_from_state_dict(state)
    # The last layer's output is never used, and diffusers folders do not have that layer.
    unused = f"encoder.layers.{encoder.config.num_hidden_layers - 1}."
    original = convert_text_from_openclip(state, encoder)
    original = {name: tensor for name, tensor in original.items() if not name.startswith(unused)}
    return not original.keys() <= weights.keys() or _differ(weights, original)


def _has_other_vae(model: Path, autoencoder: Path) -> bool:
    state = read_torch_file(autoencoder)
    with torch.device("meta"):
        vae = build_vae_from_state_dict(state)
    return _differ(read_weights(model / "vae"), convert_vae_from_official(state, vae))


def _differ(weights: Mapping[str, Tensor], original: Mapping[str, Tensor]) -> bool:
    """Return True if two tensors of the same name differ by more than their storage precision."""
    for name in weights.keys() & original.keys():
        ours = weights[name].float()
        theirs = original[name].float()
        if ours.shape != theirs.shape:
            return True
        precision = max(_infer_precision(ours), _infer_precision(theirs))
        if not torch.allclose(ours, theirs, rtol=precision, atol=_SMALLEST_FLOAT16):
            return True
    return False


def _infer_precision(tensor: Tensor) -> float:
    """Infer the precision from the values, because training saves 16-bit weights as float32."""
    for dtype in (torch.bfloat16, torch.float16):
        if torch.equal(tensor.to(dtype).float(), tensor):
            return torch.finfo(dtype).eps
    return torch.finfo(torch.float32).eps
