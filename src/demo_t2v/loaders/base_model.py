"""Identify the base model that a LoRA or a motion token was trained on, without importing torch.

LoRA and motion token files record their base model in the safetensors metadata under
`METADATA_KEY`. The value is the name of a built-in model, or `CUSTOM` for any other model. A
trained LoRA also stores a `LoraRecord`.
"""

from __future__ import annotations

import logging
import os
import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from demo_t2v.conditioning.motion_tokens import MOTION_TOKEN_WEIGHTS
from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ModelError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import MODEL_INDEX, RunFolder
from demo_t2v.core.weight_files import read_safetensors_header
from demo_t2v.loaders.adapted import get_base_model_folder
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL, get_built_in_folder
from demo_t2v.loaders.fingerprint import fingerprint_weights
from demo_t2v.loaders.lora_names import LORA_FILE_NAMES
from demo_t2v.loaders.lora_record import read_lora_record
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES
from demo_t2v.loaders.training_runs import has_source_weights
from demo_t2v.loaders.upgrades import read_layer_shapes, upgrade_base

METADATA_KEY: Final = "demo_t2v_base_model"
CUSTOM: Final = "custom"
"""The name recorded for a custom base model. For privacy, the model's path is never stored."""
NAME_FILE: Final = "built_in.txt"
"""The file that records the model name in a cached, self-contained copy of a built-in model."""

_BASE_MODEL_ATTRIBUTE: Final = "_demo_t2v_base_model"
_FILE_NAMES: Final = (*LORA_FILE_NAMES, MOTION_TOKEN_WEIGHTS)
_HUB_SNAPSHOT: Final = re.compile(r"/models--(?P<owner>[^/]+?)--(?P<name>[^/]+)/snapshots/[^/]+$")
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BaseModelRecord:
    """The base model of a LoRA or motion token."""

    name: str
    """The name of a built-in model, or `CUSTOM`."""
    recorded: bool
    """True if the file records the name, False if the name was inferred."""


def to_stored_name(name: str) -> str:
    """Return the name that files record for a model. For `tiny`, it includes the version."""
    return "tiny-0.7" if name == DEFAULT_MODEL else name


def find_built_in_base(path: Path) -> str | None:
    """Return the name of the built-in model that a LoRA or motion token was trained on.

    Args:
        path: A LoRA or motion token file, or a folder or checkpoint that contains one.

    Returns:
        A key of `BUILT_IN`, or None if the base model is not built in or the file is missing or
        unreadable. This function never downloads anything. Invalid files are reported later, when
        they are loaded.
    """
    base = read_base_model(path)
    return base.name if base is not None and base.name in BUILT_IN else None


def read_base_model(path: Path) -> BaseModelRecord | None:
    """Read or infer the base model of a LoRA or motion token, or return None if it is unknown."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, struct.error):
        if path.is_dir():
            path = next((path / name for name in _FILE_NAMES if (path / name).is_file()), path)
        if not path.is_file():
            return None
        stored = (read_safetensors_header(path)[0].get("__metadata__") or {}).get(METADATA_KEY)
        if name := upgrade_base(stored, path):  # "" means that bare layers were saved
            return BaseModelRecord(name if name in BUILT_IN else CUSTOM, stored is not None)
    return None


def select_weights_version(model: str, sources: Sequence[str | Path]) -> str:
    """Return `model`, or the earlier version that the first LoRA or motion token needs."""
    if not sources or model != DEFAULT_MODEL or get_built_in_folder(model) is None:
        return model
    base = find_built_in_base(Path(sources[0]))
    if base is not None and base.startswith(f"{model}-"):
        inform(f"Using {base} because it is the base model of {sources[0]}.")
        return base
    return model


def find_base(file: Path, kind: str) -> str | None:
    """Return the name or folder of the model that a LoRA or motion token was trained on.

    A custom base is looked up in the distilled model or training run that holds the file.

    Returns:
        None if the file does not tell.

    Raises:
        ModelError: If the base is a custom model that cannot be found.
    """
    base = read_base_model(file)
    if base is not None and base.name != CUSTOM:
        return base.name
    record, owner = read_lora_record(file), file.parent.parent
    is_distilled = file.parent.name == "unet" and (owner / MODEL_INDEX).is_file()
    if is_distilled and (
        folder := get_base_model_folder(owner, read_json_object(owner / MODEL_INDEX))
    ):
        return str(folder)
    run = RunFolder.containing(file) or RunFolder(owner)  # the latter for `final-previous-N`
    for folder in _list_bases(run):
        if record is None or record.base_fingerprint == fingerprint_lora_base(folder):
            return f"./{folder}" if str(folder) in BUILT_IN else str(folder)
    if base is None:
        return None
    raise ModelError(
        f"The {kind} {file} was trained on {record.base if record else 'a custom model'}.",
        remedy="Pass that model with --model.",
    )


def fingerprint_lora_base(folder: Path) -> str:
    """Hash the components of a model that a trained LoRA can adapt."""
    return fingerprint_weights(folder, ("unet", "motion_encoder"))


def _list_bases(run: RunFolder) -> Iterator[Path]:
    """Yield the complete models that a run's checkpoints started from, if they are unchanged."""
    for checkpoint in run.list_checkpoints():
        with suppress(OSError, ValueError):
            if (source := CheckpointState.read(checkpoint).get_source("base")) is None:
                continue
            for folder in map(Path, (source.name, source.folder)):
                if (folder / MODEL_INDEX).is_file() and has_source_weights(folder, source):
                    yield folder


def identify_built_in_model(folder: Path) -> str:
    """Return the name of the built-in model in `folder`, or `CUSTOM` for any other model."""
    resolved = folder.resolve()
    for name, built_in in BUILT_IN.items():
        if built_in.resolve() == resolved:
            return name
    with suppress(OSError, ValueError):
        if (name := (folder / NAME_FILE).read_text(encoding="utf-8")) in BUILT_IN:
            return name
    return CUSTOM


def get_public_base_name(name: Path, folder: Path) -> str:
    """Name a base model without a local path. `folder` is what the user's `name` resolved to.

    The result is a built-in name as files store it, a Hub ID, or else the name of a folder or file.
    """
    if (built_in := identify_built_in_model(folder)) != CUSTOM:
        return to_stored_name(built_in)
    if name.as_posix() in OFFICIAL_REPOSITORIES and not name.exists():
        return name.as_posix()
    if hub := _HUB_SNAPSHOT.search(folder.as_posix()):
        return f"{hub['owner']}/{hub['name']}"
    path = Path(os.path.abspath(name))  # noqa: PTH100 (a link keeps the name that the user chose)
    return get_public_name(str(path)).partition("/")[0]  # with a slash, it would pass for a Hub ID


def set_base_model_name(unet: Any, folder: Path) -> None:
    """Tag a UNet with its model's name, so that LoRAs saved from it can record their base model."""
    setattr(unet, _BASE_MODEL_ATTRIBUTE, identify_built_in_model(folder))


def get_base_model_name(unet: Any) -> str | None:
    """Return the name set by `set_base_model_name`, or None for a UNet that was built in Python."""
    return getattr(unet, _BASE_MODEL_ATTRIBUTE, None)


def build_base_model_metadata(name: str | None) -> dict[str, str]:
    """Return safetensors metadata that records the base model, or `{}` if `name` is None."""
    return {} if name is None else {METADATA_KEY: to_stored_name(name)}


def is_base_mismatch(base: BaseModelRecord | None, model: str | None) -> bool:
    """Return True if the recorded or inferred `base` is known to differ from the loaded `model`.

    A few-step variant such as `sprites-fast` is treated as the model it was derived from. A custom
    model is never a known mismatch, because it may be a copy of the base.
    """
    if base is None or model in (None, CUSTOM):
        return False
    return base.name.removesuffix("-fast") != str(model).removesuffix("-fast")


def have_same_shapes(first: str, second: str) -> bool:
    """Return True if both names are built-in models whose weights have identical shapes."""
    return {first, second} <= BUILT_IN.keys() and read_layer_shapes(first) == read_layer_shapes(
        second
    )


def describe_mismatch(kind: str, base: BaseModelRecord, model: str | None) -> str:
    """Return the error message for a base model mismatch. `kind` is "LoRA" or "motion token"."""
    return (
        f"This {kind} was trained on {_describe_base(base)} and is not compatible with "
        f"{_describe_model(model)}. {_suggest_fix(base)}"
    )


def warn_on_base_mismatch(
    source: str | Path, kind: str, base: BaseModelRecord | None, model: str | None
) -> None:
    """Warn if a LoRA or motion token fits the loaded model but was trained on a different model."""
    if base is not None and is_base_mismatch(base, model):
        _log.warning(
            "%s: This %s was trained on %s, so it may not work as intended with %s. %s",
            *(source, kind, _describe_base(base), _describe_model(model), _suggest_fix(base)),
        )


def _describe_base(base: BaseModelRecord) -> str:
    if base.name == CUSTOM:
        return "a custom model"
    return f"`{base.name}`" if base.recorded else f"`{base.name}` (inferred from its tensors)"


def _describe_model(model: str | None) -> str:
    return f"`{model}`" if model in BUILT_IN else "the loaded model"


def _suggest_fix(base: BaseModelRecord) -> str:
    if base.name == CUSTOM:
        return "Pass its base model with `--model`."
    return f'Use `--model {base.name}`, or `from_pretrained("{base.name}")` in Python.'
