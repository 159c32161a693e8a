"""The decoder of a trained model, for latents as the model's denoiser makes them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.model_zoo.resolve import load_pipeline
from demo_t2v.models.autoencoder import encode_clips, to_pixels
from demo_t2v.synthetic.toys.renderer import background
from demo_t2v.synthetic.toys.sampling import draw_clip
from demo_t2v.training.config import DecoderTrainConfig
from demo_t2v.training.data.samples import sample_seed
from demo_t2v.training.networks import check_crop
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import memory_layout, psnr
from demo_t2v.training.tasks.larger_autoencoder import things_in, weighted_mean

INTERVAL: Final = 4
"""Every fourth frame of a clip is decoded, since neighbours are alike."""
SMALL_ERROR: Final = 0.1
"""Errors of pixels in [-1, 1] that count as squares; larger ones count as themselves, so that the
trees of a park matter beside a figure's outline."""


@dataclass(frozen=True)
class NoisyClips:
    """B clips, and where the denoiser begins."""

    frames: Tensor
    """uint8 (B, F, H, W, 3)"""
    scenes: Tensor
    """(B, H, W, 3) in [0, 255]: what is behind the figure."""
    captions: list[str]
    motions: list[dict[int, str]]
    """The timeline of each clip: motion prompts by their first frames."""
    noise: Tensor
    """(B, C, F, h, w)"""
    first_step: int
    """The number of the sampler's steps that are left out; all: the latents are those of the
    encoder."""
    first_frame: int
    """The first one of the frames that are decoded."""


class DecoderTask(SimpleTask):
    """Trains the decoder on what the denoiser makes of noisy clips of the world `toys`.

    A denoiser's latents have errors that an encoder's do not have: they are a little smooth, and
    waver from frame to frame. A text of this world has one clip, so it is known what the frames
    should show, even where the denoiser starts from noise alone.
    """

    def __init__(self, config: DecoderTrainConfig) -> None:
        self.config = config
        self.pipeline = load_pipeline(str(config.base), "cpu", "float32")
        self.pipeline.set_progress_bar_config(disable=True)
        self.pipeline.vocabulary = None  # the captions have words that are mistyped
        self.steps = int(self.pipeline.config.num_inference_steps)
        self.pipeline.scheduler.set_timesteps(self.steps)
        self.timesteps: list[int] = self.pipeline.scheduler.timesteps.tolist()
        self.layout = memory_layout(config)
        self.model = self.pipeline.vae.to(memory_format=self.layout)
        for name, weight in self.model.named_parameters():
            weight.requires_grad_(name.startswith(("decoder", "post_quant_conv")))
        self.factor = self.pipeline.vae_scale_factor
        check_crop(None, self.factor, config.resolution)

    def batch(self, numbers: range) -> NoisyClips:
        """The clips with these numbers; all begin at the same noise."""
        frames = self.pipeline.unet.config.sample_frames
        side = self.config.resolution
        clips = [
            draw_clip(np.random.default_rng([self.config.seed, number]), side, frames)
            for number in numbers
        ]
        scenes = [background(clip.scene, clip.night, side) for clip in clips]
        generator = torch.Generator().manual_seed(sample_seed(self.config.seed, numbers.start))
        channels, latents = self.pipeline.unet.config.in_channels, side // self.factor
        # Clean latents come twice as often as others, so that what is encoded stays sharp.
        first_step = int(torch.randint(self.steps + 2, (), generator=generator))
        return NoisyClips(
            frames=torch.from_numpy(np.stack([clip.frames for clip in clips])),
            scenes=torch.from_numpy(np.stack(scenes)),
            captions=[clip.caption for clip in clips],
            motions=[dict(clip.motions) for clip in clips],
            noise=torch.randn(len(clips), channels, frames, latents, latents, generator=generator),
            first_step=min(first_step, self.steps),
            first_frame=int(torch.randint(min(INTERVAL, frames), (), generator=generator)),
        )

    def loss(self, batch: NoisyClips) -> tuple[Tensor, dict[str, float]]:
        """The error of some decoded frames, larger where they should show the figure."""
        shown = slice(batch.first_frame, None, INTERVAL)
        made = self._denoised(batch)[:, :, shown].transpose(1, 2).flatten(0, 1)  # (B*f, C, h, w)
        latents = made / self.model.config.scaling_factor
        rebuilt = self.model.decode(latents.contiguous(memory_format=self.layout)).sample
        frames = batch.frames[:, shown]
        scenes = batch.scenes[:, None].expand_as(frames)
        figures = things_in(frames.flatten(0, 1), scenes.flatten(0, 1))
        pixels = to_pixels(frames.flatten(0, 1))
        error = F.smooth_l1_loss(rebuilt, pixels, beta=SMALL_ERROR, reduction="none")
        weights = 1 + (self.config.thing_weight - 1) * figures
        squares = (rebuilt - pixels).square()
        return weighted_mean(error, weights), {"thing_psnr": psnr(weighted_mean(squares, figures))}

    @torch.no_grad()
    def _denoised(self, batch: NoisyClips) -> Tensor:
        """The latents (B, C, F, h, w) that the denoiser makes of the clips' noisy ones."""
        pipeline, first = self.pipeline, batch.first_step
        clean = encode_clips(pipeline.vae, batch.frames)
        if first == self.steps:
            return clean
        start = torch.tensor([self.timesteps[first]])
        noisy = pipeline.scheduler.add_noise(clean, batch.noise, start)
        made: Any = pipeline(
            batch.captions,
            motion_prompt=batch.motions,
            latents=noisy,
            timesteps=self.timesteps[first:],
            output_type="latent",
        )
        latents: Tensor = made.frames
        return latents

    @torch.no_grad()
    def export(self, folder: Path) -> None:
        """Save the autoencoder."""
        self.model.save_pretrained(folder / "vae")
