"""Refuse the weight files that diffusers and transformers would apply in part or not at all."""

from __future__ import annotations

import re
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import load_file
from torch import Tensor
from transformers import PreTrainedModel

from demo_t2v.core.errors import ModelError
from demo_t2v.core.weight_files import check_weight_file, read_safetensors_header
from demo_t2v.loaders.components import check_no_missing_tensors
from demo_t2v.loaders.model_folder import list_component_folders
from demo_t2v.loaders.weight_variants import list_weight_sets
from demo_t2v.models.state_dicts import is_finite

_COMPARED_VALUES: Final = 4096
"""How many values at each end of a tensor are compared, so that large files are barely read."""
_LAYER: Final = re.compile(r"blocks?\.|\.(weight|bias|pos_embed|emb_pos)$")
_OTHER_COMPONENT: Final = (
    r"^((audio_)?vae|vocoder|text_encoders|duration_head)\.|image_embedder\.(norm|ff)"
)
_RESTORE: Final = "Restore this folder from the model's diffusers repository."


def check_model_files(folder: Path, variant: str | None, without: Collection[str] = ()) -> None:
    """Run `check_component_files` on each component of a model, except those in `without`."""
    for component in list_component_folders(folder):
        if component.name not in without:
            check_component_files(component, variant)


def check_component_files(folder: Path, variant: str | None) -> None:
    """Raise ModelError if a component's weights are truncated, ambiguous or need scales."""
    files, *copies = list_weight_sets(folder, variant)
    for file in files:
        check_weight_file(file, ModelError)
    for hidden in copies:
        if _have_other_values(files, hidden):
            raise ModelError(
                f"{folder} has two different sets of weights, in {files[0].name} and "
                f"{hidden[0].name}. Move the set that you do not want out of the folder, including "
                "its index file."
            )
    if any(re.search(r"\.(scale_weight|weight_scale)", key) for key in _read_names(files, False)):
        config = folder / "config.json"
        if config.is_file() and b'"quantization_config"' not in config.read_bytes():
            raise ModelError(
                f"{folder} has quantized weights whose scales cannot be applied. {_RESTORE}"
            )


def check_loaded_weights(folder: Path, network: Any, variant: str | None = None) -> None:
    """Raise ModelError unless every weight of a component was loaded from a file and is finite."""
    stored, weights = _read_names(list_weight_sets(folder, variant)[0]), network.state_dict()
    check_no_missing_tensors(folder, [name for name in weights if name not in stored])
    if non_finite := [name for name, weight in weights.items() if not is_finite(weight)]:
        raise ModelError(
            f"{folder}: {non_finite[0]} contains NaN or infinite values. The weights are either "
            "corrupt or too large for float16. Try `--dtype float32`."
        )


def check_no_unused_layers(folder: Path, denoiser: Any, variant: str | None) -> None:
    """Raise ModelError if a denoiser's files have layers that its config does not describe."""
    stored = _read_names(list_weight_sets(folder, variant)[0])
    if unused := list_unused_layers(stored - denoiser.state_dict().keys(), denoiser):
        raise ModelError(
            f"{folder} has weights such as {unused[0]}, for which its config.json has no layer. "
            "Use the config that belongs to these weights."
        )


def list_unused_layers(keys: Iterable[str], denoiser: Any) -> list[str]:
    """Select the weights that could affect the videos from stored keys that `denoiser` lacks.

    Public files also hold markers, and the weights of components that the denoiser never runs.
    """
    ignored = (*(denoiser._keys_to_ignore_on_load_unexpected or ()), _OTHER_COMPONENT)
    layers = filter(_LAYER.search, keys)
    return sorted(key for key in layers if not any(re.search(p, key) for p in ignored))


@contextmanager
def refuse_random_weights() -> Iterator[None]:
    """Raise ModelError if transformers' loading info lists missing tensors for a model.

    Unlike a comparison of key names, this info allows for tied weights and renamed legacy keys.
    diffusers' pipelines cannot request it, so `from_pretrained` is patched, for this thread only.
    Use it in `load_exclusively`.
    """
    thread = threading.get_ident()

    def load(kind: type, folder: Any, *args: Any, **options: Any) -> Any:
        from_pretrained = original.__get__(None, kind)
        if threading.get_ident() != thread or "output_loading_info" in options:
            return from_pretrained(folder, *args, **options)
        network, info = from_pretrained(folder, *args, output_loading_info=True, **options)
        check_no_missing_tensors(Path(folder), sorted(info["missing_keys"]))
        return network

    patched: Any = PreTrainedModel
    original = vars(patched)["from_pretrained"]
    patched.from_pretrained = classmethod(load)
    try:
        yield
    finally:
        patched.from_pretrained = original


def _map_tensors(files: Collection[Path]) -> dict[str, Tensor]:
    tensors: dict[str, Tensor] = {}
    for file in files:
        is_pickle = file.suffix == ".bin"
        tensors |= (
            torch.load(file, "cpu", weights_only=True, mmap=True) if is_pickle else load_file(file)
        )
    return {name.removeprefix("text_model."): tensor for name, tensor in tensors.items()}


def _read_names(files: Collection[Path], with_pickles: bool = True) -> set[str]:
    names = {*_map_tensors([file for file in files if file.suffix == ".bin" and with_pickles])}
    for file in files:
        with suppress(OSError, ValueError):  # a pickle file, or one that loading will report
            names |= {key.removeprefix("text_model.") for key in read_safetensors_header(file)[0]}
    return names - {"__metadata__"}


def _have_other_values(files: Collection[Path], others: Collection[Path]) -> bool:
    """Return True if two sets of files have different values for a tensor, apart from rounding."""
    try:
        second: Mapping[str, Tensor] = _map_tensors(others)
    except Exception:  # such as a Git LFS pointer, which holds no weights
        return False
    first = _map_tensors(files)
    for name in first.keys() & second.keys():
        if first[name].numel() != second[name].numel():
            return True
        pair = first[name].flatten(), second[name].flatten()
        one, other = (torch.cat([w[:_COMPARED_VALUES], w[-_COMPARED_VALUES:]]) for w in pair)
        rtol = atol = 0.0
        if one.dtype != other.dtype:
            kinds = [torch.finfo(w.dtype) for w in pair if w.is_floating_point()]
            rtol = max([2**-7, *(kind.eps for kind in kinds)])
            atol = max([1e-7, *(kind.eps * kind.tiny for kind in kinds)])
        if not torch.allclose(one.float(), other.float(), rtol, atol, equal_nan=True):
            return True
    return False
