"""Match the layers of a LoRA to DEMO and ModelScopeT2V, which use diffusers' layer names.

- This package and diffusers: keys that start with the component, such as `unet.`.
- peft, such as MCM (arXiv 2406.06890): `base_model.model.<layer>`, optionally after `unet.`.
- kohya: `lora_unet_<layer>`, with each `.` in the layer name replaced by `_`.
- T2V-Turbo (arXiv 2405.18750): an unnamed list of the B and A matrices of every linear and
  convolution layer in the diffusers UNet, in module order.

The text encoder of a diffusers (`text_encoder.`) or kohya (`lora_te_`) LoRA is the content encoder.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora.files import (
    DOWN,
    PEFT_PREFIX,
    SUPPORTED_LAYOUTS,
    build_peft_settings,
    find_lora_file,
    read_lora,
)
from demo_t2v.models.state_dicts import StateDictError, select_component
from demo_t2v.models.unet import DemoUNet

KOHYA_PREFIX: Final = "lora_unet_"
_TEXT_ENCODER_LAYER: Final = re.compile(
    r"(text_encoder\.|lora_te1?_)(text_model[._])?encoder[._]layers[._](?P<index>\d+)[._]"
    r"(?P<block>self_attn|mlp)[._](?P<name>.+)"
)
_SUPPORTED_KEY: Final = re.compile(
    r"(motion_encoder\.|(unet\.|lora_unet_)(?!input_blocks|middle_block|output_blocks))"
    r".+\.lora_[AB]\.weight"
)
_GUIDANCE_EMBEDDING: Final = "time_embedding.cond_proj"
_GUIDANCE_CHANNELS: Final = 256  # `time_cond_proj_dim` of T2V-Turbo


@dataclass(frozen=True)
class DemoLora:
    """A LoRA whose layers are named `<component>.<layer>`."""

    label: str
    tensors: dict[str, Tensor]
    alphas: dict[str, float]
    """The alpha of each layer, whose update is (alpha / rank) B A."""

    @classmethod
    def read(
        cls,
        source: str | Path | Mapping[str, Tensor],
        unet: DemoUNet | None = None,
        rename_text_encoder: bool = True,
        **options: Any,
    ) -> DemoLora:
        """Read a LoRA with `read_lora`. The kohya and T2V-Turbo layer names require `unet`."""
        lora = read_lora(source, **options)
        lora.check_config()
        if unet is not None and "0" in lora.layers:
            matrices = [tensor for parts in lora.layers.values() for tensor in parts.values()]
            try:
                named = read_lora(_assign_layer_names(matrices, unet))
            except StateDictError as error:
                raise UserError(
                    f"{lora.label}: This list of tensors has an unsupported layout, such as "
                    f"MotionDirector's, or is a T2V-Turbo LoRA for another model. {error} "
                    f"{SUPPORTED_LAYOUTS}"
                ) from None
            lora = replace(named, label=lora.label)
        names = {layer: _rename_layer(layer, rename_text_encoder) for layer in lora.layers}
        if unet is not None and any(name.startswith(KOHYA_PREFIX) for name in names):
            with torch.device("meta"):
                layers = list_adaptable_layers(type(unet).from_config(unet.config))
            kohya = {KOHYA_PREFIX + layer.replace(".", "_"): f"unet.{layer}" for layer in layers}
            names = {layer: kohya.get(name, name) for layer, name in names.items()}
        tensors = {
            f"{names[layer]}.{part}" if part else names[layer]: tensor
            for layer, parts in lora.layers.items()
            for part, tensor in parts.items()
        }
        return cls(lora.label, tensors, {names[name]: a for name, a in lora.alphas.items()})

    @property
    def ranks(self) -> dict[str, int]:
        """The rank of each layer."""
        return {layer: len(self.tensors[f"{layer}.{DOWN}"]) for layer in self.alphas}

    def get_settings(self, component: str) -> dict[str, Any]:
        """Return the peft settings that determine a component's ranks and scales."""
        ranks = select_component(component, self.ranks)
        return build_peft_settings(ranks, select_component(component, self.alphas))

    def check_layout(self) -> None:
        """Raise UserError if the keys are in none of the known layouts."""
        others = [key for key in self.tensors if not key.startswith("content_encoder.")]
        if others and not any(map(_SUPPORTED_KEY.fullmatch, others)):
            raise UserError(
                f"{self.label}: This LoRA has an unsupported layout, with keys such as "
                f"`{others[0]}`. {SUPPORTED_LAYOUTS} A LoRA for Wan or LTX needs that model as "
                "`--model`."
            ) from None


def _rename_layer(layer: str, rename_text_encoder: bool) -> str:
    if PEFT_PREFIX in layer:
        has_component = layer.startswith(("unet.", "content_encoder.", "text_encoder."))
        bare = layer.rpartition(PEFT_PREFIX)[2]
        layer = layer.replace(PEFT_PREFIX, "") if has_component else f"unet.{bare}"
    # Early versions of diffusers stored the matrices in the attention processors.
    layer = re.sub(r"\.to_out$", ".to_out.0", layer.replace(".processor.", "."))
    match = _TEXT_ENCODER_LAYER.fullmatch(layer)
    if match is None or not rename_text_encoder:
        return layer
    name = re.sub(r"^to_(q|k|v|out)(\.0)?$", r"\1_proj", match["name"])
    return f"content_encoder.encoder.layers.{match['index']}.{match['block']}.{name}"


def is_motion_key(key: str) -> bool:
    """Return True if a key belongs to the motion transformers or the motion encoder."""
    return "motion_attentions" in key or key.startswith("motion_encoder.")


def get_lora_component(key: str) -> str:
    """Return the name of the component that a key of a `DemoLora` belongs to."""
    return "unet" if key.isdigit() or key.startswith(KOHYA_PREFIX) else key.partition(".")[0]


def count_lora_parameters(sources: Sequence[str | Path]) -> Counter[str]:
    """Return the number of parameters that DEMO LoRAs add to each component."""
    counts = Counter[str]()
    for source in sources:
        for key, tensor in DemoLora.read(source).tensors.items():
            counts[get_lora_component(key)] += tensor.numel()
    return counts


def adapts_motion_branch(source: str | Path) -> bool:
    """Return True if a DEMO LoRA has layers for the motion transformers or the motion encoder."""
    return any(map(is_motion_key, read_lora(source).layers))


def is_t2v_turbo(source: str | Path) -> bool:
    """Return True for a list of tensors that includes T2V-Turbo's guidance scale embedding.

    That layer is the third in the list, and has as many output channels as the first, `conv_in`.
    """
    file = find_lora_file(source)
    if file.suffix == ".safetensors":  # which cannot store a list
        return False
    layers = read_lora(file).layers
    if not layers.keys() >= {"0", "4", "5"}:
        return False
    first_up, up, down = (layers[index][""] for index in ("0", "4", "5"))
    return up.shape[:1] == first_up.shape[:1] and down.shape[1:] == (_GUIDANCE_CHANNELS,)


def list_adaptable_layers(network: nn.Module) -> list[str]:
    """Return the names of all layers that LoRA can adapt (linear and convolution layers)."""
    kinds = nn.Linear | nn.Conv2d | nn.Conv3d
    return [name for name, layer in network.named_modules() if isinstance(layer, kinds)]


def _assign_layer_names(tensors: Sequence[Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Assign UNet layer names to a T2V-Turbo tensor list, or raise StateDictError.

    T2V-Turbo also adapts a guidance scale embedding layer that DemoUNet does not have. The tensors
    for that layer are skipped.
    """
    layers = _get_diffusers_layer_shapes(unet)
    if len(tensors) != 2 * len(layers):
        layers.pop(_GUIDANCE_EMBEDDING)
    if len(tensors) != 2 * len(layers):
        raise StateDictError(
            f"Expected {2 * len(layers)} LoRA tensors for this UNet ({2 * len(layers) + 2} with a "
            f"guidance scale embedding), but got {len(tensors)}."
        )
    named = dict[str, Tensor]()
    pairs = zip(tensors[::2], tensors[1::2], strict=True)
    for (name, shape), (up, down) in zip(layers.items(), pairs, strict=True):
        if (up.shape[:1], down.shape[1:]) != (shape[:1], shape[1:]) or len(down) != up.shape[1]:
            raise StateDictError(
                f"The LoRA matrices of {name} have shapes {tuple(up.shape)} and "
                f"{tuple(down.shape)}, which do not match the layer's weight shape {tuple(shape)}."
            )
        if name != _GUIDANCE_EMBEDDING:
            named |= {f"unet.{name}.lora_A.weight": down, f"unet.{name}.lora_B.weight": up}
    return named


def _get_diffusers_layer_shapes(unet: DemoUNet) -> dict[str, torch.Size]:
    """Return the layer names and weight shapes of the equivalent diffusers UNet, in order."""
    from diffusers import UNet3DConditionModel  # slow to import and rarely needed

    sizes = unet.config
    down = [
        "CrossAttnDownBlock3D" if has_attention else "DownBlock3D"
        for has_attention in sizes.attention
    ]
    up = [
        "CrossAttnUpBlock3D" if has_attention else "UpBlock3D"
        for has_attention in reversed(sizes.attention)
    ]
    keys = ["in_channels", "out_channels", "layers_per_block", "cross_attention_dim"]
    keys += ["attention_head_dim", "norm_num_groups", "block_out_channels"]
    with torch.device("meta"):
        network = UNet3DConditionModel(
            down_block_types=tuple(down),
            up_block_types=tuple(up),
            time_cond_proj_dim=_GUIDANCE_CHANNELS,
            **{key: sizes[key] for key in keys},
        )
    return {
        name: network.get_parameter(f"{name}.weight").shape
        for name in list_adaptable_layers(network)
    }
