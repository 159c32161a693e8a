"""DemoUNet: the denoiser of ModelScopeT2V with DEMO's motion transformers. It wires the blocks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

import torch
from diffusers import ConfigMixin, ModelMixin
from diffusers.configuration_utils import register_to_config
from diffusers.loaders import PeftAdapterMixin
from diffusers.models.embeddings import TimestepEmbedding
from diffusers.utils import BaseOutput
from einops import rearrange
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.blocks import (
    Block,
    DeepFeatures,
    DownBlock,
    ForwardPass,
    LayerSizes,
    MidBlock,
    UpBlock,
    timestep_embedding,
)

Conditioning = tuple[Tensor, Tensor | None]
"""The content states and the motion states of `DemoUNet.forward`."""


@dataclass
class DemoUNetOutput(BaseOutput):
    """`sample` (B, C, F, H, W); with `eot_index`, one motion-attention map (B, h, w, F) a layer.

    diffusers moves such an output to the device of the input, where `device_map` has the network on
    another one.
    """

    sample: Tensor
    eot_attention: tuple[Tensor, ...] | None = None

    @property
    def mean_eot_attention(self) -> Tensor:
        """The mean of the maps over the layers, each resized to `sample`: (B, F, H, W) in [0, 1].

        Raises ValueError where there are no maps: without `eot_index`, or without motion
        transformers.
        """
        if not self.eot_attention:
            raise ValueError("eot_attention: the forward pass had none")
        size = self.sample.shape[3:]
        resized = [
            F.interpolate(rearrange(layer_map.float(), "b h w f -> b f h w"), size, mode="bilinear")
            for layer_map in self.eot_attention
        ]
        return torch.stack(resized).mean(dim=0)


def latent_multiple(config: Mapping[str, Any]) -> int:
    """The number of which both sides of a DemoUNet's latents are multiples, by its settings."""
    return int(config.get("patch_size", 1) * 2 ** (len(config["block_out_channels"]) - 1))


class DemoUNet(ModelMixin, ConfigMixin, PeftAdapterMixin):
    """Latent video denoiser; the default sizes are those of the release (1,684.86 M parameters).

    With `motion=False` it is ModelScopeT2V's base network (arXiv 2308.06571; 1,411.23 M).
    With `temporal=False` too, it is an image network that denoises each frame separately. A base
    network can be initialized from it, as ModelScopeT2V was from Stable Diffusion.

    `sample_size` (latent side) and `sample_frames` are the sizes that the weights were trained
    for. `attention` lists the levels with transformers. With `frame_embedding` an embedding of the
    frame's index is added to that of the timestep. The release has none and infers the index from
    the padding of its temporal convolutions. With `patch_size` P, squares of P x P latents are one
    position of the network, as in a vision transformer. `dropout` applies to residual blocks and
    temporal convolutions, not to transformers.
    """

    _supports_gradient_checkpointing = True
    _repeated_blocks = ["ResnetBlock2D", "TemporalConv", "Transformer"]  # noqa: RUF012 (diffusers')

    @register_to_config
    def __init__(
        self,
        sample_size: int = 32,
        sample_frames: int = 16,
        in_channels: int = 4,
        out_channels: int = 4,
        block_out_channels: Sequence[int] = (320, 640, 1280, 1280),
        layers_per_block: int = 2,
        attention: Sequence[bool] = (True, True, True, False),
        cross_attention_dim: int = 1024,
        attention_head_dim: int = 64,
        num_input_heads: int = 8,
        norm_num_groups: int = 32,
        dropout: float = 0.1,
        temporal: bool = True,
        motion: bool = True,
        frame_embedding: bool = False,
        patch_size: int = 1,
    ) -> None:
        super().__init__()
        widths, depth = list(block_out_channels), layers_per_block
        first, last = widths[0], widths[-1]
        sizes = LayerSizes(
            temb_channels=4 * first,
            head_dim=attention_head_dim,
            cross_attention_dim=cross_attention_dim,
            groups=norm_num_groups,
            dropout=dropout,
            temporal=temporal,
            motion=motion,
        )
        self.conv_in = nn.Conv2d(in_channels * patch_size**2, first, 3, padding=1)
        self.time_embedding = TimestepEmbedding(first, sizes.temb_channels)
        if frame_embedding:
            self.place_embedding = TimestepEmbedding(first, sizes.temb_channels)
            # Zero at first: adding it to a trained network does not change the output.
            nn.init.zeros_(self.place_embedding.linear_2.weight)
            nn.init.zeros_(self.place_embedding.linear_2.bias)
        if temporal:
            self.transformer_in = sizes.transformer("temporal", first, num_input_heads)
        self.down_blocks: list[DownBlock] = nn.ModuleList()  # type: ignore[assignment]
        skips, width = [first], first
        for level, out in enumerate(widths):
            channels = [(width if i == 0 else out, out) for i in range(depth)]
            downsample = level < len(widths) - 1
            self.down_blocks.append(
                DownBlock(channels, sizes, depth * attention[level], downsample)
            )
            skips += [out] * (depth + downsample)
            width = out
        self.mid_block = MidBlock([(last, last)] * 2, sizes, attention=1)
        self.up_blocks: list[UpBlock] = nn.ModuleList()  # type: ignore[assignment]
        for level, out in reversed(list(enumerate(widths))):
            channels = [((width if i == 0 else out) + skips.pop(), out) for i in range(depth + 1)]
            self.up_blocks.append(
                UpBlock(channels, sizes, (depth + 1) * attention[level], upsample=level > 0)
            )
            width = out
        self.conv_norm_out = nn.GroupNorm(norm_num_groups, first)
        self.conv_out = nn.Conv2d(first, out_channels * patch_size**2, 3, padding=1)

    @classmethod
    def from_base(cls, base: DemoUNet, **changes: Any) -> Self:
        """A network that starts from a trained one, with changed arguments.

        `motion=True` makes DEMO's network of a base. Raises RuntimeError for weights of other
        shapes.
        """
        # diffusers' own entries begin with `_`; one of them would reset changes to defaults.
        sizes = {key: value for key, value in base.config.items() if not key.startswith("_")}
        unet: Self = cls(**sizes | changes).to(base.device)
        return unet.start_from(base)

    def start_from(self, base: DemoUNet) -> Self:
        """Take the weights of a base; its motion transformers, or copies of the content ones.

        Raises RuntimeError for weights of other shapes.
        """
        self.load_state_dict(base.state_dict(), strict=False)
        if self.config.motion and not base.config.motion:
            self.init_motion_from_content()
            if not base.config.temporal:
                # A copy reads a text twice, which spoils an image network; a base has adapted.
                for name, weight in self.named_parameters():
                    if "motion_attentions." in name and ".proj_out." in name:
                        nn.init.zeros_(weight)
        return self

    @property
    def blocks(self) -> list[Block]:
        """All blocks in the order of the forward pass."""
        return [*self.down_blocks, self.mid_block, *self.up_blocks]

    def prepare_conditioning(self, content: Tensor, motion: Tensor | None = None) -> Conditioning:
        """Both texts' states as one argument of `forward`."""
        return content, motion

    def compile_repeated_blocks(self, *args: Any, **options: Any) -> None:
        """As in diffusers; each level has blocks of its own shapes, and all are compiled."""
        from demo_t2v.core.compiler import allow_many_shapes

        allow_many_shapes()
        super().compile_repeated_blocks(*args, **options)

    def init_motion_from_content(self) -> None:
        """Copy each layer's content transformer to its motion transformer."""
        for block in self.blocks:
            block.motion_attentions.load_state_dict(block.attentions.state_dict())

    def check_size(self, height: int, width: int) -> None:
        """Raise ValueError for latents (height, width) that cannot be halved at each level."""
        step = latent_multiple(self.config)
        if height % step or width % step or min(height, width) < step:
            raise ValueError(f"latents of {height}x{width}: both sides must be multiples of {step}")

    def forward(
        self,
        sample: Tensor,
        timestep: Tensor | int,
        content: Tensor | None = None,
        motion: Tensor | None = None,
        conditioning: Conditioning | None = None,
        motion_strength: float | Tensor = 1.0,
        eot_index: Tensor | None = None,
        cache: DeepFeatures | None = None,
        places: Tensor | None = None,
    ) -> DemoUNetOutput:
        """Predict the noise in `sample`, or the velocity of a network trained for it.

        - `sample` (B, C, F, H, W), and `timestep` (B,) or one for all samples.
        - `content` (B, L, D) and `motion` (B, L, D): the states of the text encoders. Motion states
          may be (B, F, L, D), for each frame. `conditioning` is both of them in one argument.
        - `motion_strength` scales the output of the motion transformers: 0 is the base network.
          A tensor (B,) gives each sample its own strength.
        - `eot_index` (B,) or (B, F): position of the end-of-text token in the motion prompt. With
          it the output has the attention maps of this token (DEMO, eq. 3).
        - `cache`: if it has features, only the first and the last layer are computed.
        - `places` (B, F): the index of each frame in its clip; None: 0 to F - 1.

        Raises ValueError for sides that are no multiples of the deepest level's stride.
        """
        self.check_size(*sample.shape[3:])
        if conditioning is not None:
            content, motion = conditioning
        if content is None:
            raise ValueError("the denoiser needs content states")
        num_frames = sample.shape[2]
        temb = self._embed(timestep, sample, places)
        run = ForwardPass(num_frames, temb, content, motion, motion_strength, eot_index, cache)

        # Down blocks push their outputs, up blocks pop them: no tensor is referenced after its use.
        frames = rearrange(sample, "b c f h w -> (b f) c h w")
        if self.config.patch_size > 1:
            frames = F.pixel_unshuffle(frames, self.config.patch_size)
        if frames.device.type == "cpu" and not torch.is_grad_enabled():
            # All layers keep this layout: positions as rows, and clips as frames, are views. On a
            # GPU torch's group norm copies to the other layout. With gradients it can end the
            # process in this layout, where weights are frozen (torch 2.13).
            frames = frames.contiguous(memory_format=torch.channels_last)
        features = [self.conv_in(frames)]
        if self.config.temporal:
            features[0], _ = self.transformer_in(features[0], num_frames)
        if cache is None or cache.complete:
            for down_block in self.down_blocks:
                features += down_block(features[-1], run)
            features.append(self.mid_block(features[-1], run))
            for up_block in self.up_blocks:
                # A list that nothing else reads: hooks of DeepSpeed and FSDP2 pass a copy of it on.
                inputs = [features.pop() for _ in range(len(up_block.resnets) + 1)]
                features.append(up_block(inputs, run))
        else:
            features.append(self.up_blocks[-1]([cache.load(), features.pop()], run))
        x = self.conv_out(F.silu(self.conv_norm_out(features.pop())))
        if self.config.patch_size > 1:
            x = F.pixel_shuffle(x, self.config.patch_size)

        prediction = rearrange(x, "(b f) c h w -> b c f h w", f=num_frames)
        return DemoUNetOutput(prediction, None if eot_index is None else tuple(run.eot_attention))

    def _embed(self, timestep: Tensor | int, sample: Tensor, places: Tensor | None) -> Tensor:
        """SiLU of the embedding of timestep and frame index, for each frame: (B*F, T)."""
        batch, num_frames = len(sample), sample.shape[2]
        width = self.config.block_out_channels[0]
        timesteps = torch.as_tensor(timestep, device=sample.device).expand(batch)
        temb: Tensor = self.time_embedding(timestep_embedding(timesteps, width).to(sample.dtype))
        temb = temb.repeat_interleave(num_frames, dim=0)
        if self.config.frame_embedding:
            if places is None:
                places = torch.arange(num_frames, device=sample.device)
            places = timestep_embedding(places.flatten(), width).to(sample.dtype)
            place = self.place_embedding(places)
            temb = temb + place.repeat(len(temb) // len(place), 1)
        return F.silu(temb)
