"""Load a pipeline from a model folder, and save it in a form that plain diffusers can load."""

from __future__ import annotations

import ast
import json
import sys
from collections.abc import Mapping, Set
from contextlib import nullcontext, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self

import torch
from accelerate import dispatch_model
from diffusers import AutoencoderKL, DDIMScheduler
from diffusers.pipelines.pipeline_loading_utils import LOADABLE_CLASSES
from transformers import CLIPTextModel

from demo_t2v.conditioning.speed import SpeedCalibration
from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.atomic_io import make_readable
from demo_t2v.core.errors import ModelError, summarize_error
from demo_t2v.core.extras import get_repository_url
from demo_t2v.core.library_patches import load_exclusively
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.core.shell import join_command
from demo_t2v.loaders.adapted import get_base_model_folder, read_adapted_defaults
from demo_t2v.loaders.base_model import set_base_model_name
from demo_t2v.loaders.components import CUSTOM_CLASSES, DTYPE, load_component
from demo_t2v.loaders.hub_files import HUB_OPTIONS
from demo_t2v.loaders.model_folder import (
    EXTRA_FILES,
    MODEL_FILES,
    check_files,
    get_pipeline_class_name,
    infer_variant,
    iter_components,
)
from demo_t2v.loaders.model_properties import ModelProperties
from demo_t2v.loaders.save_mixin import SaveMixin
from demo_t2v.loaders.sources import locate
from demo_t2v.loaders.weight_checks import (
    check_loaded_weights,
    check_model_files,
    check_no_unused_layers,
    refuse_random_weights,
)
from demo_t2v.loaders.weight_variants import get_weights_folder
from demo_t2v.models.hub_kernels import disable_hub_kernels

_STUB: Final = '''"""{name} for diffusers' from_pretrained with trust_remote_code=True."""

try:
    from {module} import {source}
except ModuleNotFoundError as error:
    if error.name != "demo_t2v":
        raise
    message = "This model requires demo-t2v. Install it from {repository}, not from PyPI."
    raise ModuleNotFoundError(message) from error

__all__ = ["{name}"]
'''


class DownloadMixin:
    """Makes `from_pretrained` download Hub repositories through `core.hub`.

    It downloads only the files that are loaded, and uses the cached copy of a model if the Hub is
    unreachable.
    """

    foreign_components: tuple[str, ...] = ()
    """Components that `model_index.json` may list, but that only other pipelines load."""

    @classmethod
    def from_pretrained(cls, pretrained_model_name_or_path: str | Path, **options: Any) -> Self:
        """Load a pipeline as in diffusers. Raises ModelError unless all its weights are applied."""
        name = pretrained_model_name_or_path
        folder = cls._fetch(name, options)
        variant = options.get("variant")
        check_model_files(folder, variant, (*options, *cls.foreign_components))
        check_weights = nullcontext if issubclass(cls, FolderMixin) else refuse_random_weights
        with load_exclusively(), check_weights():
            pipeline: Any = super().from_pretrained(folder, **options)  # type: ignore[misc]
        for key in pipeline.config.keys() & {"unet", "transformer", "transformer_2"} - {*options}:
            if (denoiser := getattr(pipeline, key)) is not None:
                check_no_unused_layers(folder / key, denoiser, variant)
        pipeline.register_to_config(_name_or_path=str(name))
        loaded: Self = pipeline
        return loaded

    @classmethod
    def download(cls, pretrained_model_name: str | Path, **options: Any) -> str:
        """Download a model with its speed calibration and vocabulary, and return the local folder.

        If the Hub is unreachable, the cached copy of the model is used.

        The supported `options` are `cache_dir`, `force_download`, `local_files_only`, `revision`,
        `token` and `variant`. A component that is passed in `options` is not downloaded.

        Raises:
            ModelError: If the repository is not accessible.
            ConnectionError: If the Hub is unreachable and the model is not cached.
        """
        from demo_t2v.loaders.hub_download import HubModel  # imports the Hub client

        model = HubModel(
            str(pretrained_model_name),
            without=(*options, *cls.foreign_components),
            patterns=(*MODEL_FILES, "*/*.bin", "*/*.jinja", *EXTRA_FILES),
            variant=options.get("variant"),
            options={key: options[key] for key in HUB_OPTIONS if options.get(key) is not None},
        )
        return str(model.fetch())

    @classmethod
    def _fetch(cls, name: str | Path, options: Mapping[str, Any]) -> Path:
        """Return the folder of any model that the CLI accepts."""
        source = locate(name.as_posix() if isinstance(name, Path) else name)
        if source.kind == "hub":
            return Path(cls.download(source.name, **options))
        if source.kind == "folder":
            return source.path
        # Converting official weights or a checkpoint builds a pipeline, so this import goes up the
        # layers. It is the only exception in the import contracts.
        from demo_t2v.weights.resolve import ModelFiles

        return ModelFiles(source).fetch()


class FolderMixin(DownloadMixin, SaveMixin):
    """Validates model folders on load, and saves them in a form that `DiffusionPipeline` can load.

    A saved folder contains small Python files that import the pipeline class and `CUSTOM_CLASSES`.
    `DiffusionPipeline.from_pretrained` runs these files when given `trust_remote_code=True`. This
    class's `from_pretrained` never runs code from the folder.
    """

    tokenizer: Any
    speed_calibration: SpeedCalibration | None = None
    """The measured motion speeds of videos generated by the model, if it has been calibrated."""
    vocabulary: Vocabulary | None = None
    """The words that the model saw during training. Set only for models with a small vocabulary."""
    properties: ModelProperties | None = None
    """The model's caption grammar and LoRA training defaults, if it stores them."""

    @classmethod
    def from_pretrained(cls, pretrained_model_name_or_path: str | Path, **options: Any) -> Self:
        """Load any DEMO model that `--model` accepts.

        If a folder contains only a LoRA and a reference to its base model, as `sprites-fast` does,
        the base model is loaded and the LoRA is merged into it.

        Args:
            pretrained_model_name_or_path: A built-in name such as `tiny`, a model folder, a
                repository ID, official weights, or a training run, its `final/` or a checkpoint. A
                local model takes precedence over a built-in model of the same name.
            **options: The options of diffusers' `from_pretrained`. `dtype` defaults to float32.
                `variant` can be omitted if the weights exist in only one variant, such as `fp16`.

        Returns:
            The loaded pipeline.

        Raises:
            ModelError: If files or weights of a component are missing or corrupt, or if the model
                must first be converted with `demo-t2v convert`.
            ConnectionError: If the Hub is unreachable and the model is not cached.
        """
        name = pretrained_model_name_or_path
        # By default, transformers would use the stored dtype and diffusers would use float32.
        dtypes = [options.pop(key, None) for key in ("dtype", "torch_dtype")]
        options[DTYPE] = dtypes[0] or dtypes[1] or torch.float32
        diffusers_class: Any = cls  # the mixin does not declare DiffusionPipeline's methods
        folder = cls._fetch(name, options)
        index = diffusers_class.load_config(folder)
        if get_pipeline_class_name(index) == "TextToVideoSDPipeline" and "unet" not in options:
            command = join_command(["demo-t2v", "convert", str(name), "OUT"])
            raise ModelError(
                f"{name} is a TextToVideoSDPipeline. Run `{command}`, and then load the folder OUT."
            )
        if (base := get_base_model_folder(folder, index)) is not None:
            adapted = cls.from_pretrained(base, **options)
            _apply_adapted_model(adapted, folder, index, options.keys())
            return adapted
        check_files(folder, index, options.keys())
        options = {"variant": infer_variant(folder), **options}
        shared = _load_shared_components(folder, options)
        pipeline: Any = super().from_pretrained(folder, **options, **shared)
        _apply_device_map(shared, pipeline.hf_device_map)
        for component in pipeline.components.keys() - options.keys():
            disable_hub_kernels(getattr(pipeline, component))
        pipeline.register_to_config(_name_or_path=str(name))
        if not options.keys() & {"device_map", "quantization_config"}:  # these change the tensors
            for component, network in pipeline.components.items():
                if component not in options and hasattr(network, "state_dict"):
                    check_loaded_weights(folder / component, network, options["variant"])
        if "unet" not in options and pipeline.unet is not None:
            set_base_model_name(pipeline.unet, folder)
        loaded: Self = pipeline
        return loaded

    def register_to_config(self, **values: Any) -> None:
        """Read `EXTRA_FILES` when a loader, which may be `DiffusionPipeline`, names the folder."""
        super().register_to_config(**values)  # type: ignore[misc]
        name = values.get("_name_or_path")
        if name and ((folder := Path(name)) / MODEL_INDEX).is_file():
            self.speed_calibration = SpeedCalibration.read(folder)
            self.vocabulary = Vocabulary.read(folder)
            self.properties = ModelProperties.read(folder)

    def save_pretrained(self, save_directory: str | Path, *args: Any, **options: Any) -> None:
        """Save the model together with its speed calibration, vocabulary and properties.

        During the save, the shards of other variants have the suffix `.keep`. If the process is
        killed, remove the suffix.

        Args:
            save_directory: The folder to write to.
            *args: Forwarded to diffusers' `save_pretrained`.
            **options: Forwarded to diffusers' `save_pretrained`.

        Raises:
            UserError: If a LoRA is loaded.
        """
        tokenizer = getattr(self.tokenizer, "backend_tokenizer", None)
        if tokenizer is not None:  # avoid saving the last call's padding and truncation settings
            tokenizer.no_truncation()
            tokenizer.no_padding()
        super().save_pretrained(str(save_directory), *args, **options)
        make_readable(Path(save_directory).glob("*/*.safetensors"))

    @classmethod
    def _dict_from_json_file(cls, json_file: str | Path, **options: Any) -> dict[str, Any]:
        """Read `model_index.json`, mapping custom classes to their modules in this package.

        As a result, the Python files in the model folder are never imported.
        """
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
        """Save `model_index.json`, `EXTRA_FILES` and the import stubs from `write_import_stubs`."""
        super().save_config(save_directory, **options)
        folder = Path(save_directory)
        write_import_stubs(folder)
        for name in EXTRA_FILES:
            (folder / name).unlink(missing_ok=True)
        for extra in (self.speed_calibration, self.vocabulary, self.properties):
            if extra is not None:
                extra.write(folder)


def write_import_stubs(folder: Path) -> None:
    """Make this package's classes in a saved model discoverable by `DiffusionPipeline`.

    For each class, this function writes a small Python file that imports the class, and updates
    `model_index.json` to refer to that file.
    """
    file = folder / MODEL_INDEX
    index = json.loads(file.read_text(encoding="utf-8"))
    custom = [(name, kind) for name, _, kind in iter_components(index) if kind in CUSTOM_CLASSES]
    for name, kind in custom:
        stub = write_import_stub(folder / name / f"demo_{name}.py", CUSTOM_CLASSES[kind], kind)
        index[name] = [stub, kind]
    source = "DemoVideoPipeline as DemoPipeline"
    stub = write_import_stub(folder / "pipeline.py", "demo_t2v.pipeline", "DemoPipeline", source)
    index["_class_name"] = [stub, "DemoPipeline"]
    file.write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def write_import_stub(file: Path, module: str, name: str, source: str | None = None) -> str:
    """Write a Python file that imports a class from `module` and exposes it as `name`.

    `source` is the name of the class in `module`, and defaults to `name`. If `file` holds the
    user's own code, the stub gets another name. Returns the name of the stub's module.
    """
    while file.exists() and not _is_import_stub(file):
        file = file.with_stem(f"{file.stem}_import")
    file.parent.mkdir(parents=True, exist_ok=True)
    text = _STUB.format(
        name=name, module=module, source=source or name, repository=get_repository_url()
    )
    file.write_text(text, encoding="utf-8")
    return file.stem


def _is_import_stub(file: Path) -> bool:
    """Return True if a file does nothing but import one class of this package."""
    with suppress(SyntaxError, ValueError):
        nodes = [*ast.walk(ast.parse(file.read_bytes()))]
        imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
        modules = [str(getattr(node, "module", "")).partition(".")[0] for node in imports]
        has_code = any(isinstance(n, ast.ClassDef | ast.FunctionDef | ast.Lambda) for n in nodes)
        return len(nodes) == 1 or (modules == ["demo_t2v"] and not has_code)
    return False


def _apply_device_map(
    components: Mapping[str, Any], device_map: str | Mapping[str, Any] | None
) -> None:
    """Place preloaded components, since diffusers places only the components that it loads."""
    if not device_map:
        return
    for name, network in components.items():
        if isinstance(device_map, str):
            network.to(device_map)
        elif device_map.get(name, "cpu") == "cpu":  # it fits on no GPU, so its layers are offloaded
            dispatch_model(network, {"": "cpu"}, 0, network.state_dict(), force_hooks=True)
        else:
            dispatch_model(network, {"": device_map[name]}, force_hooks=True)


def _load_shared_components(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Load the components whose weights are in another model's folder, which diffusers misses."""
    components = {}
    extra = {key: options[key] for key in options.keys() & {"low_cpu_mem_usage"}}
    for name, kind in (("vae", AutoencoderKL), ("content_encoder", CLIPTextModel)):
        source = get_weights_folder(folder / name)
        if name not in options and source != folder / name:
            dtype = options[DTYPE]
            if isinstance(dtype, Mapping):
                dtype = dtype.get(name, dtype.get("default", torch.float32))
            components[name] = load_component(kind, source, dtype=dtype, **extra)
    return components


def _apply_adapted_model(
    pipeline: Any, folder: Path, index: Mapping[str, Any], overridden: Set[str]
) -> None:
    """Apply an adapted model's LoRA, scheduler and defaults, skipping any named in `overridden`."""
    defaults = read_adapted_defaults(folder, index)
    try:
        scheduler = DDIMScheduler.from_pretrained(folder / "scheduler")
    except (OSError, ValueError) as error:
        raise ModelError(
            f"{folder / 'scheduler'} cannot be read ({summarize_error(error)})."
        ) from None
    if "unet" not in overridden:
        from demo_t2v.loaders.lora.demo import merge_lora

        merge_lora(pipeline.unet, folder / "unet", "unet")
        set_base_model_name(pipeline.unet, folder)
    if "scheduler" not in overridden:
        pipeline.register_modules(scheduler=scheduler)
    pipeline.register_to_config(**{key: defaults[key] for key in defaults.keys() - overridden})


def check_components(unet: Any, tokenizer: Any, content_encoder: Any, motion_encoder: Any) -> None:
    """Raise ModelError if the components are incompatible with each other.

    Components that are None are skipped.
    """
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


def register_classes() -> None:
    """Register `CUSTOM_CLASSES` so that diffusers can load and save them like transformers classes.

    Modular Diffusers looks up these classes by the module names that `write_import_stubs` uses.
    """
    for component, (name, module) in zip(
        ("unet", "scheduler", "tokenizer", "vae"), CUSTOM_CLASSES.items(), strict=True
    ):
        LOADABLE_CLASSES[module] = {name: ["save_pretrained", "from_pretrained"]}
        sys.modules[f"demo_{component}"] = import_module(module)
