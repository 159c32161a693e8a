"""The DEMO training objective (arXiv 2410.24219, eq. 10).

`demo_t2v.losses.motion` implements the individual terms, and this module prepares the inputs of
each term and computes the weighted sum. A term is skipped if its weight is 0. For single-frame
clips, the video-motion and text-motion terms evaluate to 0.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Literal

from diffusers import DDPMScheduler
from torch import Tensor

from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.losses.motion import (
    attach_to_graph,
    diffusion_loss,
    regularization_loss,
    text_motion_loss,
    video_motion_loss,
)
from demo_t2v.losses.optical_flow import FlowEstimator, Raft, lucas_kanade


@dataclass(frozen=True)
class DenoiserBatch:
    """Inputs for one UNet training step on B clips."""

    latents: Tensor
    """Clean latents of shape (B, C, F, h, w)."""
    noise: Tensor
    """Noise of shape (B, C, F, h, w)."""
    timesteps: Tensor
    """Timesteps of shape (B,)."""
    content_ids: Tensor
    """Token IDs (B, L) of the caption or the unconditional prompt, for the content encoder."""
    motion_ids: Tensor
    """Token IDs for the motion encoder, of shape (B, L), or (B, F, L) for per-frame prompts."""
    has_motion_prompt: Tensor
    """Boolean mask (B,) that is False for samples whose motion prompt was dropped."""
    content: Tensor | None = None
    """Content embeddings (B, L, D), if they are cached."""
    flow: Tensor | None = None
    """Optical flow (B, F-1, 2, H, W) of the real clips, in pixels."""
    image: Tensor | None = None
    """CLIP image embeddings (B, D) of each clip's middle frame."""
    frames: Tensor | None = None
    """Raw uint8 clips (B, F, H, W, 3) to encode on the fly. `latents` is empty until these clips
    have been encoded."""
    places: Tensor | None = None
    """Index of each frame within its original clip, of shape (B, F). None if the batch contains all
    frames of each clip."""
    motion_strength: Tensor | None = None
    """Per-sample motion strength (B,): 0 skips the motion transformers and 1 applies them. None if
    no sample ever skips the motion transformers.
    """
    posterior_noise: Tensor | None = None
    """Noise (B, C, F, h, w) for sampling from the VAE posterior when `frames` is encoded. If None,
    the posterior mean is used."""


@dataclass(frozen=True)
class DenoiserOutput:
    """Model outputs for B clips."""

    prediction: Tensor
    """Predicted noise or velocity of shape (B, C, F, h, w)."""
    attention_maps: tuple[Tensor, ...] = ()
    """One [eot] attention map (B, h, w, F) per motion transformer."""
    motion_state: Tensor | None = None
    """The motion encoder's [eot] embedding, of shape (B, D)."""


class Objective:
    """The diffusion loss plus the weighted motion losses (eq. 10)."""

    def __init__(
        self,
        scheduler: DDPMScheduler,
        *,
        video_motion_weight: float = 0.0,
        text_motion_weight: float = 0.0,
        regularization_weight: float = 0.0,
        video_motion_space: Literal["x0", "eps"] = "x0",
        min_snr_gamma: float | None = None,
        flow_estimator: FlowEstimator = lucas_kanade,
        flow_resolution: int = 32,
    ) -> None:
        """Initialize the objective. `scheduler` is the noise scheduler used for training.

        `flow_estimator` computes the optical flow of the attention maps, after the maps have been
        upsampled to `flow_resolution`.
        """
        self.video_motion_weight = video_motion_weight
        self.text_motion_weight = text_motion_weight
        self.regularization_weight = regularization_weight
        self.has_spare_memory = False
        """If True, `raft_small` processes all attention maps together, which needs more VRAM."""
        self._noise = NoiseProcess(scheduler)
        self._video_motion_space = video_motion_space
        self._min_snr_gamma = min_snr_gamma
        self._flow_estimator = flow_estimator
        self._flow_resolution = flow_resolution

    def __call__(
        self, batch: DenoiserBatch, noisy: Tensor, output: DenoiserOutput
    ) -> tuple[Tensor, dict[str, float]]:
        """Return the total loss and its unweighted terms for the UNet input `noisy`."""
        terms = {"diffusion": (1.0, self._diffusion_loss(batch, output.prediction))}
        zero, is_video = output.prediction.new_zeros(()), output.prediction.shape[2] > 1
        if self.video_motion_weight:
            value = self._video_motion_loss(batch, noisy, output.prediction) if is_video else zero
            terms["video_motion"] = (self.video_motion_weight, value)
        # Samples without a motion prompt contribute 0 instead of being excluded, so that the loss
        # of a batch equals the mean loss of its micro-batches.
        prompted = batch.has_motion_prompt
        if self.text_motion_weight and batch.flow is not None:
            value = self._text_motion_loss(output, batch.flow, prompted) if is_video else zero
            terms["text_motion"] = (self.text_motion_weight, value)
        elif self.text_motion_weight and is_video:
            raise _make_missing_input_error("text_motion_weight", "DenoiserBatch.flow")
        image, state = batch.image, output.motion_state
        if self.regularization_weight and image is not None and state is not None:
            value = regularization_loss(state, image, prompted)
            terms["regularization"] = (self.regularization_weight, value)
        elif self.regularization_weight and is_video:  # stills have no image embeddings
            missing = "DenoiserBatch.image" if image is None else "DenoiserOutput.motion_state"
            raise _make_missing_input_error("regularization_weight", missing)
        total = sum((weight * value for weight, value in terms.values()), zero)
        if not is_video:  # another rank may have videos
            total = attach_to_graph(total, output.attention_maps)
        return total, {name: value.item() for name, (_, value) in terms.items()}

    def _diffusion_loss(self, batch: DenoiserBatch, prediction: Tensor) -> Tensor:
        """Compute the diffusion loss (eq. 1 and 2) for the scheduler's prediction type."""
        target = self._noise.get_target(batch.latents, batch.noise, batch.timesteps)
        weights = None
        if self._min_snr_gamma is not None:
            weights = self._noise.get_min_snr_weights(batch.timesteps, self._min_snr_gamma)
        return diffusion_loss(prediction, target, weights)

    def _text_motion_loss(self, output: DenoiserOutput, flow: Tensor, prompted: Tensor) -> Tensor:
        """Compute the text-motion loss (eq. 5), batching the calls of RAFT if memory allows."""
        maps, estimator, size = output.attention_maps, self._flow_estimator, self._flow_resolution
        if self.has_spare_memory and isinstance(estimator, Raft) and not estimator.large:
            batched = partial(estimator, clips=len(output.prediction))
            return text_motion_loss(maps, batched, flow, size, prompted, together=True)
        return text_motion_loss(maps, estimator, flow, size, prompted)

    def _video_motion_loss(self, batch: DenoiserBatch, noisy: Tensor, prediction: Tensor) -> Tensor:
        """Compute the video-motion loss (eq. 7 to 9) on either the clean latents or the noise."""
        clean, noise = self._noise.recover_latents_and_noise(prediction, noisy, batch.timesteps)
        if self._video_motion_space == "eps":
            return video_motion_loss(noise, batch.noise, "eps")
        return video_motion_loss(clean, batch.latents, self._video_motion_space)


def _make_missing_input_error(weight: str, field: str) -> ValueError:
    return ValueError(f"`{weight}` requires `{field}`. Provide that field, or set the weight to 0.")
