"""A model folder or a training checkpoint -> original `.pth` files, for the published code."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.loaders.model_folder import ModelError
from demo_t2v.model_zoo.convert.files import (
    BASE,
    DEMO,
    MOTION_ENCODER,
    read_torch_file,
    read_weights,
)
from demo_t2v.model_zoo.convert.importer import check_noise_schedule
from demo_t2v.model_zoo.convert.key_maps import denoiser_to_original, infer_denoiser
from demo_t2v.model_zoo.convert.openclip import HEAD, text_tower, to_openclip
from demo_t2v.model_zoo.readers import read_tensors
from demo_t2v.models.state_dicts import (
    StateDictError,
    check_state_dict,
    select_component,
    shapes_of,
)

_log = logging.getLogger(__name__)


_Weights = Mapping[str, Tensor]


def export(source: Path, out: Path, clip: Path | None = None, base: Path | None = None) -> None:
    """Write `demo.pth` and `motion_encoder.pth`, or a base model's file, into a new folder.

    `source` is a model folder, a training run's `log_dir` or one of its checkpoints
    (`checkpoints/00000400`; its averaged weights are preferred). A checkpoint holds only what is
    trained; the rest is taken from `base`, the model folder that the training started from.
    `motion_encoder.pth` also holds OpenCLIP's text head, which a pipeline does not have. It comes
    from `clip`, the file `open_clip_pytorch_model.bin`.

    Raises ModelError, also for a model of another noise schedule than the published code's, and
    then writes nothing. A checkpoint does not state its noise schedule, and a warning says so.
    """
    trained, encoder = _read(source, base)
    try:
        with torch.device("meta"):
            unet = infer_denoiser(trained)
        denoiser = denoiser_to_original(trained, unet)
    except StateDictError as error:
        raise _unexportable(source, error) from None
    files: dict[str, Any]
    if not unet.config.motion:
        files = {BASE: denoiser}
    else:
        if clip is None:
            raise ModelError(
                f"{MOTION_ENCODER}: holds {' and '.join(sorted(HEAD))} too; give --clip "
                "open_clip_pytorch_model.bin, which has them"
            )
        files = {
            DEMO: {"unet_state_dict": denoiser},
            MOTION_ENCODER: _motion_encoder(source, encoder, clip),
        }
    with atomic_write(out, new_folder=True) as folder:
        for name, content in files.items():
            torch.save(content, folder / name)


def _read(source: Path, base: Path | None) -> tuple[_Weights, _Weights]:
    """The weights of a model folder, of a finished run or of a checkpoint completed by `base`.

    They are the denoiser's, and the motion encoder's, which are empty for a base model.
    """
    folder = source / "final" if (source / "final").is_dir() else source
    if (folder / "unet").is_dir():
        check_noise_schedule(folder / "scheduler" / "scheduler_config.json")
        return read_weights(folder / "unet"), read_weights(folder / "motion_encoder")
    files = [folder / "weights.safetensors", folder / "average.safetensors"]
    files = [file for file in files if file.is_file()]
    if not files:
        raise ModelError(
            f"{source}: is no pipeline's folder, no training run with a `final` and no checkpoint"
        )
    _log.warning(
        "%s: a checkpoint does not state its noise schedule; the published code samples with "
        "prediction_type epsilon and beta_end 0.012",
        source,
    )
    # The average has only the trained tensors; they replace the ones of the same name.
    state = {name: tensor for file in files for name, tensor in read_tensors(file).items()}
    denoiser = select_component("unet", state)
    encoder = select_component("motion_encoder", state)
    if base is None:
        return denoiser, encoder
    if not (base / "unet").is_dir():
        raise ModelError(
            f"{base}: is no pipeline's folder; --base is the model that the training started from"
        )
    check_noise_schedule(base / "scheduler" / "scheduler_config.json")
    # Training starts the motion encoder of a base model as a copy of the content encoder.
    base_encoder = read_weights(base / "motion_encoder") or read_weights(base / "content_encoder")
    return _complete(denoiser, read_weights(base / "unet")), _complete(encoder, base_encoder)


def _complete(trained: _Weights, base: _Weights) -> _Weights:
    """The trained tensors, and in their precision those of `base`; empty if none is trained."""
    dtype = next((tensor.dtype for tensor in trained.values()), None)
    return {name: base[name].to(dtype) for name in base if dtype} | dict(trained)


def _motion_encoder(source: Path, trained: _Weights, clip: Path) -> _Weights:
    """The content of `motion_encoder.pth`: the trained text tower and OpenCLIP's text head."""
    original = read_torch_file(clip)
    missing = [name for name in HEAD if name not in original]
    if missing:
        raise ModelError(f"{clip}: has no {', '.join(missing)}; it is no file of OpenCLIP's")
    encoder = to_openclip(trained)
    try:
        check_state_dict(encoder, shapes_of(text_tower(original)))
    except StateDictError as error:
        raise _unexportable(source, error) from None
    return encoder | {name: original[name] for name in HEAD}


def _unexportable(source: Path, error: StateDictError) -> ModelError:
    is_checkpoint = (source / "state.json").is_file()
    hint = "; a checkpoint has only trained weights: see --base" if is_checkpoint else ""
    return ModelError(f"{source}: does not have the published layout ({error}){hint}")
