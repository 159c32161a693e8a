"""Identify the base model that a LoRA or a motion token was trained on, without importing torch.

LoRA and motion token files record their base model in the safetensors metadata under
`METADATA_KEY`. The value is the name of a built-in model, or `CUSTOM` for any other model. Files
written before version 0.6 have no such record, so their base model is inferred. For a LoRA, it is
inferred from the tensor shapes. For a motion token, shapes do not help because all built-in models
have the same embedding width, so the base model is inferred from the empty-prompt embedding stored
in the file.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from demo_t2v.conditioning.motion_tokens import WEIGHT_NAME as TOKEN_WEIGHT_NAME
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.weight_files import read_safetensors_header
from demo_t2v.weights.model_folder import (
    BUILT_IN,
    DEFAULT_MODEL,
    FORMER_DEFAULT_MODEL,
    WEIGHT_NAME,
    list_component_weight_files,
)
from demo_t2v.weights.sources import OFFICIAL_REPOSITORIES

METADATA_KEY: Final = "demo_t2v_base_model"
CUSTOM: Final = "custom"
"""The name recorded for a custom base model. For privacy, the model's path is never stored."""
NAME_FILE: Final = "built_in.txt"
"""The file that records the model name in a cached, self-contained copy of a built-in model."""
MIN_COSINE: Final = 0.99
"""Minimum cosine similarity at which two empty-prompt embeddings are considered to come from the
same model. The margin allows for bfloat16 rounding.
"""

_BASE_MODEL_ATTRIBUTE: Final = "_demo_t2v_base_model"
_FILE_NAMES: Final = (WEIGHT_NAME, "adapter_model.safetensors", TOKEN_WEIGHT_NAME)
# `tiny` is omitted: it has the same shapes as `toys`, but all files without a recorded base predate
# it. `sprites-base` is tried before `sprites` because its layers are a subset of those in
# `sprites`.
_LEGACY_LORA_BASES: Final = ("toys", "sprites-base", "sprites")
_LEGACY_TOKEN_BASES: Final = ("toys", "sprites")
_HUB_SNAPSHOT: Final = re.compile(r"/models--(?P<owner>[^/]+?)--(?P<name>[^/]+)/snapshots/[^/]+$")
_LORA_KEY: Final = re.compile(r"(?P<layer>.+)\.lora[._](?P<matrix>A|B|down|up)\.weight")
_UNET_PREFIX: Final = re.compile(r"^((unet\.)?base_model\.model\.|lora_unet_)")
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


def from_stored_name(name: str) -> str:
    """Invert `to_stored_name`. Only version 0.6 recorded `tiny` without a version."""
    return {DEFAULT_MODEL: FORMER_DEFAULT_MODEL, "tiny-0.7": DEFAULT_MODEL}.get(name, name)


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
        header, data_offset = read_safetensors_header(path)
        metadata = header.pop("__metadata__", None) or {}
        if metadata.get(METADATA_KEY) == "":  # bare layers were saved, so the base is unknown
            return None
        if name := metadata.get(METADATA_KEY):
            return BaseModelRecord(from_stored_name(name) if name in BUILT_IN else CUSTOM, True)
        if "null_state" in header:
            name = _infer_token_base(path, header["null_state"], data_offset)
        else:
            name = _infer_lora_base(header)
        return None if name is None else BaseModelRecord(name, recorded=False)
    return None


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
    return (run.path if (run := RunFolder.containing(path)) else path).name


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
    return {first, second} <= BUILT_IN.keys() and _read_layer_shapes(first) == _read_layer_shapes(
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


def _read_layer_shapes(model: str) -> dict[str, list[int]]:
    """Return a built-in model's weight shapes, keyed by kohya-style layer names."""
    shapes = {}
    for component in ("unet", "content_encoder", "motion_encoder"):
        for file in list_component_weight_files(BUILT_IN[model.removesuffix("-fast")] / component):
            for key, entry in read_safetensors_header(file)[0].items():
                if key.endswith(".weight"):
                    layer = key.removeprefix("text_model.").removesuffix(".weight")
                    shapes[f"{component}.{layer}".replace(".", "_")] = entry["shape"]
    return shapes


def _infer_lora_base(header: Mapping[str, Any]) -> str | None:
    """Infer the base model of a LoRA that does not record one, by comparing layer shapes."""
    matrices = [
        (_UNET_PREFIX.sub("unet.", match["layer"]).replace(".", "_"), match["matrix"], entry)
        for key, entry in header.items()
        if (match := _LORA_KEY.fullmatch(key))
    ]

    def fits(weight: list[int] | None, matrix: str, shape: list[int]) -> bool:
        if weight is None:
            return False
        return shape[1:] == weight[1:] if matrix in ("A", "down") else shape[0] == weight[0]

    for model in _LEGACY_LORA_BASES if matrices else ():
        weights = _read_layer_shapes(model)
        if all(fits(weights.get(layer), which, entry["shape"]) for layer, which, entry in matrices):
            return model
    return None


def _infer_token_base(file: Path, entry: Mapping[str, Any], data_offset: int) -> str | None:
    """Infer the base model of a motion token that does not record one, from its `null_state`."""
    for model in _LEGACY_TOKEN_BASES:
        reference = read_empty_prompt_embedding(model)
        if entry["dtype"] != "F32" or entry["shape"] != [len(reference)]:
            continue
        with file.open("rb") as stream:
            stream.seek(data_offset + entry["data_offsets"][0])
            state = struct.unpack(f"<{len(reference)}f", stream.read(4 * len(reference)))
        dot = sum(a * b for a, b in zip(state, reference, strict=True))
        if dot > MIN_COSINE * math.hypot(*state) * math.hypot(*reference):
            return model
    return None


def read_empty_prompt_embedding(model: str) -> list[float]:
    """Return the stored empty-prompt embedding of the built-in model `toys` or `sprites`.

    The embedding was precomputed with `motion_token_files.encode_empty_prompt`.
    """
    file = BUILT_IN[model].parent / "null_state.json"
    state: list[float] = json.loads(file.read_text(encoding="utf-8"))
    return state
