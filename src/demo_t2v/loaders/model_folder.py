"""Model folders: what is in them, and whether it is complete.

diffusers and transformers replace what a folder lacks: missing weights by random numbers, a missing
tokenizer by an empty one. This module raises ModelError instead.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from importlib.metadata import version
from itertools import chain
from pathlib import Path
from pickle import UnpicklingError
from typing import Any, Final

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.conditioning.vocabulary import FILE as VOCABULARY_FILE
from demo_t2v.core.errors import UserError

_ASSETS: Final = Path(__file__).parent.parent / "assets"
BUILT_IN: Final[Mapping[str, Path]] = {
    "tiny": _ASSETS / "tiny" / "model",
    "toys": _ASSETS / "toys" / "model",
    "toys-fast": _ASSETS / "toys" / "model",  # the same: it needs no student for four steps
    "sprites": _ASSETS / "sprites" / "model",
    "sprites-fast": _ASSETS / "sprites" / "fast",  # its student of four steps
    "sprites-base": _ASSETS / "sprites" / "base",  # the base denoiser that DEMO is compared with
}
"""The built-in models by name."""
_SHARED_WEIGHTS: Final = {BUILT_IN["sprites-base"] / "vae": Path("..", "model", "vae")}
"""Built-in components whose weights are stored only once, and their path relative to the model."""
DEFAULT_MODEL: Final = "tiny"
OWN_CLASSES: Final[Mapping[str, str]] = {
    "DemoUNet": "demo_t2v.models.unet",
    "ModelScopeDDIMScheduler": "demo_t2v.diffusion.schedulers",
    "OpenCLIPTokenizer": "demo_t2v.models.tokenizer",
}
"""This package's classes among a pipeline's components: class name -> module."""
MODEL_FILES: Final = ("model_index.json", "*/*.json", "*/*.safetensors", "*/*.txt", "*/*.model")
"""Patterns of the files that make up a model folder."""
EXTRA_FILES: Final = (SPEED_FILE, VOCABULARY_FILE)
"""Files of a model folder that belong to no component; fingerprints leave them out."""
COMPONENT_FILES: Final = ("*.json", "*.safetensors", "*.bin", "*.txt", "*.model")
"""Patterns of the files in a folder with one component."""
AUTOENCODER: Final = ("AutoencoderKL",)
TEXT_ENCODER: Final = ("clip", "clip_text_model")
"""Kinds of components for `check_component`."""
BASE_KEY: Final = "base_model"
WEIGHT_NAME: Final = "pytorch_lora_weights.safetensors"
"""The file of an adapter, as diffusers names it."""
HUB_OPTIONS: Final = ("cache_dir", "force_download", "local_files_only", "revision", "token")
"""Options of diffusers' loading methods that `core.hub.download` takes."""
DEFAULT_KEYS: Final = ("num_inference_steps", "guidance_scale", "negative_prompt")
"""The defaults of a call in a pipeline's configuration."""
_TOKENIZER: Final = (("tokenizer.json",), ("vocab.json", "merges.txt"), ("spiece.model",))
_Weights = Mapping[str | None, list[Path]]
"""The weight files of a network by their variant."""
_WEIGHTS: Final = re.compile(r"[^.]+?(\.(?P<variant>[^.]+?))?(-\d+-of-\d+)?\.(safetensors|bin)")
OLD_DIFFUSERS: Final = [int(each) for each in version("diffusers").split(".")[:2]] < [0, 40]
"""Whether diffusers is older than 0.40, as the one that SGLang needs."""
DTYPE: Final = "torch_dtype" if OLD_DIFFUSERS else "dtype"
"""The argument of diffusers' `from_pretrained` for the precision."""


def built_in_folder(name: str) -> Path | None:
    """Return the folder of the built-in model `name`, or None if `name` refers to another model.

    A local model folder named `tiny` takes precedence, because it was a valid `--model` before the
    built-in model of that name existed.
    """
    if name == DEFAULT_MODEL and (Path(name) / "model_index.json").is_file():
        return None
    return BUILT_IN.get(name)


def weights_folder(component: Path) -> Path:
    """Return the folder that stores a component's weights, which is normally `component` itself.

    `sprites-base` has the same VAE as `sprites`. Wheels cannot contain symlinks, so its `vae`
    folder holds only the config, and the weights are read from the `sprites` folder.
    """
    for folder, shared in _SHARED_WEIGHTS.items():
        if component.name == folder.name and component.resolve() == folder.resolve():
            return component if _weights(component.glob("*")) else component.parent / shared
    return component


class ModelError(UserError):
    """A model that is missing or incomplete; the message is one line."""


def base_folder(folder: Path, index: Mapping[str, Any]) -> Path | None:
    """The folder of the model that an adapted one differs from; None for a complete model.

    An adapted folder has the defaults of a call and `base_model`, the path of its base from there,
    in `model_index.json`, a DDIM scheduler, and in `unet` an adapter (LoRA, arXiv 2106.09685) in
    place of the weights. Raises ModelError for a base that is no complete model.
    """
    if (name := index.get(BASE_KEY)) is None:
        return None
    base = folder / str(name)
    if not (base / "unet" / "config.json").is_file():
        raise ModelError(
            f"{folder / 'model_index.json'}: base_model {name} is no folder of a complete model"
        )
    return base


def adapted_defaults(folder: Path, index: Mapping[str, Any]) -> dict[str, Any]:
    """The defaults of a call in the index of an adapted folder. Raises ModelError."""
    if missing := [key for key in DEFAULT_KEYS if key not in index]:
        raise ModelError(f"{folder / 'model_index.json'}: has no {' and no '.join(missing)}")
    return {key: index[key] for key in DEFAULT_KEYS}


def class_name(index: Mapping[str, Any]) -> str:
    """The pipeline's class that an index names, alone or as [file, class].

    For `WanMotionPipeline`, as in a folder for servers, it is `WanPipeline`.
    """
    name = index.get("_class_name", "(none)")
    return str(name[-1] if isinstance(name, list) else name).replace("MotionPipeline", "Pipeline")


def check_files(folder: Path, index: Mapping[str, Any], without: Collection[str] = ()) -> None:
    """Raise ModelError unless each component, except those in `without`, has its files.

    transformers makes an empty tokenizer of missing files, to which all prompts are the same.
    """
    for name, _, kind in components(index):
        if name in without:
            continue
        if not (folder / name).is_dir():
            raise ModelError(f"{folder / name}: is missing; the model folder is incomplete")
        if "Tokenizer" in kind:
            check_tokenizer(folder / name)
            continue
        files = [folder / name / file for file in _config_names(kind)]
        if not any(file.is_file() for file in files):
            raise ModelError(f"{files[0]}: is missing; the model folder is incomplete")


def _config_names(kind: str) -> Sequence[str]:
    """The names that the configuration of a component may have, by the component's class."""
    if "Scheduler" in kind:
        return ("scheduler_config.json",)
    if "Processor" in kind or "FeatureExtractor" in kind:  # as of CLIP's pictures
        return "preprocessor_config.json", "processor_config.json"
    return ("config.json",)


def check_component(name: str | Path, config: Mapping[str, Any], kinds: Sequence[str]) -> None:
    """Raise ModelError unless the `config.json` of a network is of one of these kinds.

    They are classes of diffusers (`AutoencoderKL`) or model types of transformers (`clip`).
    """
    kind = config.get("_class_name") or config.get("model_type") or "no known network"
    if kind not in kinds:
        raise ModelError(f"{name}: holds {kind}; {' or '.join(kinds)} is needed here")


def component_folder(folder: Path, name: str) -> Path:
    """The folder of a component: in that of a model, or `folder` itself where it is alone."""
    alone = (folder / "config.json").is_file() and not (folder / name).exists()
    return weights_folder(folder if alone else folder / name)


def check_tokenizer(folder: Path) -> None:
    """Raise ModelError unless a tokenizer's folder has its files."""
    if not any(all((folder / file).is_file() for file in files) for files in _TOKENIZER):
        raise ModelError(
            f"{folder}: has no tokenizer.json (nor vocab.json with merges.txt); "
            "the tokenizer is incomplete, get it again"
        )


def load_network(kind: Any, folder: Path, **options: Any) -> Any:
    """Load a network by `kind.from_pretrained`, in its only variant (`fp16`) if there is no other.

    Raises ModelError if the folder cannot be loaded or a weight is missing.
    """
    folder = weights_folder(folder)
    variant = _only_variant([_weights(folder.glob("*"))])
    if "dtype" in options and hasattr(kind, "load_config"):  # a network of diffusers
        options[DTYPE] = options.pop("dtype")
    try:
        network, found = kind.from_pretrained(
            folder, variant=variant, output_loading_info=True, **options
        )
    except UnpicklingError:  # torch advises to run what is in the file
        raise ModelError(
            f"{folder}: its weights are damaged, or name code, and are not read; get them again"
        ) from None
    except (OSError, ValueError, KeyError, TypeError, RuntimeError) as error:
        raise ModelError(f"{folder}: cannot be loaded ({first_line(error)})") from None
    check_missing(folder, sorted(found["missing_keys"]))
    return network


def init_arguments(network: Any) -> dict[str, Any]:
    """The arguments that a diffusers network was built with, to build a changed one.

    diffusers' own entries begin with `_`; one of them would reset changed arguments to defaults.
    """
    return {key: value for key, value in network.config.items() if not key.startswith("_")}


def only_variant(folder: Path) -> str | None:
    """The variant (`fp16`) of a model, if one of its networks has weights of this variant only."""
    return _only_variant(_weights(network.glob("*")) for network in folder.glob("*/"))


def _only_variant(networks: Iterable[_Weights]) -> str | None:
    variants = {variant for weights in networks if len(weights) == 1 for variant in weights}
    return min(filter(None, variants), default=None)


def network_files(folder: Path) -> list[Path]:
    """The files that `load_network` reads a network's weights from; several if it is in shards."""
    return weight_files(folder, _only_variant([_weights(folder.glob("*"))]))


def weight_files(folder: Path, variant: str | None) -> list[Path]:
    """The files that a network of a variant is loaded from; safetensors if there are any."""
    return _used(_weights(weights_folder(folder).glob("*")), variant)


def has_weights(folder: Path, without: Collection[str] = ()) -> bool:
    """Whether a component, or each one of a model, has all files that it is loaded from.

    Components of a model in `without` do not count.
    """
    if not (folder / "model_index.json").is_file():
        return (folder / "config.json").is_file() and _has_shards(network_files(folder))
    variant = only_variant(folder)
    try:
        index = json.loads((folder / "model_index.json").read_text(encoding="utf-8"))
        check_files(folder, index, without)
    except ValueError:  # a ModelError too
        return False
    networks = (config.parent for config in folder.glob("*/config.json"))
    return all(
        _has_shards(weight_files(network, variant))
        for network in networks
        if network.name not in without
    )


def _has_shards(files: Sequence[Path]) -> bool:
    """Whether there is a file of weights, or all shards of it."""
    shards = re.search(r"-of-(\d+)\.", files[0].name) if files else None
    return len(files) >= (int(shards[1]) if shards else 1)


def _used(weights: _Weights, variant: str | None) -> list[Path]:
    files = weights.get(variant) or weights.get(None, [])
    return [file for file in files if file.suffix == ".safetensors"] or files


def files_to_load(
    names: Collection[str], patterns: Iterable[str], variant: str | None = None
) -> list[str]:
    """The files in a repository that match `patterns`, without `unused_weights`."""
    unused = set(unused_weights(names, variant))
    return [
        name
        for name in names
        if name not in unused
        and any(Path(name).match(p) and name.count("/") == p.count("/") for p in patterns)
    ]


def unused_weights(names: Iterable[str], variant: str | None = None) -> list[str]:
    """The weights in a repository that no network is loaded from: other variants and formats.

    `variant` None is the only one of a network that has no other.
    """
    networks: dict[Path, list[Path]] = {}
    for file in map(Path, names):
        networks.setdefault(file.parent, []).append(file)
    weights = [_weights(files) for files in networks.values()]
    variant = variant or _only_variant(weights)
    return [
        file.as_posix()
        for network in weights
        for file in {*chain(*network.values())} - {*_used(network, variant)}
    ]


def check_missing(folder: Path, missing: list[str]) -> None:
    """Raise ModelError where tensors are missing in the files of a network."""
    if missing:
        raise ModelError(
            f"{folder}: {len(missing)} tensors are missing, {', '.join(missing[:10])}; "
            "the model is incomplete, get it again"
        )


def _weights(files: Iterable[Path]) -> _Weights:
    """The weights among the files of a network."""
    found: dict[str | None, list[Path]] = {}
    for file in sorted(files):
        if match := _WEIGHTS.fullmatch(file.name):
            found.setdefault(match["variant"], []).append(file)
    return found


def first_line(error: Exception) -> str:
    """The first line of an error's message."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def components(index: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Name, module and class of each component in an index, without those that are null.

    Other lists, such as `guidance_interval`, have no names.
    """
    for name, value in index.items():
        if isinstance(value, list | tuple) and name != "_class_name" and isinstance(value[0], str):
            yield name, value[0], str(value[1])
