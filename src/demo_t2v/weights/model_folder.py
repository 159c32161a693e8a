"""Define the layout of model folders and check that a folder is complete.

diffusers and transformers silently replace missing weights with random values, and a missing
tokenizer with an empty one. The functions in this module raise ModelError in these cases.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from itertools import chain
from pathlib import Path
from pickle import UnpicklingError
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.conditioning.vocabulary import FILE as VOCABULARY_FILE
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.core.errors import MissingTensorsError, ModelError, summarize_error
from demo_t2v.core.extras import has_version
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX, RAW_WEIGHTS, RunFolder
from demo_t2v.core.weight_files import check_weight_file
from demo_t2v.models.hub_kernels import disable_hub_kernels

if TYPE_CHECKING:
    from demo_t2v.core.hub import Repository

BUILT_IN: Final[Mapping[str, Path]] = {
    "tiny": ASSETS_FOLDER / "tiny" / "model",
    "tiny-0.7": ASSETS_FOLDER / "tiny" / "model",  # the name of `tiny` in stored files
    "tiny-0.6": ASSETS_FOLDER / "tiny" / "0.6",  # for 0.6's LoRAs, motion tokens and checkpoints
    "toys": ASSETS_FOLDER / "toys" / "model",
    "toys-fast": ASSETS_FOLDER / "toys" / "model",  # `toys` needs no distillation for 4 steps
    "sprites": ASSETS_FOLDER / "sprites" / "model",
    "sprites-fast": ASSETS_FOLDER / "sprites" / "fast",  # 4-step distilled model
    "sprites-base": ASSETS_FOLDER / "sprites" / "base",  # baseline without a motion branch
}
"""The built-in models by name."""
_SHARED_WEIGHTS: Final = {
    BUILT_IN[model] / name: Path("..", "model", name)
    for model, name in (
        ("sprites-base", "vae"),
        ("tiny-0.6", "vae"),
        ("tiny-0.6", "content_encoder"),
    )
}
"""Maps the folder of each built-in component that reuses another model's weights to the folder that
stores those weights. The second path is relative to the folder of the model that reuses them.
"""
DEFAULT_MODEL: Final = "tiny"
FORMER_DEFAULT_MODEL: Final = "tiny-0.6"
FORMER_DEFAULT_FINGERPRINT: Final = "e07b161f193fccf6"
"""The `model_hash` of the videos that version 0.6 generated with `tiny`."""
CUSTOM_CLASSES: Final[Mapping[str, str]] = {
    "DemoUNet": "demo_t2v.models.unet",
    "ModelScopeDDIMScheduler": "demo_t2v.diffusion.schedulers",
    "OpenCLIPTokenizer": "demo_t2v.models.tokenizer",
    "LinearAutoencoder": "demo_t2v.models.linear_autoencoder",
}
"""The component classes defined in this package, mapped to their modules."""
MODEL_FILES: Final = (MODEL_INDEX, "*/*.json", "*/*.safetensors", "*/*.txt", "*/*.model")
"""Patterns of the files that make up a model folder."""
EXTRA_FILES: Final = (SPEED_FILE, VOCABULARY_FILE, "properties.json")
"""Files in a model folder that are not part of any component. Fingerprints exclude these files."""
COMPONENT_FILES: Final = ("*.json", "*.safetensors", "*.bin", "*.txt", "*.model")
"""Patterns of the files in a single-component folder."""
AUTOENCODER: Final = ("AutoencoderKL", "LinearAutoencoder")
TEXT_ENCODER: Final = ("clip", "clip_text_model")
"""The text encoder types to pass to `check_component`."""
BASE_KEY: Final = "base_model"
BASE_FOLDER: Final = "base"
"""The subfolder in which an adapted model holds a base model that is not built in."""
WEIGHT_NAME: Final = LORA_WEIGHTS
"""The diffusers file name for a LoRA."""
HUB_OPTIONS: Final = ("cache_dir", "force_download", "local_files_only", "revision", "token")
"""The diffusers loading options that `core.hub.download` accepts."""
DEFAULT_KEYS: Final = ("num_inference_steps", "guidance_scale", "negative_prompt")
"""The pipeline config keys that store default call arguments."""
_LOCAL_MODEL_FILES: Final = (
    "config.json",
    "*/config.json",
    MODEL_INDEX,
    (RunFolder(Path()).final / MODEL_INDEX).as_posix(),
    RAW_WEIGHTS,
    (RunFolder(Path()).checkpoints / "*" / RAW_WEIGHTS).as_posix(),
    "*.pth",
    "*/*.pth",
)
"""Patterns of the files that mark a folder as a model, a component or a training run."""
_TOKENIZER_FILES: Final = (("tokenizer.json",), ("vocab.json", "merges.txt"), ("spiece.model",))
_Weights = Mapping[str | None, list[Path]]
"""Maps each variant, such as `fp16`, to a component's weight files in that variant."""
_WEIGHTS: Final = re.compile(r"[^.]+?(\.(?P<variant>[^.]+?))?(-\d+-of-\d+)?\.(safetensors|bin)")
_SINGLE_FILE: Final = re.compile(r"(diffusion_)?(pytorch_)?model\.[\w.]+")
"""Matches the names of the unsharded weight files that diffusers and transformers load."""
DTYPE: Final = "dtype" if has_version("diffusers", "0.40") else "torch_dtype"
"""The name of the dtype argument of diffusers' `from_pretrained`. SGLang needs an old version."""


def get_built_in_folder(name: str) -> Path | None:
    """Return the folder of the built-in model `name`, unless a local model has that name."""
    if name not in BUILT_IN or any(any(Path(name).glob(files)) for files in _LOCAL_MODEL_FILES):
        return None
    return BUILT_IN[name]


def get_weights_folder(component: Path) -> Path:
    """Return the folder that stores a component's weights, which is normally `component` itself.

    For example, `sprites-base` has the same VAE as `sprites`. Wheels cannot contain symlinks, so
    its `vae` folder holds only the config, and the weights are read from the `sprites` folder.
    """
    for folder, shared in _SHARED_WEIGHTS.items():
        if component.name == folder.name and component.resolve() == folder.resolve():
            return component if _group_weights(component.glob("*")) else component.parent / shared
    return component


def get_pipeline_class_name(index: Mapping[str, Any]) -> str:
    """Return the name of the pipeline class in `model_index.json`.

    The class may be stored as a string or as a [file, class] list. Motion pipeline classes, which
    appear in server exports, are mapped to their parent class. For example, `WanMotionPipeline`
    becomes `WanPipeline`.
    """
    name = index.get("_class_name", "(none)")
    return str(name[-1] if isinstance(name, list) else name).replace("MotionPipeline", "Pipeline")


def check_files(folder: Path, index: Mapping[str, Any], without: Collection[str] = ()) -> None:
    """Raise ModelError if a component lacks required files. Components in `without` are skipped.

    For example, if the tokenizer files are missing, transformers silently builds an empty tokenizer
    that encodes all prompts identically.
    """
    for name, _, kind in iter_components(index):
        if name in without:
            continue
        if not (folder / name).is_dir():
            raise ModelError(f"{folder / name} is missing, so the model folder is incomplete.")
        if "Tokenizer" in kind:
            check_tokenizer(folder / name)
            continue
        files = [folder / name / file for file in _get_config_names(kind)]
        if not any(file.is_file() for file in files):
            raise ModelError(f"{files[0]} is missing, so the model folder is incomplete.")


def _get_config_names(kind: str) -> Sequence[str]:
    """Return the possible config file names for a component class."""
    if "Scheduler" in kind:
        return ("scheduler_config.json",)
    if "Processor" in kind or "FeatureExtractor" in kind:  # e.g. CLIP's image processor
        return "preprocessor_config.json", "processor_config.json"
    return ("config.json",)


def check_component(name: str | Path, config: Mapping[str, Any], kinds: Sequence[str]) -> None:
    """Raise ModelError unless a component's `config.json` has one of the given types.

    `kinds` are diffusers class names (`AutoencoderKL`) or transformers model types (`clip`).
    """
    kind = config.get("_class_name") or config.get("model_type") or "an unknown model"
    if kind not in kinds:
        raise ModelError(
            f"Expected {name} to contain a model of type {' or '.join(kinds)}, but found {kind}."
        )


def get_component_folder(folder: Path, name: str) -> Path:
    """Return a component's subfolder, or `folder` itself if it holds only that component."""
    is_standalone = (folder / "config.json").is_file() and not (folder / name).exists()
    return get_weights_folder(folder if is_standalone else folder / name)


def check_tokenizer(folder: Path) -> None:
    """Raise ModelError if a tokenizer folder lacks its vocabulary files."""
    if not any(all((folder / file).is_file() for file in files) for files in _TOKENIZER_FILES):
        raise ModelError(
            f"{folder} must contain either tokenizer.json or both vocab.json and merges.txt. "
            "Download the tokenizer again."
        )


def load_component(kind: Any, folder: Path, **options: Any) -> Any:
    """Load a component with `kind.from_pretrained`.

    If the weights exist in only one variant, such as `fp16`, that variant is selected. If the
    folder holds a subclass of `kind` from `CUSTOM_CLASSES`, that subclass is loaded.

    Raises:
        ModelError: If the folder cannot be loaded or a weight is missing.
    """
    folder = get_weights_folder(folder)
    variant = _find_sole_variant([_group_weights(folder.glob("*"))])
    for file in list_variant_weight_files(folder, variant):
        check_weight_file(file, ModelError)
    if "dtype" in options and hasattr(kind, "load_config"):  # a diffusers model
        options[DTYPE] = options.pop("dtype")
    try:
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


def list_component_folders(folder: Path) -> list[Path]:
    """List the folders of a model's components with weights, ignoring others such as `loras`."""
    folders = sorted(config.parent for config in folder.glob("*/config.json"))
    try:
        index = json.loads((folder / MODEL_INDEX).read_bytes())
    except (OSError, ValueError):
        return folders
    return [component for component in folders if component.name in index]


def infer_variant(folder: Path) -> str | None:
    """Return the weight variant to load, such as `fp16`, or None for the default weights.

    A variant is selected if any component has weights only in that variant.
    """
    components = list_component_folders(folder)
    return _find_sole_variant(_group_weights(component.glob("*")) for component in components)


def _find_sole_variant(networks: Iterable[_Weights]) -> str | None:
    variants = {variant for weights in networks if len(weights) == 1 for variant in weights}
    return min(filter(None, variants), default=None)


def list_component_weight_files(folder: Path) -> list[Path]:
    """Return the weight file or shards that `load_component` reads."""
    return list_variant_weight_files(folder, _find_sole_variant([_group_weights(folder.glob("*"))]))


def list_variant_weight_files(folder: Path, variant: str | None) -> list[Path]:
    """Return a component's weight files for a variant, preferring safetensors."""
    weights = _group_weights(get_weights_folder(folder).glob("*"))
    return _follow_shard_index(_select_files(weights, variant))


def check_safetensors(files: Sequence[Path]) -> None:
    """Raise ModelError if a component's weights are pickle files, which fingerprints ignore."""
    if files and files[0].suffix == ".bin":
        has_unet = (files[0].parents[1] / "unet").is_dir()
        pipeline = "DemoPipeline" if has_unet else "diffusers.DiffusionPipeline"
        raise ModelError(
            f"{files[0]}: Only safetensors weights are supported. Convert the model in Python "
            f"with {pipeline}.from_pretrained(FOLDER).save_pretrained(NEW_FOLDER)."
        )


def _follow_shard_index(files: list[Path]) -> list[Path]:
    """Select the weight files to load if a component is stored more than once.

    diffusers prefers the shards that the index names, and transformers prefers a single file.
    """
    if len(files) < 2:
        return files
    if single := [file for file in files if re.fullmatch(r"model(\.\w+)?\.safetensors", file.name)]:
        return single
    return _list_indexed_shards(files) or files


def _list_indexed_shards(files: Sequence[Path]) -> list[Path]:
    for index in sorted(files[0].parent.glob("[!.]*.index*.json")) if files else ():
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            names = {*json.loads(index.read_bytes())["weight_map"].values()}
            if shards := [file for file in files if file.name in names]:
                return shards
    return []


def drop_duplicate_weights(repository: Repository, names: Sequence[str]) -> list[str]:
    """Download the shard indexes among `names`, and drop the weights that will not be loaded."""
    indexes = [name for name in names if re.search(r"\.index(\.\w+)?\.json$", name)]
    if not indexes:
        return [*names]
    snapshot, unused = repository.download(indexes), set[Path]()
    for folder in {(snapshot / name).parent for name in indexes}:
        files = (snapshot / name for name in names if (snapshot / name).parent == folder)
        for weights in _group_weights(files).values():
            unused |= {*weights} - {*_follow_shard_index(weights)}
    return [name for name in names if snapshot / name not in unused]


def list_weight_sets(folder: Path, variant: str | None) -> list[list[Path]]:
    """List the copies of a component's weights in the loaded variant, the loaded copy first.

    Shards count only if an index names them, because repositories such as LTX-2 have leftovers.
    """
    files = list_variant_weight_files(folder, variant)
    loaded = [file for file in files if _SINGLE_FILE.fullmatch(file.name)] or files
    weights = _group_weights(folder.glob("*"))
    others = [file for file in weights.get(variant) or weights.get(None, []) if file not in loaded]
    shards = [file for file in others if "-of-" in file.name]
    copies = [loaded, *([file] for file in others if file not in shards)]
    if len(loaded) == 1 and (indexed := _list_indexed_shards(shards)):
        copies.append(indexed)
    return copies


def has_weights(folder: Path, without: Collection[str] = ()) -> bool:
    """Return True if a component or model folder has all the files needed to load it.

    Components listed in `without` are not checked.
    """
    if not (folder / MODEL_INDEX).is_file():
        return (folder / "config.json").is_file() and _has_all_shards(
            list_component_weight_files(folder)
        )
    variant = infer_variant(folder)
    try:
        index = json.loads((folder / MODEL_INDEX).read_text(encoding="utf-8"))
        check_files(folder, index, without)
        if index.get(BASE_KEY) == BASE_FOLDER:
            return (folder / "unet" / WEIGHT_NAME).is_file() and has_weights(folder / BASE_FOLDER)
    except ValueError:  # includes ModelError
        return False
    return all(
        _has_all_shards(list_variant_weight_files(network, variant))
        for network in list_component_folders(folder)
        if network.name not in without
    )


def _has_all_shards(files: Sequence[Path]) -> bool:
    """Return True if `files` is a single weight file or a complete set of shards."""
    shards = re.search(r"-of-(\d+)\.", files[0].name) if files else None
    return len(files) >= (int(shards[1]) if shards else 1)


def _select_files(weights: _Weights, variant: str | None) -> list[Path]:
    files = weights.get(variant) or weights.get(None, [])
    # Lightricks/LTX-2 contains a second copy of its text encoder with diffusers-style file names.
    files = [f for f in files if not f.match("text_encoder/diffusion_pytorch_model*")] or files
    return [file for file in files if file.suffix == ".safetensors"] or files


def select_files_to_load(
    names: Collection[str], patterns: Iterable[str], variant: str | None = None
) -> list[str]:
    """Return the repository files that match `patterns`, except weights that will not be loaded."""
    unused = set(list_unused_weights(names, variant))
    return [
        name
        for name in names
        if name not in unused
        and any(Path(name).match(p) and name.count("/") == p.count("/") for p in patterns)
    ]


def drop_unlisted_folders(names: Iterable[str], index: Mapping[str, Any]) -> list[str]:
    """Drop the folders that `index` does not list, such as alternative transformers."""
    folders = {name for name, _, _ in iter_components(index)}
    return [name for name in names if "/" not in name or name.partition("/")[0] in folders]


def list_unused_weights(names: Iterable[str], variant: str | None = None) -> list[str]:
    """List the weight files in a repository whose variant or format will not be loaded.

    If `variant` is None, it is inferred as in `infer_variant`.
    """
    networks: dict[Path, list[Path]] = {}
    for file in map(Path, names):
        networks.setdefault(file.parent, []).append(file)
    weights = [_group_weights(files) for files in networks.values()]
    components = list(networks.values())
    if Path(MODEL_INDEX) in networks.get(Path(), ()):
        components = [files for path, files in networks.items() if path / "config.json" in files]
    variant = variant or _find_sole_variant(map(_group_weights, components))
    return [
        file.as_posix()
        for network in weights
        for file in {*chain(*network.values())} - {*_select_files(network, variant)}
    ]


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a weight file, falling back to a copy."""
    try:
        os.link(source.resolve(), target)  # files in the Hub cache are symlinks
    except OSError:
        shutil.copyfile(source, target)


def remove_local_paths(folder: Path) -> None:
    """Remove the paths that diffusers and transformers record from a saved model's configs."""
    files = [*folder.glob(MODEL_INDEX)]
    for name, _, _ in iter_components(json.loads(files[0].read_bytes()) if files else {}):
        files += (folder / name / config for config in ("config.json", "tokenizer_config.json"))
    for file in filter(Path.is_file, files):
        config = json.loads(file.read_bytes())
        kept = {k: v for k, v in config.items() if k not in ("_name_or_path", "name_or_path")}
        if kept != config:
            with atomic_write(file) as partial:  # the file may be a hard link
                partial.write_bytes(json.dumps(kept, indent=2).encode() + b"\n")


def check_no_missing_tensors(folder: Path, missing: list[str]) -> None:
    """Raise ModelError if `missing`, the list of tensors absent from `folder`, is not empty."""
    if missing:
        raise MissingTensorsError(
            f"{folder}: {len(missing)} tensors are missing ({', '.join(missing[:10])}). Download "
            "the model again.",
            names=missing,
        )


def _group_weights(files: Iterable[Path]) -> _Weights:
    """Group a component's weight files by variant."""
    found: dict[str | None, list[Path]] = {}
    for file in sorted(files):
        if match := _WEIGHTS.fullmatch(file.name):
            found.setdefault(match["variant"], []).append(file)
    return found


def iter_components(index: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, module and class of each non-null component in `model_index.json`.

    Entries that are lists of numbers, such as `guidance_interval`, are not components and are
    skipped.
    """
    for name, value in index.items():
        if isinstance(value, list | tuple) and name != "_class_name" and isinstance(value[0], str):
            yield name, value[0], str(value[1])
