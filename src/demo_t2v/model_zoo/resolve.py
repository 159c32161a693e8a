"""Finds a model by its name: built in, a folder, or a repository on the hub."""

from __future__ import annotations

import errno
import json
import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from demo_t2v.core.atomic_io import describe_broken_link, path_exists
from demo_t2v.loaders.model_folder import (
    ModelError,
    built_in_folder,
    check_component,
)
from demo_t2v.model_zoo.fingerprint import cache, cached_folder, short_hash
from demo_t2v.model_zoo.model import Dtype, ModelInfo, check_kind
from demo_t2v.model_zoo.readers import HUB_ID as HUB_ID
from demo_t2v.model_zoo.readers import PUBLISHED, read_object
from demo_t2v.model_zoo.readers import is_published as is_published

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline

_log = logging.getLogger(__name__)

_CONVERSION: Final = 2  # raised where the same published files become another folder


def resolve(
    name: str,
    to_train: bool = False,
    demo_only: bool = False,
    device: str = "auto",
    dtype: Dtype = "auto",
    from_image: bool = False,
) -> ModelInfo:
    """Find a model: built in (`sprites`), a folder, or a hub repository (downloaded).

    `sprites` is the built-in model also where there is a folder of this name, which is `./sprites`.
    Published weights are converted once, into a folder below `cache()`. Their name is that of a
    folder with the `.pth` files, of the denoiser's file, of a published repository, or a list of
    files with commas (`PublishedFiles.find`). `to_train` adds what DEMO's training starts from:
    motion transformers, CLIP's image tower, and an adapted model's weights. `demo_only` refuses the
    models of diffusers, which have no DEMO network, and `from_image` those whose videos cannot
    start from a picture. `device` and `dtype`, as for `ModelInfo.load`, decide whether there is
    memory for a model that is not downloaded yet. Raises ModelError when there is no such model,
    ConnectionError when the hub cannot be reached.
    """
    demo_only = demo_only or to_train
    check = partial(check_kind, name, demo_only=demo_only, from_image=from_image)
    folder = built_in_folder(name) or Path(name)
    if name and (folder / "model_index.json").is_file():
        check(read_object(folder / "model_index.json"))
    elif is_published(name):
        check({"_class_name": "DemoPipeline"})
        folder = _converted(name, to_train)
    elif not path_exists(folder) and HUB_ID.fullmatch(name):
        from demo_t2v.model_zoo.hub_download import download

        folder = download(
            name, {"model_index.json": check}, device, "float32" if to_train else dtype
        )
    else:
        remedy = "use sprites, a folder with model_index.json, or a hub repository as org/name"
        is_folder = name and folder.is_dir()
        what = "is a folder without model_index.json" if is_folder else "is no model"
        what = describe_broken_link(folder) or what
        if folder.parent == Path("models"):  # where the published code has its weights
            remedy = f"run `bash models/download.sh`, or {remedy}"
        if is_folder and (folder / "final/model_index.json").is_file():
            remedy = f"use {folder / 'final'}"
        elif is_folder and any(folder.glob("*lora*.safetensors")):
            what, remedy = "is an adapter, not a model", "use it as lora, with its model"
        raise ModelError(f"{name or 'an empty name'}: {what}; {remedy}")
    model = ModelInfo.read(name, folder, demo_only)
    if model.base is None or not to_train:
        return model
    from demo_t2v.model_zoo.adapted import complete_folder

    return ModelInfo.read(name, complete_folder(model))


def _converted(name: str, to_train: bool) -> Path:
    """The folder that published files become, made anew when one of them has changed."""
    from demo_t2v.model_zoo.convert.download import downloaded, stored
    from demo_t2v.model_zoo.convert.files import PublishedFiles
    from demo_t2v.model_zoo.convert.importer import convert

    if name in PUBLISHED and not Path(name).exists():
        files: PublishedFiles | None = downloaded(name)
    else:
        files = PublishedFiles.find(Path(name if Path(name).exists() else stored(name)))
    if files is None:
        raise ModelError(f"{name}: has .pth files, but no denoiser among them")
    states = [(str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    source = [_CONVERSION, states, "to train"] if to_train else [_CONVERSION, states]
    starts = to_train and files.motion_encoder is None
    try:
        return cached_folder(
            short_hash(json.dumps(source)),
            lambda folder: convert(files, folder, start_motion=starts, image_tower=to_train),
        )
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise ModelError(
            f"{cache()}: the disk has no room for the converted weights of {name}; free some GB, "
            "or XDG_CACHE_HOME may name another disk"
        ) from None


def resolve_component(name: str, *kinds: str) -> Path:
    """The folder of a single component: a folder or hub repository with `config.json` at its root.

    `kinds` are as for `check_component`. Raises ModelError, ConnectionError.
    """
    folder = Path(name)
    check = partial(check_component, name, kinds=kinds)
    if path_exists(folder):
        check(read_object(folder / "config.json"))
        return folder
    if not HUB_ID.fullmatch(name):
        raise ModelError(f"{name}: is neither a folder nor a repository as org/name")
    from demo_t2v.model_zoo.hub_download import download

    return download(name, {"config.json": check})


def load_pipeline(name: str, device: str = "auto", dtype: Dtype = "auto") -> DemoPipeline:
    """`resolve(name).load(device, dtype)`, with the errors of both."""
    return resolve(name, device=device, dtype=dtype).load(device, dtype)
