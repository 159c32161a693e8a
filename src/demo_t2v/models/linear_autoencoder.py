"""A linear VAE that is fitted in closed form.

Saved models refer to this module by its import path, so do not move or rename it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Self

import torch
from diffusers import AutoencoderKL
from diffusers.configuration_utils import register_to_config
from diffusers.models.modeling_utils import ModelMixin  # so that mypy sees its methods
from torch import Tensor, nn
from torch.nn import functional as F

_LOG_VARIANCE: Final = -30.0
"""Log variance of the posterior. This is the lowest value that diffusers allows."""
_MIN_VARIANCE: Final = 1e-4
"""Lower bound on the variance of a principal component. It prevents noise from being amplified when
the frames are nearly uniform.
"""


class LinearAutoencoder(AutoencoderKL):  # type: ignore[misc]
    """Projects each square patch of a frame onto its principal components (PCA).

    On a small dataset, this model reconstructs frames better than a convolutional VAE trained for a
    few minutes, and encoding is cheap enough to run in every training step. The model has the same
    interface as `AutoencoderKL`, but its posterior is deterministic.

    Args:
        block_out_channels: Number of channels in the input frame and after each 2x space-to-depth
            step, such as (3, 12, 48, 192) for 8x8 patches. As in `AutoencoderKL`, the number of
            entries determines the downsampling factor.
        latent_channels: Number of principal components.
        sample_size: Height and width of the training frames.
        scaling_factor: Multiplier for the latents. `fit` already scales the latents to unit
            variance.
    """

    _supports_gradient_checkpointing = False

    @register_to_config  # type: ignore[untyped-decorator]
    def __init__(
        self,
        block_out_channels: Sequence[int] = (3, 12, 48, 192),
        latent_channels: int = 24,
        sample_size: int = 64,
        scaling_factor: float = 1.0,  # noqa: ARG002 (read from the config)
    ) -> None:
        ModelMixin.__init__(self)  # skip the convolutional networks of AutoencoderKL
        patch = 2 ** (len(block_out_channels) - 1)
        self.encoder = nn.Conv2d(3, 2 * latent_channels, patch, stride=patch)
        self.decoder = nn.ConvTranspose2d(latent_channels, 3, patch, stride=patch)
        self.quant_conv = self.post_quant_conv = None
        self.use_slicing = self.use_tiling = False
        self.tile_sample_min_size = sample_size
        self.tile_latent_min_size = sample_size // patch
        self.tile_overlap_factor = 0.0  # patches are independent, so tiles have no seams

    @classmethod
    @torch.no_grad()
    def fit(cls, pixels: Tensor, patch_size: int, latent_channels: int) -> Self:
        """Fit the model to frames.

        Each principal component is divided by the square root of its standard deviation. Without
        this partial whitening, the background color would dominate the diffusion loss. Full
        whitening would go too far, giving sensor noise as much weight as the subject.

        Args:
            pixels: Frames of shape (N, 3, H, W) in [-1, 1].
            patch_size: Height and width of a patch, which must be a power of two.
            latent_channels: Number of components to keep, at most 3 * `patch_size` ** 2.

        Returns:
            The fitted model.
        """
        color = pixels.mean(dim=(0, 2, 3))
        patches = F.pixel_unshuffle(pixels - color[:, None, None], patch_size)
        patches = patches.movedim(1, -1).flatten(0, 2)  # (N*h*w, 3*P*P)
        variances, basis = torch.linalg.eigh((patches.T @ patches).double() / len(patches))
        variances = variances.flip(0)[:latent_channels].clamp(min=_MIN_VARIANCE).float()
        filters = basis.T.flip(0)[:latent_channels].float().reshape(-1, 3, patch_size, patch_size)
        scales = variances**0.25 * variances.sqrt().mean().sqrt()  # unit variance on average

        levels = [3 * 4**level for level in range(patch_size.bit_length())]
        vae: Self = cls(levels, latent_channels, pixels.shape[-1])
        analysis = filters / scales[:, None, None, None]
        offsets = -(analysis * color[:, None, None]).sum(dim=(1, 2, 3))
        vae.load_state_dict(
            {
                "encoder.weight": torch.cat([analysis, torch.zeros_like(analysis)]),
                "encoder.bias": torch.cat([offsets, torch.full_like(offsets, _LOG_VARIANCE)]),
                "decoder.weight": filters * scales[:, None, None, None],
                "decoder.bias": color,
            }
        )
        return vae
