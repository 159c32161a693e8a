"""Check and load a single component of a model, such as its VAE."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from pickle import UnpicklingError
from typing import Any, Final

from demo_t2v.core.errors import MissingTensorsError, ModelError, summarize_error
from demo_t2v.core.extras import has_version
from demo_t2v.core.weight_files import check_weight_file
from demo_t2v.loaders.weight_variants import (
    find_sole_variant,
    get_weights_folder,
    group_weights,
    list_variant_weight_files,
)
from demo_t2v.models.hub_kernels import disable_hub_kernels

CUSTOM_CLASSES: Final[Mapping[str, str]] = {
    "DemoUNet": "demo_t2v.models.unet",
    "ModelScopeDDIMScheduler": "demo_t2v.diffusion.schedulers",
    "OpenCLIPTokenizer": "demo_t2v.models.tokenizer",
    "LinearAutoencoder": "demo_t2v.models.linear_autoencoder",
}
"""The component classes defined in this package, mapped to their modules."""
AUTOENCODER: Final = ("AutoencoderKL", "LinearAutoencoder")
TEXT_ENCODER: Final = ("clip", "clip_text_model")
"""The text encoder types to pass to `check_component`."""
DTYPE: Final = "dtype" if has_version("diffusers", "0.40") else "torch_dtype"
"""The name of the dtype argument of diffusers' `from_pretrained`. SGLang needs an old version."""


def check_component(name: str | Path, config: Mapping[str, Any], kinds: Sequence[str]) -> None:
    """Raise ModelError unless a component's `config.json` has one of the given types.

    `kinds` are diffusers class names (`AutoencoderKL`) or transformers model types (`clip`).
    """
    kind = config.get("_class_name") or config.get("model_type") or "an unknown model"
    if kind not in kinds:
        raise ModelError(
            f"Expected {name} to contain a model of type {' or '.join(kinds)}, but found {kind}."
        )


def load_component(kind: Any, folder: Path, **options: Any) -> Any:
    """Load a component with `kind.from_pretrained`.

    If the weights exist in only one variant, such as `fp16`, that variant is selected. If the
    folder holds a subclass of `kind` from `CUSTOM_CLASSES`, that subclass is loaded.

    Raises:
        ModelError: If the folder cannot be loaded or a weight is missing.
    """
    from demo_t2v.core.library_patches import load_exclusively  # imports torch

    folder = get_weights_folder(folder)
    variant = find_sole_variant([group_weights(folder.glob("*"))])
    for file in list_variant_weight_files(folder, variant):
        check_weight_file(file, ModelError)
    if "dtype" in options and hasattr(kind, "load_config"):  # a diffusers model
        options[DTYPE] = options.pop("dtype")
    try:
        with load_exclusively():
            network, found = _find_saved_class(kind, folder).from_pretrained(
                folder, variant=variant, output_loading_info=True, **options
            )
    except UnpicklingError:  # torch's message would suggest unsafe loading
        raise ModelError(
            f"Cannot load the weights in {folder} because the file is corrupt or contains pickled "
            "code. Download the model again."
        ) from None
    except (OSError, ValueError, AttributeError, KeyError, TypeError, RuntimeError) as error:
        raise ModelError(f"{folder} cannot be loaded ({summarize_error(error)}).") from None
    check_no_missing_tensors(folder, sorted(found["missing_keys"]))
    disable_hub_kernels(network)
    return network


def _find_saved_class(kind: Any, folder: Path) -> Any:
    file = folder / "config.json"
    name = json.loads(file.read_bytes()).get("_class_name", "") if file.is_file() else ""
    saved = getattr(import_module(CUSTOM_CLASSES[name]), name) if name in CUSTOM_CLASSES else kind
    return saved if saved is not kind and issubclass(saved, kind) else kind


def get_init_arguments(network: Any) -> dict[str, Any]:
    """Return the constructor arguments of a diffusers model, for building a modified copy.

    Private config entries are dropped, because one of them, `_use_default_values`, would reset the
    modified arguments to their defaults.
    """
    return {key: value for key, value in network.config.items() if not key.startswith("_")}


def check_no_missing_tensors(folder: Path, missing: list[str]) -> None:
    """Raise ModelError if `missing`, the list of tensors absent from `folder`, is not empty."""
    if missing:
        raise MissingTensorsError(
            f"{folder}: {len(missing)} tensors are missing ({', '.join(missing[:10])}). Download "
            "the model again.",
            names=missing,
        )
