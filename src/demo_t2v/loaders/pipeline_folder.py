"""Load a pipeline from a model folder, and save it in a form that plain diffusers can load."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Set
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import torch
from diffusers import AutoencoderKL, DDIMScheduler
from diffusers.loaders import peft
from diffusers.pipelines.pipeline_loading_utils import LOADABLE_CLASSES
from safetensors import safe_open

from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.atomic_io import make_readable, path_exists
from demo_t2v.core.extras import get_repository_url
from demo_t2v.loaders.base_model import set_base_model
from demo_t2v.loaders.model_folder import (
    CUSTOM_CLASSES,
    DTYPE,
    EXTRA_FILES,
    HUB_OPTIONS,
    MODEL_FILES,
    OLD_DIFFUSERS,
    ModelError,
    base_folder,
    built_in_folder,
    check_downloads,
    check_files,
    check_missing,
    drop_unlisted_folders,
    files_to_load,
    first_line,
    has_weights,
    infer_variant,
    iter_components,
    load_network,
    read_adapted_defaults,
    weight_files,
    weights_folder,
)

if TYPE_CHECKING:
    from demo_t2v.core.hub import Repository

_STUB: Final = '''"""{name} for diffusers' from_pretrained with trust_remote_code=True."""

try:
    from {module} import {source}
except ModuleNotFoundError as error:
    if error.name != "demo_t2v":
        raise
    message = "this model needs the package demo-t2v; install it from {repository}, not from PyPI"
    raise ModuleNotFoundError(message) from error

__all__ = ["{name}"]
'''


class DownloadMixin:
    """Makes `from_pretrained` download Hub repositories through `core.hub`.

    Unlike diffusers' `download`, this works with mirrors that cannot list files, and a cached model
    needs no network access.
    """

    listed_components_only = False
    """If True, folders that `model_index.json` does not list are not downloaded."""

    @classmethod
    def download(cls, pretrained_model_name: str | Path, **options: Any) -> str:
        """Download a model with its speed calibration and vocabulary, and return the local folder.

        The supported `options` are `cache_dir`, `force_download`, `local_files_only`, `revision`,
        `token` and `variant`. Components passed as options are not downloaded. When offline, the
        cached model is used.

        Raises:
            ModelError: If the repository is not accessible.
            ConnectionError: If the Hub is unreachable and the model is not cached.
        """
        from demo_t2v.core.hub import RepositoryError, download

        def choose(repository: Repository) -> list[str]:
            patterns = (*MODEL_FILES, "*/*.bin", *EXTRA_FILES)
            files = files_to_load(repository.files, patterns, options.get("variant"))
            if cls.listed_components_only and "model_index.json" in files:
                index = cls.load_config(repository.download(["model_index.json"]))  # type: ignore[attr-defined]
                files = drop_unlisted_folders(files, index)
            return [file for file in files if file.partition("/")[0] not in options]

        hub_options = {key: options[key] for key in HUB_OPTIONS if options.get(key) is not None}
        try:
            folder = download(
                str(pretrained_model_name),
                choose,
                lambda folder: has_weights(folder, options.keys()),
                EXTRA_FILES,
                **hub_options,
            )
        except RepositoryError as error:
            raise ModelError(str(error)) from None
        return str(folder)


class FolderMixin(DownloadMixin):
    """Validates model folders on load, and saves folders that `DiffusionPipeline` can load too.

    A saved folder contains small Python files that import the pipeline class and `CUSTOM_CLASSES`.
    `DiffusionPipeline.from_pretrained` runs these files when given `trust_remote_code=True`. This
    class's `from_pretrained` never runs code from the folder.
    """

    speed_calibration: SpeedCalibration | None = None
    """The measured speeds of the model's videos, if the model is calibrated."""
    vocabulary: Vocabulary | None = None
    """The words seen in training, if the model has a small vocabulary."""

    @classmethod
    def from_pretrained(cls, pretrained_model_name_or_path: str | Path, **options: Any) -> Self:
        """Load a built-in model, a model folder or a Hub repository.

        A folder that holds only a LoRA and names its base, such as `sprites-fast`, loads as the
        base model with the LoRA merged in.

        Args:
            pretrained_model_name_or_path: A built-in name such as `tiny`, a folder or a repository
                ID. A local model folder takes precedence over a built-in model of the same name.
            **options: The options of diffusers' `from_pretrained`. `dtype` defaults to float32.
                `variant` can be omitted if the weights exist in only one variant, such as `fp16`.

        Returns:
            The loaded pipeline.

        Raises:
            ModelError: If files or weights of a component are missing or corrupt.
            ConnectionError: If the Hub is unreachable and the model is not cached.
        """
        name = pretrained_model_name_or_path
        # By default, transformers would use the stored dtype and diffusers would use float32.
        dtypes = [options.pop(key, None) for key in ("dtype", "torch_dtype")]
        options[DTYPE] = dtypes[0] or dtypes[1] or torch.float32
        diffusers_class: Any = cls  # the mixin does not declare DiffusionPipeline's methods
        folder = Path(name)
        if not (folder / "model_index.json").exists():
            folder = built_in_folder(str(name)) or folder
        if not folder.is_dir():
            if path_exists(folder):
                raise ModelError(f"{name} is not a model folder.")
            folder = Path(diffusers_class.download(name, **options))
        is_from_training = (folder / "state.json").is_file() or (folder / "checkpoints").is_dir()
        if is_from_training and not (folder / "model_index.json").exists():
            raise ModelError(
                f"{name} is a training run or checkpoint, not a model folder. Load it with "
                "demo_t2v.model_zoo.resolve.load_pipeline."
            )
        index = diffusers_class.load_config(folder)
        if (base := base_folder(folder, index)) is not None:
            adapted = cls.from_pretrained(base, **options)
            _apply_adapted_model(adapted, folder, index, options.keys())
            return adapted
        check_files(folder, index, options.keys())
        options = {"variant": infer_variant(folder), **options}
        check_downloads(folder, options["variant"], options.keys())
        shared = _load_shared_vae(folder, options)
        pipeline: Any = super().from_pretrained(folder, **options, **shared)  # type: ignore[misc]
        pipeline.register_to_config(_name_or_path=str(name))
        if not options.keys() & {"device_map", "quantization_config"}:  # these change the tensors
            for component, network in pipeline.components.items():
                if component not in options and hasattr(network, "state_dict"):
                    check_weights(folder / component, network, options["variant"])
        if "unet" not in options and pipeline.unet is not None:
            set_base_model(pipeline.unet, folder)
        loaded: Self = pipeline
        loaded.speed_calibration = SpeedCalibration.read(folder)
        loaded.vocabulary = Vocabulary.read(folder)
        return loaded

    def save_pretrained(self, save_directory: str | Path, *args: Any, **options: Any) -> None:
        """Save the model together with its speed calibration and vocabulary.

        Args:
            save_directory: The folder to write to.
            *args: Forwarded to diffusers' `save_pretrained`.
            **options: Forwarded to diffusers' `save_pretrained`.
        """
        pipeline: Any = self  # the mixin does not declare the components
        tokenizer = getattr(pipeline.tokenizer, "backend_tokenizer", None)
        if tokenizer is not None:  # otherwise the settings of the last call would be saved
            tokenizer.no_truncation()
            tokenizer.no_padding()
        super().save_pretrained(str(save_directory), *args, **options)  # type: ignore[misc]
        make_readable(Path(save_directory).glob("*/*.safetensors"))

    @classmethod
    def _dict_from_json_file(cls, json_file: str | Path, **options: Any) -> dict[str, Any]:
        """Read the index, resolving custom classes to this package, not to the folder's files."""
        index: dict[str, Any] = super()._dict_from_json_file(  # type: ignore[misc]
            json_file, **options
        )
        if isinstance(index.get("_class_name"), list):
            index["_class_name"] = index["_class_name"][-1]
        for name, _, kind in iter_components(index):
            if kind in CUSTOM_CLASSES:
                index[name] = [CUSTOM_CLASSES[kind], kind]
        return index

    def save_config(self, save_directory: str | Path, **options: Any) -> None:
        """Save `model_index.json`, `EXTRA_FILES` and the import stubs from `write_imports`."""
        super().save_config(save_directory, **options)  # type: ignore[misc]
        folder = Path(save_directory)
        write_imports(folder)
        for name in EXTRA_FILES:
            (folder / name).unlink(missing_ok=True)
        for extra in (self.speed_calibration, self.vocabulary):
            if extra is not None:
                extra.write(folder)


def write_imports(folder: Path) -> None:
    """Make this package's classes in a saved model discoverable by `DiffusionPipeline`.

    Each class gets a small Python file that imports it, and the index is updated to name that file.
    """
    file = folder / "model_index.json"
    index = json.loads(file.read_text(encoding="utf-8"))
    custom = [(name, kind) for name, _, kind in iter_components(index) if kind in CUSTOM_CLASSES]
    for name, kind in custom:
        write_import(folder / name / f"demo_{name}.py", CUSTOM_CLASSES[kind], kind)
        index[name] = [f"demo_{name}", kind]
    source = "DemoVideoPipeline as DemoPipeline"
    write_import(folder / "pipeline.py", "demo_t2v.pipeline", "DemoPipeline", source)
    index["_class_name"] = ["pipeline", "DemoPipeline"]
    file.write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def write_import(file: Path, module: str, name: str, source: str | None = None) -> None:
    """Write a Python file that exports `name` from `module`, imported as `source` if given."""
    file.parent.mkdir(parents=True, exist_ok=True)
    text = _STUB.format(
        name=name, module=module, source=source or name, repository=get_repository_url()
    )
    file.write_text(text, encoding="utf-8")


def _load_shared_vae(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Load a VAE stored in another model's folder, where diffusers would not look for it."""
    source = weights_folder(folder / "vae")
    if "vae" in options or source == folder / "vae":
        return {}
    dtype = options[DTYPE]
    if isinstance(dtype, Mapping):
        dtype = dtype.get("vae", dtype.get("default", torch.float32))
    extra = {key: options[key] for key in options.keys() & {"low_cpu_mem_usage"}}
    return {"vae": load_network(AutoencoderKL, source, dtype=dtype, **extra)}


def _apply_adapted_model(
    pipeline: Any, folder: Path, index: Mapping[str, Any], given: Set[str]
) -> None:
    """Apply an adapted model's LoRA, scheduler and defaults, except for the `given` arguments."""
    defaults = read_adapted_defaults(folder, index)
    try:
        scheduler = DDIMScheduler.from_pretrained(folder / "scheduler")
    except (OSError, ValueError) as error:
        raise ModelError(f"{folder / 'scheduler'} cannot be read ({first_line(error)}).") from None
    if "unet" not in given:
        from demo_t2v.loaders.lora import merge_lora

        merge_lora(pipeline.unet, folder / "unet", "unet")
        set_base_model(pipeline.unet, folder)
    if "scheduler" not in given:
        pipeline.register_modules(scheduler=scheduler)
    pipeline.register_to_config(**{key: defaults[key] for key in defaults.keys() - given})


def check_components(unet: Any, tokenizer: Any, content_encoder: Any, motion_encoder: Any) -> None:
    """Raise ModelError if the components are incompatible. Any component may be None."""
    if content_encoder is None:
        return
    if unet is not None and unet.config.motion and motion_encoder is None:
        raise ModelError(
            "`motion_encoder` is missing, but the UNet has motion transformers that require it."
        )
    tokens, expected = len(tokenizer), content_encoder.config.vocab_size
    if tokens != expected:
        raise ModelError(
            f"The tokenizer has {tokens} tokens, but the content encoder expects {expected}. The "
            "tokenizer files are incomplete or belong to another model."
        )


def check_weights(folder: Path, network: Any, variant: str | None = None) -> None:
    """Raise ModelError unless every weight of a component was loaded from a file and is finite.

    diffusers and transformers initialize missing weights randomly, with at most a warning.
    """
    stored = _read_tensor_names(folder, variant)
    weights = network.state_dict()
    check_missing(folder, [name for name in weights if name not in stored])
    non_finite = [name for name, weight in weights.items() if not weight.isfinite().all()]
    if non_finite:
        raise ModelError(
            f"{folder}: {non_finite[0]} contains NaN or infinite values. The weights are corrupt "
            "or overflow in float16. Try `--dtype float32`."
        )


def _read_tensor_names(folder: Path, variant: str | None) -> set[str]:
    """Return the tensor names in a component's weight files."""
    stored: set[str] = set()
    for file in weight_files(folder, variant):
        if file.suffix == ".bin":
            stored |= set(torch.load(file, map_location="meta", weights_only=True, mmap=True))
        else:
            with safe_open(file, "pt") as tensors:
                stored |= set(tensors.keys())
    return {name.removeprefix("text_model.") for name in stored}


def register_classes() -> None:
    """Register `CUSTOM_CLASSES` so that diffusers can load and save them like transformers classes.

    Modular Diffusers looks them up by the module names that `write_imports` uses.
    """
    for component, (name, module) in zip(
        ("unet", "scheduler", "tokenizer", "vae"), CUSTOM_CLASSES.items(), strict=True
    ):
        LOADABLE_CLASSES[module] = {name: ["save_pretrained", "from_pretrained"]}
        sys.modules[f"demo_{component}"] = import_module(module)
    if OLD_DIFFUSERS:  # older versions only scale the LoRAs of diffusers' own models
        peft._SET_ADAPTER_SCALE_FN_MAPPING["DemoUNet"] = lambda _, weights: weights
