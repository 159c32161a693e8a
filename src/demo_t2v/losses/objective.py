"""The DEMO training objective (arXiv 2410.24219, eq. 10).

`demo_t2v.losses.motion` implements the equations. `LOSS_TERMS` lists the terms that are added to
the diffusion loss, with the inputs that each one needs. The cached features, the attention maps and
the checks of the training config all follow from that table.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Flag, auto
from functools import partial
from typing import Any, Final, Literal

from diffusers import DDPMScheduler
from torch import Tensor

from demo_t2v.core.transfers import ON_HOST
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
    motion_ids: Tensor = field(metadata=ON_HOST)
    """Token IDs for the motion encoder, of shape (B, L), or (B, F, L) for per-frame prompts."""
    has_motion_prompt: Tensor = field(metadata=ON_HOST)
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


class Needs(Flag):
    """What a loss term needs in addition to the latents, the noise and the prediction."""

    NOTHING = 0
    VIDEO = auto()
    """At least two frames. For single frames, the term is 0."""
    FLOW = auto()
    """`DenoiserBatch.flow`, which may differ in size from the latents. Implies `VIDEO`."""
    IMAGE = auto()
    """`DenoiserBatch.image`."""
    ATTENTION_MAPS = auto()
    """`DenoiserOutput.attention_maps`."""
    MOTION_STATE = auto()
    """`DenoiserOutput.motion_state`."""


@dataclass(frozen=True)
class LossInputs:
    """The tensors of one micro-batch, and the objective that holds the options of the terms."""

    batch: DenoiserBatch
    noisy: Tensor
    """The UNet's input, of shape (B, C, F, h, w)."""
    output: DenoiserOutput
    objective: Objective

    def find_missing(self, needs: Needs) -> str | None:
        """Return the name of a field that `needs` asks for, but that is None."""
        fields = (
            (Needs.FLOW, "DenoiserBatch.flow", self.batch.flow),
            (Needs.IMAGE, "DenoiserBatch.image", self.batch.image),
            (Needs.MOTION_STATE, "DenoiserOutput.motion_state", self.output.motion_state),
        )
        return next((name for need, name, value in fields if need in needs and value is None), None)


@dataclass(frozen=True)
class LossTerm:
    """A weighted term of the objective. It applies only to a model with a motion branch."""

    weight_key: str
    """The config key of the weight, `NAME_weight`. The term is logged as `NAME`."""
    compute: Callable[[LossInputs], Tensor]
    """Returns the unweighted scalar. Samples that the term skips must contribute 0 to its mean, so
    that the loss of a batch equals the mean loss of its micro-batches."""
    needs: Needs = Needs.NOTHING
    in_distillation: bool = False
    """True if `DistillationTask.loss` computes its own form of the term."""

    @property
    def name(self) -> str:
        """The name under which the unweighted term is logged."""
        return self.weight_key.removesuffix("_weight")

    def __post_init__(self) -> None:
        if Needs.FLOW in self.needs:  # the flow of a single frame is empty, and its mean is NaN
            object.__setattr__(self, "needs", self.needs | Needs.VIDEO)


def _compute_video_motion(inputs: LossInputs) -> Tensor:
    """Compute the video-motion loss (eq. 7 to 9) on either the clean latents or the noise."""
    batch, objective = inputs.batch, inputs.objective
    clean, noise = objective.noise_process.recover_latents_and_noise(
        inputs.output.prediction, inputs.noisy, batch.timesteps
    )
    if objective.video_motion_space == "eps":
        return video_motion_loss(noise, batch.noise, "eps")
    return video_motion_loss(clean, batch.latents, objective.video_motion_space)


def _compute_text_motion(inputs: LossInputs) -> Tensor:
    """Compute the text-motion loss (eq. 5), batching the calls of RAFT if memory allows."""
    batch, objective = inputs.batch, inputs.objective
    assert batch.flow is not None
    estimator = objective.flow_estimator
    together = False
    if objective.has_spare_memory and isinstance(estimator, Raft) and not estimator.large:
        estimator = partial(estimator, clips=len(batch.flow))
        together = True
    return text_motion_loss(
        inputs.output.attention_maps,
        estimator,
        batch.flow,
        objective.flow_resolution,
        batch.has_motion_prompt,
        together,
    )


def _compute_regularization(inputs: LossInputs) -> Tensor:
    """Compute the regularization loss (eq. 6)."""
    state, image = inputs.output.motion_state, inputs.batch.image
    assert state is not None
    assert image is not None
    return regularization_loss(state, image, inputs.batch.has_motion_prompt)


LOSS_TERMS: Final = (
    LossTerm("video_motion_weight", _compute_video_motion, Needs.VIDEO, in_distillation=True),
    LossTerm("text_motion_weight", _compute_text_motion, Needs.FLOW | Needs.ATTENTION_MAPS),
    LossTerm("regularization_weight", _compute_regularization, Needs.IMAGE | Needs.MOTION_STATE),
)


def list_enabled_terms(config: Any, needs: Needs = Needs.NOTHING) -> list[LossTerm]:
    """List the terms that have a nonzero weight in a training config and need all of `needs`."""
    return [term for term in LOSS_TERMS if getattr(config, term.weight_key) and needs in term.needs]


class Objective:
    """The diffusion loss plus the weighted terms of `LOSS_TERMS` (eq. 10)."""

    def __init__(
        self,
        scheduler: DDPMScheduler,
        *,
        video_motion_space: Literal["x0", "eps"] = "x0",
        min_snr_gamma: float | None = None,
        flow_estimator: FlowEstimator = lucas_kanade,
        flow_resolution: int = 32,
        **weights: float,
    ) -> None:
        """Initialize the objective. `scheduler` is the noise scheduler used for training.

        `flow_estimator` computes the optical flow of the attention maps, after the maps have been
        upsampled to `flow_resolution`. `weights` are named by `LossTerm.weight_key`, and a term
        without a nonzero weight is skipped.
        """
        if unknown := weights.keys() - {term.weight_key for term in LOSS_TERMS}:
            raise TypeError(f"`LOSS_TERMS` has no term for `{min(unknown)}`.")
        self.weights = {
            term: weights[term.weight_key] for term in LOSS_TERMS if weights.get(term.weight_key)
        }
        self.has_spare_memory = False
        """If True, `raft_small` processes all attention maps together, which needs more VRAM."""
        self.noise_process = NoiseProcess(scheduler)
        self.video_motion_space = video_motion_space
        self.min_snr_gamma = min_snr_gamma
        self.flow_estimator = flow_estimator
        self.flow_resolution = flow_resolution

    @property
    def needs_attention_maps(self) -> bool:
        """Whether the UNet must return its attention maps."""
        return any(Needs.ATTENTION_MAPS in term.needs for term in self.weights)

    def __call__(
        self, batch: DenoiserBatch, noisy: Tensor, output: DenoiserOutput
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the total loss and its unweighted, detached terms for the UNet input `noisy`."""
        inputs = LossInputs(batch, noisy, output, self)
        is_video = output.prediction.shape[2] > 1
        total = self._compute_diffusion_loss(batch, output.prediction)
        metrics = {"diffusion": total.detach()}
        for term, weight in self.weights.items():
            missing = inputs.find_missing(term.needs)
            if missing and is_video:
                raise ValueError(
                    f"`{term.weight_key}` requires `{missing}`. Provide that field, or set the "
                    "weight to 0."
                )
            if missing:  # stills have neither optical flow nor image embeddings
                continue
            applies = is_video or Needs.VIDEO not in term.needs
            value = term.compute(inputs) if applies else total.new_zeros(())
            total = total + weight * value
            metrics[term.name] = value.detach()
        # Another rank may use the maps that the terms have skipped for this batch.
        return attach_to_graph(total, output.attention_maps), metrics

    def _compute_diffusion_loss(self, batch: DenoiserBatch, prediction: Tensor) -> Tensor:
        """Compute the diffusion loss (eq. 1 and 2) for the scheduler's prediction type."""
        target = self.noise_process.get_target(batch.latents, batch.noise, batch.timesteps)
        weights = None
        if self.min_snr_gamma is not None:
            weights = self.noise_process.get_min_snr_weights(batch.timesteps, self.min_snr_gamma)
        return diffusion_loss(prediction, target, weights)
