"""LoRA adapters (arXiv 2106.09685) by peft: adding, loading and saving them.

The file has diffusers' format: safetensors whose keys have the component as prefix (`unet.`,
`content_encoder.`, `motion_encoder.`), and peft's configuration as JSON in the metadata.
`lora_files` reads those of other programs, too. peft is imported only by functions that need it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import ModelMixin
from diffusers.utils import USE_PEFT_BACKEND
from torch import Tensor, nn
from transformers import CLIPTextModel

from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import install_command
from demo_t2v.core.weight_files import save_tensors
from demo_t2v.loaders.base_model import (
    CUSTOM,
    base_metadata,
    describe_mismatch,
    get_base_model,
    read_base,
    warn_if_other_model,
)
from demo_t2v.loaders.lora_files import METADATA, read_adapter
from demo_t2v.loaders.lora_files import adapter_file as adapter_file
from demo_t2v.loaders.lora_files import layers_of as layers_of
from demo_t2v.loaders.model_folder import WEIGHT_NAME as WEIGHT_NAME
from demo_t2v.models.lora_targets import LoraTarget, lora_layers
from demo_t2v.models.state_dicts import (
    Shape,
    StateDictError,
    check_state_dict,
    select_component,
)
from demo_t2v.models.unet import DemoUNet

# Keys of peft's configuration that are read from a file. Others can change the base or import code.
_CONFIG_KEYS: Final = ("r", "lora_alpha", "rank_pattern", "alpha_pattern", "use_rslora")


def add_lora(
    unet: DemoUNet,
    motion_encoder: CLIPTextModel | None,
    target: LoraTarget = "motion",
    rank: int = 8,
    alpha: float | None = None,
    adapter_name: str = "default",
) -> None:
    """Add a new adapter to the layers of `target` and freeze all other weights of both networks.

    An untrained adapter does not change the output. Its update of a weight is multiplied by
    `alpha` / `rank` (None: 1). Raises UserError without peft, and for a target that the model
    does not have.
    """
    require_peft()
    from peft import LoraConfig

    if target == "motion" and (motion_encoder is None or not unet.config.motion):
        raise UserError(
            "LoRA's target motion: this model has no motion transformers and motion encoder; "
            "use a DEMO model, or the target all"
        )
    unet.requires_grad_(False)
    if motion_encoder is not None:
        motion_encoder.requires_grad_(False)
    depth = 0 if motion_encoder is None else motion_encoder.config.num_hidden_layers
    components: dict[str, Any] = {"unet": unet, "motion_encoder": motion_encoder}
    for name, pattern in lora_layers(target, depth).items():
        layers = layers_of(components[name]) if target == "network" else pattern
        config = LoraConfig(r=rank, lora_alpha=alpha or rank, target_modules=layers)  # type: ignore[arg-type]
        components[name].add_adapter(config, adapter_name)


def merge_lora(network: nn.Module, source: str | Path, component: str) -> None:
    """Add an adapter's update to the weights of a network, without peft.

    `source` is a file or a folder with `WEIGHT_NAME`, whose tensors of `component` count. A weight
    W becomes W + alpha / r B A (arXiv 2106.09685, eq. 3). Raises UserError for tensors that do not
    belong to the network.
    """
    label, tensors, settings = read_adapter(source, WEIGHT_NAME)
    matrices, settings = (select_component(component, part) for part in (tensors, settings))
    scale = settings.get("lora_alpha", 1) / settings.get("r", 1)
    names = dict.fromkeys(name.partition(".lora_")[0] for name in matrices)
    layers, expected = set(layers_of(network)), dict[str, Shape]()
    for name in names:
        down = matrices.get(f"{name}.lora_A.weight")
        weight = network.get_parameter(f"{name}.weight") if name in layers else None
        if weight is not None and down is not None:
            rank, ones = len(down), (1,) * (weight.ndim - 2)
            expected[f"{component}.{name}.lora_A.weight"] = (rank, *weight.shape[1:])
            expected[f"{component}.{name}.lora_B.weight"] = (weight.shape[0], rank, *ones)
    try:
        check_state_dict(tensors, expected)
    except StateDictError as error:
        raise UserError(f"{label}: {error}") from None
    with torch.no_grad():
        for name in names:
            weight = network.get_parameter(f"{name}.weight")
            up, down = (matrices[f"{name}.lora_{which}.weight"].float() for which in "BA")
            update = scale * (up.flatten(1) @ down.flatten(1)).view(weight.shape)
            weight.copy_(weight + update.to(weight.device))


def write_adapter(
    folder: Path,
    networks: Mapping[str, Any],
    weights: Mapping[str, Tensor] | None = None,
    adapter_name: str = "default",
    weight_name: str = WEIGHT_NAME,
) -> None:
    """Write an adapter, with the `networks` that have it by component, into a folder.

    `weights` replace those of the networks; their names begin with the component. The same adapter
    is the same file.
    """
    from peft.utils import get_peft_model_state_dict

    tensors, settings = dict[str, Tensor](), dict[str, Any]()
    for component, network in networks.items():
        own = None if weights is None else select_component(component, weights)
        state = get_peft_model_state_dict(network, own, adapter_name)
        tensors |= {f"{component}.{key}": tensor.contiguous() for key, tensor in state.items()}
        # The path of the base on this machine is private.
        config = network.peft_config[adapter_name].to_dict() | {"base_model_name_or_path": None}
        settings |= {f"{component}.{key}": value for key, value in config.items()}
    make_folder(folder)
    text = json.dumps(settings, default=sorted, sort_keys=True)  # sets become lists
    metadata = {"format": "pt", METADATA: text}
    metadata |= base_metadata(get_base_model(networks.get("unet")))
    with atomic_write(folder / weight_name) as partial:
        save_tensors(partial, tensors, metadata)


def load_adapter(
    networks: Mapping[str, Any],
    source: str | Path | Mapping[str, Tensor],
    name: str,
    weight_name: str = WEIGHT_NAME,
    **options: Any,
) -> None:
    """Add an adapter's layers to the `networks` by component, some of which may be None.

    `options` are those of `lora_files.adapter_file`. Raises UserError, before it changes one, for
    tensors that are missing, surplus or of wrong shape.
    """
    from peft.utils import set_peft_model_state_dict

    label, tensors, settings = read_adapter(source, weight_name, networks["unet"], **options)
    base = None if isinstance(source, Mapping) else read_base(Path(label))
    model = get_base_model(networks["unet"])
    adapters, expected = [], dict[str, Shape]()
    try:
        for component, module in networks.items():
            matrices = select_component(component, tensors)
            if hasattr(module, "_orig_mod"):
                raise UserError(f"{component}: is compiled; load adapters before torch.compile")
            if module is not None and matrices:
                own = select_component(component, settings)
                config, shapes = _peft_config(module, matrices, own)
                adapters.append((module, matrices, config))
                expected |= {f"{component}.{key}": shape for key, shape in shapes.items()}
        check_state_dict(tensors, expected)
    except StateDictError as error:
        if base is not None and base.name != (model or CUSTOM):
            raise UserError(f"{label}: {describe_mismatch('LoRA', base, model)}") from None
        raise UserError(
            f"{label}: This LoRA does not fit the loaded model. Pass its base model with "
            f"`--model`. {error}"
        ) from None
    except (TypeError, ValueError) as error:  # raised by peft for unusable settings
        raise UserError(f"{label}: {' '.join(str(error).split())}") from None
    if not adapters:
        raise UserError(f"{label}: holds no tensors; it must hold those of an adapter")
    warn_if_other_model(label, "LoRA", base, model)
    for module, matrices, config in adapters:
        module.add_adapter(config, name)
        set_peft_model_state_dict(module, matrices, name)


def require_peft() -> None:
    """Raise UserError without peft."""
    if not USE_PEFT_BACKEND:
        raise UserError(f"LoRA needs peft: {install_command('lora')}")


def _peft_config(
    module: nn.Module, tensors: Mapping[str, Tensor], settings: Mapping[str, Any]
) -> tuple[Any, dict[str, Shape]]:
    """peft's configuration for a component's tensors, and the shapes that it requires of them.

    peft computes the shapes on a copy of `module` on the meta device.
    """
    from peft import LoraConfig
    from peft.utils import get_peft_model_state_dict

    kind: Any = type(module)
    with torch.device("meta"):
        bare = (kind.from_config if isinstance(module, ModelMixin) else kind)(module.config)
        named = {name.partition(".lora_")[0] for name in tensors}
        layers = [name for name in layers_of(bare) if name in named]
        rank = next((len(t) for name, t in tensors.items() if ".lora_A." in name and t.ndim), 1)
        values = {"r": rank, "lora_alpha": rank}
        values |= {key: settings[key] for key in _CONFIG_KEYS if key in settings}
        config = LoraConfig(target_modules=layers, **values)  # type: ignore[arg-type]
        if not layers:
            return config, {}
        bare.add_adapter(config)
    state = get_peft_model_state_dict(bare, adapter_name="default")
    return config, {name: tuple(tensor.shape) for name, tensor in state.items()}
