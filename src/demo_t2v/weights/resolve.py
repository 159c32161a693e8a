"""Go from a model's name to its files in three steps: locate, inspect and fetch.

`loaders.sources.locate` decides what a name refers to. The checks run on the configs and tensor
headers, before any weights are downloaded or converted. Loading is `ModelInfo.load`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from demo_t2v.backbones.activations import ITEM_BYTES
from demo_t2v.backbones.specs import DEMO, get_spec
from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import ModelError
from demo_t2v.core.messages import inform
from demo_t2v.core.path_checks import path_exists
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX
from demo_t2v.loaders.base_model import select_weights_version
from demo_t2v.loaders.components import check_component
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import Source, is_hub_id, is_official_checkpoint, locate
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    find_latest_weights,
    is_training_output,
    list_checkpoint_models,
)
from demo_t2v.weights.cached_models import (
    convert_checkpoint,
    convert_official_weights,
    find_official_files,
    merge_adapted_model,
    merge_lora_into_base,
)
from demo_t2v.weights.memory import check_weights_fit, count_weight_bytes, select_plan
from demo_t2v.weights.memory_bounds import count_converted_bytes
from demo_t2v.weights.model import (
    Dtype,
    ModelInfo,
    check_options,
    check_pipeline_class,
    resolve_device_for,
)

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline
    from demo_t2v.weights.minimal_download import MinimalHubModel


class ModelFiles:
    """The files of a located model, which are downloaded or converted no earlier than needed.

    Args:
        source: The result of `locate`.
        to_train: Whether conversions add motion transformers and CLIP's image tower.
        add_motion: If False, `to_train` adds nothing to official weights without a motion branch.
        replaced: The components whose weights are not needed.
    """

    def __init__(
        self,
        source: Source,
        to_train: bool = False,
        add_motion: bool = True,
        replaced: Collection[str] = (),
    ) -> None:
        self.source, self.to_train, self.add_motion = source, to_train, add_motion
        self._hub: MinimalHubModel | None = None
        if source.kind == "hub":
            from demo_t2v.weights.minimal_download import MinimalHubModel  # imports the Hub client

            self._hub = MinimalHubModel(source.name, replaced=replaced)

    @property
    def is_lora(self) -> bool:
        """True for a LoRA, or its run or checkpoint, which `fetch` merges into its base model."""
        path = self.source.path
        if self.source.kind != "run":
            return self.source.kind == "lora"
        own = path if path.is_dir() else path.parent
        return (max(list_checkpoint_models(path), default=own) / LORA_WEIGHTS).is_file()

    def read_index(self) -> Mapping[str, Any]:
        """Return `model_index.json`, or for a model that must be converted, only its class."""
        if self._hub:
            return read_json_object(self._hub.fetch_index())
        if self.source.kind == "folder":
            return read_json_object(self.source.path / MODEL_INDEX)
        return {"_class_name": DEMO.pipeline_class}

    def inspect(self) -> ModelInfo:
        """Describe a Wan or LTX model, whose weights may not have been fetched yet."""
        folder = self._hub.fetch_configs() if self._hub else self.source.path
        return ModelInfo.read(self.source.name, folder)

    def check_resources(self, config: InferenceConfig, model: ModelInfo | None = None) -> None:
        """Before a download, raise ModelError if the model does not fit on disk or in memory."""
        missing, headers = self._hub.read_large_download() if self._hub else (0, {})
        if not headers:
            return
        spec = get_spec(self.read_index())
        precision = resolve_device_for(spec, config.device, config.dtype, is_large=True)[1]
        sizes: dict[str, dict[str, int]] = defaultdict(dict)
        converted: dict[str, int] = defaultdict(int)
        for file, header in headers.items():
            component = file.rpartition("/")[0]
            sizes[component] |= {key: math.prod(tensor["shape"]) for key, tensor in header.items()}
            if component not in spec.float32_components:
                converted[component] += count_converted_bytes(header, precision)
        size = sum(sum(part.values()) for part in sizes.values()) * ITEM_BYTES[precision]
        if model is not None:
            if config.engine != "ray":  # otherwise, other machines run the model
                _check_max_memory(replace(model, remote_sizes=sizes), config)
            size += count_weight_bytes(model, config, model.single_files)
        # DEMO can load its text encoders and its UNet in turn.
        allocated = max(converted.values(), default=0) if spec is DEMO else sum(converted.values())
        check_weights_fit(self.source.name, size, allocated, precision)
        inform(
            f"{self.source.name}: Downloading {missing / 1e9:.1f} GB of weights, which need "
            f"{size / 1e9:.1f} GB of memory."
        )

    def fetch(self) -> Path:
        """Return the complete model folder, downloading or converting the model if necessary."""
        match self.source.kind:
            case "run":
                return resolve_training_output(self.source.path, self.to_train)
            case "lora":
                return merge_lora_into_base(self.source.path, _resolve_source, self.to_train)
            case "official":
                return convert_official_weights(self.source.name, self.to_train, self.add_motion)
        return self._hub.fetch() if self._hub else self.source.path


def resolve(
    name: str, to_train: bool = False, demo_only: bool = False, add_motion: bool = True
) -> ModelInfo:
    """Look up a model by name, downloading or converting it if necessary.

    Args:
        name: A built-in name, a model folder, a Hub repository, official weights (see
            `OfficialFiles.find`), or a training run, its `final/` or one of its checkpoints.
        to_train: Whether to prepare the model for training, as in `ModelFiles`, and to merge the
            LoRA of an adapted model. Implies `demo_only`.
        demo_only: Reject Wan and LTX models.
        add_motion: As in `ModelFiles`.

    Raises:
        ModelError: If the model does not exist or is not supported.
        ConnectionError: If the Hub is unreachable.
    """
    files = ModelFiles(locate(name), to_train, add_motion)
    check_pipeline_class(name, files.read_index(), demo_only or to_train)
    files.check_resources(InferenceConfig(dtype="float32" if to_train else "auto"))
    model = ModelInfo.read(name, files.fetch())
    model = replace(model, has_merged_lora=files.is_lora)
    return ModelInfo.read(name, merge_adapted_model(model)) if to_train and model.base else model


def resolve_for_config(config: InferenceConfig) -> ModelInfo:
    """Look up the model, LoRAs and transformer files of a config, without loading any weights.

    Raises:
        UserError: If the model or a file does not exist, or is incompatible with the options.
        ConnectionError: If the Hub is unreachable.
    """
    name = select_weights_version(config.model, config.adapter_sources)
    files = ModelFiles(locate(name), replaced=config.transformer_files)
    index = files.read_index()
    check_pipeline_class(name, index, from_image=config.image is not None)
    check_options(spec := get_spec(index), config)
    if files.source.kind == "hub" and config.offload != "none" and config.engine != "ray":
        from demo_t2v.loaders.offloading import check_offload  # imports diffusers

        check_offload(config.offload, resolve_device(config.device, config.dtype)[0])
    model = None
    if spec is not DEMO:
        model = files.inspect()
        if files.source.kind == "hub":
            model.resolve_config(config)
        model = model.with_custom_weights(config)
    files.check_resources(config, model)
    folder = files.fetch()
    if model is None or model.folder != folder:
        model = ModelInfo.read(name, folder).with_custom_weights(config)
    if model.checkpoint_defaults:
        model.checkpoint_defaults.report(config)
    return replace(model, has_merged_lora=files.is_lora)


def _check_max_memory(model: ModelInfo, config: InferenceConfig) -> None:
    """Raise ModelError if no plan fits `max_memory`, whatever the input images' aspect ratios."""
    complete = model.resolve_config(config)
    unset = [key for key in ("height", "width") if getattr(config, key) is None]
    if len(unset) == 1 and model.accepts_image and (config.image or config.infer_dataset.csv_path):
        smallest = complete.model_copy(update={unset[0]: model.size_multiple})
        with suppress(ModelError):  # the error below describes a realistic size
            select_plan(model, smallest, 1)
            return
    select_plan(model, complete, 1)


def resolve_training_output(path: Path, to_train: bool = False, base: Path | None = None) -> Path:
    """Return a model folder built from a checkpoint or from a training run's latest weights.

    `base` is an additional path to search for the model that the run started from. Raises
    ModelError if the checkpoint is corrupt or incomplete, or if its base model is missing.
    """
    found = find_latest_weights(path, prefer_checkpoint=to_train)
    if not isinstance(found, Checkpoint):
        return found
    return convert_checkpoint(found, _resolve_source, to_train, base)


def _resolve_source(name: str, add_motion: bool) -> Path:
    """Return the folder of a training run's base model, resolving `name` as training does."""
    if is_partial_model(name):
        return Path(name)
    return resolve(name, to_train=True, add_motion=add_motion).folder


def is_partial_model(name: str) -> bool:
    """Return True for a local folder that training reads as it is. It may lack components."""
    with suppress(ModelError):
        return Path(name).is_dir() and locate(name).kind == "folder"
    return Path(name).is_dir()


def has_added_motion_branch(model: ModelInfo) -> bool:
    """Return True if resolving `model.name` for training added a motion branch to its weights."""
    path = Path(model.name)
    if model.folder == path or is_training_output(path) or not is_official_checkpoint(model.name):
        return False
    try:
        return model.has_motion and find_official_files(model.name).motion_encoder is None
    except ModelError:  # the files were moved during training
        return False


def resolve_component(name: str, *kinds: str, accepts_model: bool = False) -> Path:
    """Resolve a folder or Hub repository that holds a component of one of the types in `kinds`.

    With `accepts_model`, the repository may also hold a DEMO model. Raises ModelError if the
    component is missing or has another type, and ConnectionError if the Hub is unreachable.
    """
    check = partial(check_component, name, kinds=kinds)
    if path_exists(Path(name)):
        check(read_json_object(Path(name, "config.json")))
        return Path(name)
    if not is_hub_id(name):
        raise ModelError(f"{name} is neither a folder nor a Hub repository (org/name).")
    from demo_t2v.weights.minimal_download import MinimalHubModel

    index_names = (MODEL_INDEX, "config.json") if accepts_model else ("config.json",)
    model = MinimalHubModel(name, index_names)
    file = model.fetch_index()
    if file.name == MODEL_INDEX:
        check_pipeline_class(name, read_json_object(file), demo_only=True)
    else:
        check(read_json_object(file))
    model.read_large_download()
    return model.fetch()


def load_pipeline(name: str, device: str = "auto", dtype: Dtype = "auto") -> DemoPipeline:
    """Resolve and load a model; shorthand for `resolve(name).load(device, dtype)`."""
    return resolve(name).load(device, dtype)
