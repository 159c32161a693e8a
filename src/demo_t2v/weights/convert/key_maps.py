"""State dict key mappings between the official checkpoints and this package's models.

The mappings cover the VAE (`VQGAN_autoencoder.pth`, Latent Diffusion keys) and the UNets
(`text2video_pytorch_model.pth` and `demo.pth`, ModelScopeT2V keys).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from diffusers import AutoencoderKL
from diffusers.loaders.single_file_utils import convert_ldm_vae_checkpoint
from torch import Tensor

from demo_t2v.models.state_dicts import Shape, StateDictError, check_state_dict, get_shapes
from demo_t2v.models.unet import DemoUNet

AUTOENCODER_PREFIX: Final = "first_stage_model."


def build_modelscope_vae(width: int = 128) -> AutoencoderKL:
    """Build an untrained ModelScopeT2V VAE with `width` channels in its first level."""
    return AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 4,
        up_block_types=("UpDecoderBlock2D",) * 4,
        block_out_channels=(width, 2 * width, 4 * width, 4 * width),
        layers_per_block=2,
        latent_channels=4,
        scaling_factor=0.18215,
    )


def build_vae_from_state_dict(state: Mapping[str, Tensor]) -> AutoencoderKL:
    """Build an untrained VAE that matches an official state dict, or raise StateDictError."""
    first = state.get(AUTOENCODER_PREFIX + "encoder.conv_in.weight")
    if first is None:
        raise StateDictError(
            "The file is not an official VAE checkpoint. Expected keys that start with "
            f"`{AUTOENCODER_PREFIX}encoder`."
        )
    return build_modelscope_vae(first.shape[0])


def convert_vae_from_official(
    state: Mapping[str, Tensor], network: AutoencoderKL
) -> dict[str, Tensor]:
    """Rename the keys of an official VAE state dict to match `network`.

    `network` may be on the meta device. Keys outside `first_stage_model.` are ignored. Raises
    StateDictError if a tensor is missing, unexpected or has the wrong shape.
    """
    original = {
        name.removeprefix(AUTOENCODER_PREFIX): tensor
        for name, tensor in state.items()
        if name.startswith(AUTOENCODER_PREFIX)
    }
    # The diffusers converter assumes that the attention convolutions are 1x1 and reads only one
    # value from each kernel. Flatten the weights to (C, C) so that the shape check catches any
    # other kernel size.
    original = {
        name: tensor.flatten(1) if ".attn_1." in name and tensor.ndim == 4 else tensor
        for name, tensor in original.items()
    }
    converted = convert_ldm_vae_checkpoint(original, network.config)
    converted = {name: tensor for name, tensor in converted.items() if tensor is not None}
    # The converter silently skips unknown tensors.
    used = {id(tensor) for tensor in converted.values()}
    surplus = {name: tensor for name, tensor in original.items() if id(tensor) not in used}
    check_state_dict(converted | surplus, get_shapes(network.state_dict()))
    return converted


# Our module names mapped to ModelScopeT2V's. ResNet names are relative to their block.
_RESNET: Final = {
    "norm1": "in_layers.0",
    "conv1": "in_layers.2",
    "time_emb_proj": "emb_layers.1",
    "norm2": "out_layers.0",
    "conv2": "out_layers.3",
    "conv_shortcut": "skip_connection",
}
_INPUT_AND_OUTPUT: Final = {
    "time_embedding.linear_1": "time_embed.0",
    "time_embedding.linear_2": "time_embed.2",
    "conv_in": "input_blocks.0.0",
    "transformer_in": "input_blocks.0.1",
    "conv_norm_out": "out.0",
    "conv_out": "out.2",
}
_LAYER_MODULES: Final = ("resnets", "attentions", "motion_attentions", "temp_attentions")
"""The modules of a UNet layer, in the order used by the official code. Only DEMO has motion
transformers.
"""


def has_motion_keys(names: Iterable[str]) -> bool:
    """Return True if an official state dict is from DEMO, whose mid block has an extra module."""
    return any(name.startswith("middle_block.4.") for name in names)


def build_unet_from_official(state: Mapping[str, Tensor]) -> DemoUNet:
    """Build an untrained UNet that matches an official state dict, with 64 channels per head.

    Raises StateDictError if the tensors belong to another model.
    """
    names = (
        "input_blocks.0.0.weight",
        "input_blocks.0.1.proj_in.weight",
        "input_blocks.1.1.transformer_blocks.0.attn2.to_k.weight",
    )
    return _build_unet_from_shapes(state, names, has_motion_keys(state))


def build_unet_from_state_dict(state: Mapping[str, Tensor]) -> DemoUNet:
    """Build an untrained UNet of the official architecture, sized to fit a DemoUNet state dict.

    The returned UNet always has the four levels of the official architecture. If the state dict has
    a different number of levels, `convert_unet_to_official` rejects it later.
    """
    names = (
        "conv_in.weight",
        "transformer_in.proj_in.weight",
        "down_blocks.0.attentions.0.transformer_blocks.0.attn2.to_k.weight",
    )
    return _build_unet_from_shapes(
        state, names, any("motion_attentions." in name for name in state)
    )


def _build_unet_from_shapes(
    state: Mapping[str, Tensor], names: tuple[str, str, str], motion: bool
) -> DemoUNet:
    """Build a UNet whose dimensions are inferred from the shapes of three weights.

    `names` identifies the input convolution, the first transformer's input projection, and the
    first cross-attention key projection.
    """
    missing = [name for name in names if name not in state or state[name].ndim < 2]
    if missing:
        raise StateDictError(
            f"The weights are not a video UNet checkpoint. Missing keys: {', '.join(missing)}."
        )
    conv_in, proj_in, to_k = (state[name].shape for name in names)
    network: DemoUNet = DemoUNet(
        in_channels=conv_in[1],
        out_channels=conv_in[1],
        block_out_channels=[conv_in[0] * multiple for multiple in (1, 2, 4, 4)],
        num_input_heads=proj_in[0] // 64,
        cross_attention_dim=to_k[1],
        motion=motion,
    )
    return network


def convert_unet_from_official(state: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Rename the keys of an official UNet state dict to match `unet`.

    `unet` may be on the meta device. Raises StateDictError if a tensor is missing, unexpected or
    has the wrong shape.
    """
    ours, names = get_shapes(unet.state_dict()), map_official_names(unet)
    check_state_dict(state, {names[n]: _get_official_shape(n, shape) for n, shape in ours.items()})
    return {name: state[names[name]].reshape(shape) for name, shape in ours.items()}


def list_ignored_keys(state: Mapping[str, Tensor], unet: DemoUNet) -> list[str]:
    """Return the extra keys of a complete DEMO state dict, which the official code also ignores.

    The list is empty if `unet` has no motion transformers, or if one of its tensors is missing.
    """
    expected = {*map_official_names(unet).values()}
    if not has_motion_keys(expected) or not expected <= state.keys():
        return []
    return [name for name in state if name not in expected]


def convert_unet_to_official(state: Mapping[str, Tensor], unet: DemoUNet) -> dict[str, Tensor]:
    """Convert a state dict of `unet` to the official keys and shapes."""
    ours, names = get_shapes(unet.state_dict()), map_official_names(unet)
    check_state_dict(state, ours)
    return {names[n]: w.reshape(_get_official_shape(n, ours[n])) for n, w in state.items()}


def map_official_names(unet: DemoUNet) -> dict[str, str]:
    """Map each parameter name of `unet` to its official name."""
    modules = _map_official_modules(unet)
    names = {}
    for name in unet.state_dict():
        # Find the longest module prefix in the table. The rest of the name needs no conversion.
        module = name
        while module not in modules:
            module = module.rpartition(".")[0]
        names[name] = modules[module] + name.removeprefix(module)
    return names


def _map_official_modules(unet: DemoUNet) -> dict[str, str]:
    """Map the name of each `unet` module with parameters to its name in the official code."""
    modules = dict(_INPUT_AND_OUTPUT)
    layers: dict[str, list[str]] = {}
    number = 1
    for level, down in enumerate(unet.down_blocks):
        for index in range(len(down.resnets)):
            layers[f"input_blocks.{number}"] = _list_layer_modules(
                unet, f"down_blocks.{level}", index
            )
            number += 1
        if hasattr(down, "downsamplers"):
            modules[f"down_blocks.{level}.downsamplers.0.conv"] = f"input_blocks.{number}.op"
            number += 1
    layers["middle_block"] = [*_list_layer_modules(unet, "mid_block", 0), "mid_block.resnets.1"]
    number = 0
    for level, up in enumerate(unet.up_blocks):
        for index in range(len(up.resnets)):
            layers[f"output_blocks.{number}"] = _list_layer_modules(
                unet, f"up_blocks.{level}", index
            )
            number += 1
        if hasattr(up, "upsamplers"):
            layers[f"output_blocks.{number - 1}"].append(f"up_blocks.{level}.upsamplers.0")
    for layer, members in layers.items():
        for position, module in enumerate(members):
            modules[module] = f"{layer}.{position}"
            if ".resnets." in module:
                submodules = {f"{module}.{ours}": theirs for ours, theirs in _RESNET.items()}
                # The official name is misspelled.
                submodules[module.replace("resnets", "temp_convs")] = "temopral_conv"
                modules |= {
                    ours: f"{layer}.{position}.{theirs}" for ours, theirs in submodules.items()
                }
    return modules


def _list_layer_modules(unet: DemoUNet, block: str, index: int) -> list[str]:
    """Return the module names of one UNet layer, in the order used by the official code."""
    lists = unet.get_submodule(block)
    return [
        f"{block}.{kind}.{index}"
        for kind in _LAYER_MODULES
        if len(getattr(lists, kind, ())) > index
    ]


def _get_official_shape(name: str, shape: Shape) -> Shape:
    """Return the official shape of the DemoUNet parameter `name`.

    The official code implements the temporal transformers' (C, C) projections as 1D convolutions.
    """
    temporal = "temp_attentions." in name or name.startswith("transformer_in.")
    projection = name.endswith(("proj_in.weight", "proj_out.weight"))
    return (*shape, 1) if temporal and projection else shape
