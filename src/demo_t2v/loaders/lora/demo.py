"""Add, load, save and merge LoRAs (arXiv 2106.09685).

Files use the diffusers format: safetensors whose keys are prefixed with the component (`unet.`,
`content_encoder.`, `motion_encoder.`), with the peft config as JSON in the metadata. `demo_keys`
also reads the formats of other tools. peft is optional and is imported on demand.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import ModelMixin
from diffusers.utils import USE_PEFT_BACKEND, delete_adapter_layers
from diffusers.utils.torch_utils import is_compiled_module
from torch import Tensor, nn
from transformers import CLIPTextModel

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.library_patches import (
    create_parameters_on,
    load_exclusively,
    patch_in_thread,
    skip_initialization,
)
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.core.unused_packages import diagnose_broken_package, ignore_outdated_quantizers
from demo_t2v.core.weight_files import save_tensors
from demo_t2v.loaders.base_model import (
    CUSTOM,
    build_base_model_metadata,
    describe_mismatch,
    get_base_model_name,
    read_base_model,
    warn_on_base_mismatch,
)
from demo_t2v.loaders.lora.demo_keys import (
    DemoLora,
    get_lora_component,
    is_motion_key,
    list_adaptable_layers,
)
from demo_t2v.loaders.lora.files import METADATA
from demo_t2v.loaders.offloading import suspend_offloading
from demo_t2v.models.lora_targets import LoraTarget, get_lora_target_patterns
from demo_t2v.models.state_dicts import (
    Shape,
    StateDictError,
    check_state_dict,
    select_component,
)
from demo_t2v.models.unet import DemoUNet

_NO_MOTION_BRANCH: Final = (
    "This LoRA adapts a motion branch, which the loaded model does not have. If it was trained on "
    "this model, add the branch to the original weights, as in `demo-t2v convert "
    "models/modelscopet2v OUT --start-motion`, and pass `--model OUT`. Otherwise, use the DEMO "
    "model that it was trained on."
)


def add_lora(
    unet: DemoUNet,
    motion_encoder: CLIPTextModel | None,
    target: LoraTarget = "motion",
    rank: int = 8,
    alpha: float | None = None,
) -> None:
    """Add a new LoRA to the `target` layers and freeze all other UNet and motion encoder weights.

    An untrained LoRA does not change the output. Its weight update is scaled by `alpha / rank`, and
    `alpha` defaults to `rank`.

    Raises:
        UserError: If peft is not installed or the model has no `target` layers.
    """
    require_peft()
    from peft import LoraConfig

    from demo_t2v.models.lora_layers import use_fused_lora_layers

    if target == "motion" and (motion_encoder is None or not unet.config.motion):
        raise UserError(
            "The LoRA target `motion` requires motion transformers and a motion encoder, which "
            "this model does not have. Use a DEMO model, or set the target to `all`."
        )
    unet.requires_grad_(False)
    if motion_encoder is not None:
        motion_encoder.requires_grad_(False)
    depth = 0 if motion_encoder is None else motion_encoder.config.num_hidden_layers
    components: dict[str, Any] = {"unet": unet, "motion_encoder": motion_encoder}
    for name, pattern in get_lora_target_patterns(target, depth).items():
        layers = list_adaptable_layers(components[name]) if target == "network" else pattern
        config = LoraConfig(r=rank, lora_alpha=alpha or rank, target_modules=layers)  # type: ignore[arg-type]
        components[name].add_adapter(config, "default")
        use_fused_lora_layers(components[name])


def get_layer_ranks(
    tensors: Mapping[str, Tensor], network: nn.Module, prefix: str = ""
) -> dict[str, int]:
    """Return the rank of each adapted layer. Raises StateDictError if the LoRA does not fit."""
    adaptable = set(list_adaptable_layers(network))
    ranks: dict[str, int] = {}
    expected: dict[str, Shape] = {}
    for key, down in tensors.items():
        layer = key.removeprefix(prefix).removesuffix(".lora_A.weight")
        if layer in adaptable and key == f"{prefix}{layer}.lora_A.weight":
            weight = network.get_parameter(f"{layer}.weight")
            ones = (1,) * (weight.ndim - 2)
            ranks[layer] = len(down)
            expected[key] = (len(down), *weight.shape[1:])
            expected[f"{prefix}{layer}.lora_B.weight"] = (len(weight), len(down), *ones)
    check_state_dict(tensors, expected)
    return ranks


def merge_lora(network: nn.Module, source: str | Path, component: str) -> None:
    """Merge a LoRA into the weights of `network` without using peft.

    Each weight W becomes W + (alpha / r) B A (arXiv 2106.09685, eq. 3). `source` is a LoRA file or
    a folder containing `LORA_WEIGHTS`, and `component` is the key prefix of its tensors.

    Raises:
        UserError: If the tensors do not match `network`.
    """
    lora = DemoLora.read(source)
    try:
        ranks = get_layer_ranks(lora.tensors, network, f"{component}.")
    except StateDictError as error:
        raise UserError(f"{lora.label}: {error}") from None
    with torch.no_grad(), suspend_offloading([network]):
        for name, rank in ranks.items():
            layer, weight = f"{component}.{name}", network.get_parameter(f"{name}.weight")
            up, down = (lora.tensors[f"{layer}.lora_{which}.weight"].float() for which in "BA")
            update = lora.alphas[layer] / rank * (up.flatten(1) @ down.flatten(1))
            weight.copy_(weight + update.view(weight.shape).to(weight.device))


def write_lora(
    folder: Path,
    networks: Mapping[str, Any],
    weights: Mapping[str, Tensor] | None = None,
    adapter_name: str = "default",
    weight_name: str = LORA_WEIGHTS,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Save a LoRA to `folder`. Saving the same LoRA twice produces identical files.

    `networks` maps component names to the models that contain the LoRA. If `weights` is given,
    those tensors are saved instead of the models' current weights, and each key must start with a
    component name. The file records the base model if the UNet was tagged by
    `base_model.set_base_model_name`. `metadata` is added to the file's safetensors metadata.
    """
    tensors, settings = dict[str, Tensor](), dict[str, Any]()
    for component, network in networks.items():
        overrides = None if weights is None else select_component(component, weights)
        state = _get_lora_tensors(network, overrides, adapter_name)
        tensors |= {f"{component}.{key}": tensor for key, tensor in state.items()}
        # Do not leak the local path of the base model.
        config = network.peft_config[adapter_name].to_dict() | {"base_model_name_or_path": None}
        settings |= {f"{component}.{key}": value for key, value in config.items()}
    make_folder(folder)
    base = build_base_model_metadata(get_base_model_name(networks.get("unet")))
    write_lora_file(settings, {**base, **(metadata or {})}, tensors, folder / weight_name)


def write_lora_file(
    settings: Mapping[str, Any],
    metadata: Mapping[str, str],
    tensors: Mapping[str, Tensor],
    file: str | Path,
) -> None:
    """Write LoRA tensors with their peft settings and further safetensors metadata."""
    text = json.dumps(settings, default=sorted, sort_keys=True)  # sets become lists
    tensors = {key: tensor.contiguous() for key, tensor in tensors.items()}
    with atomic_write(Path(file)) as unfinished:
        save_tensors(unfinished, tensors, {"format": "pt", METADATA: text, **metadata})


def load_lora(
    networks: Mapping[str, Any],
    source: str | Path | Mapping[str, Tensor],
    name: str,
    **options: Any,
) -> None:
    """Load a LoRA into the models in `networks`, a mapping from component name to model or None.

    `options` are forwarded to `files.find_lora_file`. Logs a warning if the LoRA has
    compatible shapes but was trained on a different base model. A loaded LoRA with the same name is
    replaced. If the UNet or the text encoders are not loaded, their tensors are skipped.

    Raises:
        UserError: If tensors are missing, unexpected or have the wrong shape. No model is modified
            in that case.
    """
    from peft.utils import set_peft_model_state_dict

    from demo_t2v.models.lora_layers import use_fused_lora_layers

    lora = DemoLora.read(source, networks["unet"], **options)
    label, tensors = lora.label, lora.tensors
    base = None if isinstance(source, Mapping) else read_base_model(Path(label))
    model = get_base_model_name(networks["unet"])
    if not tensors:
        raise UserError(f"{label}: No LoRA tensors were found.")
    skipped = _list_unloaded_components(networks)
    tensors = {key: w for key, w in tensors.items() if get_lora_component(key) not in skipped}
    adapters = []
    expected: dict[str, Shape] = {}
    try:
        for component, module in networks.items():
            matrices = select_component(component, tensors)
            if is_compiled_module(module):
                raise UserError(
                    f"`{component}` is already compiled. Load LoRAs before calling torch.compile."
                )
            if module is not None and matrices:
                config, shapes = _build_peft_config(module, matrices, lora.get_settings(component))
                adapters.append((module, matrices, config))
                expected |= {f"{component}.{key}": shape for key, shape in shapes.items()}
        check_state_dict(tensors, expected)
    except StateDictError as error:
        lora.check_layout()
        if base is not None and base.name != (model or CUSTOM):
            raise UserError(f"{label}: {describe_mismatch('LoRA', base, model)}") from None
        has_motion = networks.get("motion_encoder") is not None or "motion_encoder" in skipped
        if not has_motion and any(map(is_motion_key, tensors)):
            raise UserError(f"{label}: {_NO_MOTION_BRANCH}") from None
        raise UserError(
            f"{label}: This LoRA is not compatible with the loaded model. Pass its base model with "
            f"`--model`. {error}"
        ) from None
    except (TypeError, ValueError) as error:  # peft rejected the settings
        raise UserError(f"{label}: {' '.join(str(error).split())}") from None
    if networks["unet"] is not None:
        warn_on_base_mismatch(label, "LoRA", base, model)
    with adding_lora(networks.values()):
        for module in networks.values():
            if name in getattr(module, "peft_config", ()):
                delete_adapter_layers(module, name)
        for module, matrices, config in adapters:
            module.add_adapter(config, name)
            use_fused_lora_layers(module)
            set_peft_model_state_dict(module, matrices, name)


def _list_unloaded_components(networks: Mapping[str, Any]) -> list[str]:
    """List the components that the model has, but that this pipeline was loaded without."""
    missing = [name for name, network in networks.items() if network is None]
    unet = networks["unet"]
    has_motion = "content_encoder" in missing if unet is None else unet.config.motion
    return [name for name in missing if has_motion or name != "motion_encoder"]


@contextmanager
def adding_lora(networks: Iterable[Any]) -> Iterator[None]:
    """Let peft add layers without using up random numbers or warning about the loaded LoRAs."""
    from peft.tuners import tuners_utils

    init_empty_weights = partial(create_parameters_on, torch.device("meta"))
    with (
        suspend_offloading(networks),
        load_exclusively(),
        patch_in_thread(tuners_utils, "init_empty_weights", init_empty_weights),
        skip_initialization(),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", "Already found a `peft_config` attribute")
        warnings.filterwarnings("ignore", "Adapter .* was active which is now deleted")
        yield


def require_peft() -> None:
    """Raise UserError if peft is not installed, or if a broken package makes it unusable."""
    if not USE_PEFT_BACKEND:
        raise UserError(
            f"LoRA support requires peft. Install it with: {get_install_command('lora')}"
        )
    try:
        _prepare_peft()
    except Exception as error:
        if problem := diagnose_broken_package(error):
            raise UserError(problem) from error
        raise


@cache
def _prepare_peft() -> None:
    """Add a LoRA to an empty layer, which makes peft import all installed quantization packages."""
    from peft import LoraConfig, inject_adapter_in_model

    ignore_outdated_quantizers()
    with torch.device("meta"):
        inject_adapter_in_model(LoraConfig(target_modules=["0"]), nn.Sequential(nn.Linear(1, 1)))


def _build_peft_config(
    module: nn.Module, tensors: Mapping[str, Tensor], settings: Mapping[str, Any]
) -> tuple[Any, dict[str, Shape]]:
    """Return a component's peft config and its expected LoRA shapes, without allocating weights."""
    from peft import LoraConfig

    module_class: Any = type(module)
    with torch.device("meta"):
        meta_module = (
            module_class.from_config if isinstance(module, ModelMixin) else module_class
        )(module.config)
        adapted = {name.partition(".lora_")[0] for name in tensors}
        layers = [name for name in list_adaptable_layers(meta_module) if name in adapted]
        values = dict(settings)
        values["use_dora"] = any(".lora_magnitude_vector" in name for name in tensors)
        values["lora_bias"] = any(name.endswith(".lora_B.bias") for name in tensors)
        if values["use_dora"] and any(".temp_convs." in name for name in layers):
            raise ValueError("DoRA is not supported on temporal convolutions. Use a plain LoRA.")
        config = LoraConfig(target_modules=layers, **values)
        if not layers:
            return config, {}
        meta_module.add_adapter(config)
    state = _get_lora_tensors(meta_module, None, "default")
    return config, {name: tuple(tensor.shape) for name, tensor in state.items()}


def _get_lora_tensors(
    network: Any, weights: Mapping[str, Tensor] | None, adapter_name: str
) -> dict[str, Tensor]:
    from peft.utils import get_peft_model_state_dict

    with warnings.catch_warnings():  # peft mistakes a LoRA's biases for ungathered shards
        warnings.filterwarnings("ignore", r".* have invalid shape: \S+lora_B\.bias:")
        return dict(get_peft_model_state_dict(network, weights, adapter_name))
