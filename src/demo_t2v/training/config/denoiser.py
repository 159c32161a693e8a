"""Config schema for denoiser training."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Discriminator, Field, Tag, ValidationInfo

from demo_t2v.config import Aliases, StrictConfig
from demo_t2v.config.field_types import ExpandedPath, Interval, OptionalPath
from demo_t2v.core.limits import (
    MAX_CLIP_FRAMES,
    MAX_CLIPS,
    MAX_INFERENCE_STEPS,
    MAX_LORA_RANK,
    MAX_RESOLUTION,
    MAX_SCALE,
)
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.models.lora_targets import LoraTarget
from demo_t2v.training.config.base import TrainConfig
from demo_t2v.training.config.datasets import AnyDataset, OneOrMoreDatasets
from demo_t2v.training.config.derived import ACCEPTS_AUTO


class PromptSource(StrEnum):
    """A value of `preview_prompts`. A `Literal` would make its overrides text, not lists."""

    CAPTIONS = "captions"


class LoraTrainingOptions(StrictConfig):
    """Options for training a LoRA (arXiv 2106.09685) on a frozen base model."""

    target: LoraTarget = "motion"
    """Layers to adapt. `motion` covers the motion transformers and the motion encoder, `all` adds
    the other transformers, and `network` covers every UNet layer."""
    rank: Annotated[int, Field(ge=1, le=MAX_LORA_RANK)] = 8
    """LoRA rank."""
    alpha: Annotated[float, Field(gt=0)] | None = None
    """LoRA alpha. The update is scaled by `alpha / rank`. Defaults to `rank`."""
    pretrained: OptionalPath = None
    """A LoRA to start from, with the same target, rank and alpha."""


class DistillationOptions(StrictConfig):
    """Options for distilling the frozen `base` model into a few-step model that needs no CFG.

    Two top-level config keys also affect distillation: `num_inference_steps` sets the distilled
    model's step count, and `video_motion_weight` sets the weight of the motion loss on real clips.
    """

    highest_noise_level: Annotated[float, Field(gt=0, le=1)] = 0.8
    """Noise level of the first step, as a fraction of the training timesteps.

    Latents above this level are effectively pure noise."""
    solver_steps: Annotated[int, Field(ge=1, le=MAX_INFERENCE_STEPS)] = 3
    """DPM-Solver++ steps of the teacher per distilled step."""
    guidance_scale: Annotated[float, Field(ge=0, le=MAX_SCALE)] | None = None
    """CFG scale of the teacher. Defaults to the teacher's own."""
    p_real: Annotated[float, Field(ge=0, le=1)] = 0.5
    """Probability that the input is the noised real clip instead of the distilled model's own
    trajectory (arXiv 2406.06890)."""
    p_other_motion: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Probability of using another clip's motion prompt."""
    p_motion_strength: Annotated[float, Field(ge=0, le=1)] = 0.3
    """Probability that a batch uses a random motion strength instead of 1."""
    motion_strength: tuple[Annotated[float, Field(ge=0)], Annotated[float, Field(ge=0)]] = (
        0.5,
        1.5,
    )
    """Range of the random motion strength."""


def _default_to_base(folder: Any, info: ValidationInfo) -> Any:
    if folder is None and info.data.get("base") is None:
        raise ValueError("This key is required unless `base` is set.")
    return info.data["base"] if folder is None else folder


PathDefaultingToBase = Annotated[ExpandedPath, BeforeValidator(_default_to_base)]


def _check_lora(
    lora: LoraTrainingOptions | None, info: ValidationInfo
) -> LoraTrainingOptions | None:
    if lora is not None:
        if info.data.get("base") is None:
            raise ValueError("LoRA training requires a pretrained model. Set `base` to that model.")
        for key in ("freeze_unet", "stop_grad_index", "pretrained_motion_encoder"):
            if info.data.get(key):
                raise ValueError(
                    f"LoRA training keeps the base model frozen and does not support `{key}`. "
                    "Remove it from the config."
                )
    return lora


def _check_distillation(
    distillation: DistillationOptions | None, info: ValidationInfo
) -> DistillationOptions | None:
    if distillation is not None:
        if info.data.get("base") is None:
            raise ValueError("Distillation requires a teacher model. Set `base` to that model.")
        for key in (
            "freeze_unet",
            "stop_grad_index",
            "stills",
            "frame_interval",
            "min_snr_gamma",
            "pretrained_motion_encoder",
            "p_motion_off",
            "p_distractor",
            "p_pure_noise",
            "parallel_threads",
        ):
            if info.data.get(key):
                raise ValueError(
                    f"Distillation does not support `{key}`. Remove it from the config."
                )
    return distillation


class DenoiserTrainConfig(TrainConfig):
    """Config for training the UNet.

    A full recipe trains an image denoiser (`temporal: false` in `model`), then the base video
    model (`motion: false`), and finally DEMO. Each model is initialized from the one before it.
    """

    task: Literal["denoiser"]
    base: OptionalPath = None
    """Model to start from, as for `--model`. If unset, the UNet is initialized randomly."""
    autoencoder: PathDefaultingToBase = Field(None, validate_default=True)
    """Model or single component that provides the VAE. Defaults to `base`."""
    clip: PathDefaultingToBase = Field(None, validate_default=True)
    """Model or single component that provides `tokenizer`, `content_encoder` and, for the
    regularization loss, `clip`. Defaults to `base`."""
    pretrained_motion_encoder: OptionalPath = None
    """Folder with the initial `motion_encoder`. Defaults to the motion encoder of `base`, or else
    the content encoder."""
    train_dataset: OneOrMoreDatasets
    """Training data."""
    latents: OptionalPath = None
    """Folder for the feature cache. Cached clips are the same in every epoch; uncached clips are
    resampled.

    Each of several datasets gets a subfolder."""
    fused_kernels: bool = False
    """Use Triton kernels on NVIDIA GPUs, except in a UNet that FSDP or ZeRO-3 shards. Their
    backward passes are untested on a GPU."""
    encode_in_step: bool = False
    """Run the VAE on each micro-batch instead of in the data loader. Not with `latents`."""
    sample_latents: bool = False
    """Sample from the VAE's posterior, as the official code does, instead of using its mean."""
    encode_text: bool = False
    """Also cache the content embeddings, which needs much more disk space.

    This removes the content encoder from the training step."""
    parallel_threads: bool = False
    """Split the batch among up to four CPU threads: faster for small UNets, but not exactly
    reproducible with dropout.

    Has no effect on a GPU, with DeepSpeed or with several processes."""
    stills: bool = False
    """Train on one random frame per clip, to initialize a video model.

    Stable Diffusion initialized ModelScopeT2V in the same way. With `frame_embedding` in `model`,
    the UNet also receives the frame index and learns what a clip shows at each point in time."""
    frame_interval: Annotated[int, Field(ge=2, le=MAX_CLIP_FRAMES)] | None = None
    """Train on every n-th frame, from a random offset.

    More clips then fit into a step, and a UNet with `frame_embedding` learns trajectories
    faster."""
    prediction_type: Literal["epsilon", "v_prediction", "sample"] | None = None
    """Prediction target. Default: from `base`, or `v_prediction`. The `euler_a` scheduler does not
    support `sample`.

    `sample` predicts the clean latents, so a narrow UNet does not have to carry the noise through
    its layers (arXiv 2511.13720)."""
    beta_end: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Final beta of the noise schedule. Default: from `base`, or 0.012.

    Small latents with many similar frames need more noise, or else the motion is visible at almost
    every timestep and is not learned from the caption (arXiv 2301.11093)."""
    timestep_shift: Annotated[float, Field(ge=1)] = 1.0
    """Values above 1 favor the high-noise timesteps, which determine the motion (arXiv 2403.03206,
    eq. 23).

    A UNet pretrained on still frames has already learned the low-noise timesteps."""
    negative_prompt: str | None = None
    """The unconditional prompt, and the saved model's default negative prompt. Default: from
    `base`, or empty."""
    p_zero: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Probability of replacing the content prompt with the unconditional prompt."""
    p_zero_motion: Annotated[float, Field(ge=0, le=1)] | None = None
    """Probability of dropping the motion prompt independently. If unset, both prompts are dropped
    together.

    The official training code uses 0."""
    p_zero_both: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Additional probability of dropping both prompts."""
    p_motion_phrase: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability that the motion prompt names only the action. Synthetic datasets only.

    The motion prompt is then one phrase per clip for `sprites` and a per-frame timeline for
    `toys`."""
    p_separate_prompts: Annotated[float, Field(ge=0, le=1)] = 0.5
    """Probability of using a clip's `content` and `motion` captions, if it has them, instead of the
    full caption for both encoders.

    Without such samples, a model ignores separate motion prompts. Applies only to a model with a
    motion branch."""
    p_motion_off: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability of skipping the motion branch, which keeps `motion_strength=0` usable after a
    full fine-tune.

    Samples with a timeline never skip the branch. Not supported with `distillation`."""
    p_distractor: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability of blending another clip into the input. Only for `toys` with `decomposed` and
    `small_pictures`.

    The other clip shows the same character. This teaches the model to remove ghosting."""
    p_pure_noise: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability of training on pure noise. Same requirements as `p_distractor`.

    This matches the first sampling step, and teaches the model to follow its prompts. Takes
    precedence over `p_distractor`."""
    noise_strength: Annotated[float, Field(ge=0)] = 0.0
    """Strength of the offset noise, which is shared by all pixels of a frame."""
    min_snr_gamma: Annotated[float, Field(gt=0)] | None = None
    """Gamma of min-SNR loss weighting (arXiv 2303.09556), typically 5."""
    freeze_unet: bool = False
    """Freeze the UNet except for its motion transformers."""
    stop_grad_index: Annotated[int, Field(ge=0)] = 0
    """Index of the first trainable layer of the motion encoder. Values above 0 also freeze its
    embeddings and final layer norm."""
    lora: Annotated[LoraTrainingOptions | None, AfterValidator(_check_lora)] = None
    """Train a LoRA instead of the full model; see below."""
    distillation: Annotated[DistillationOptions | None, AfterValidator(_check_distillation)] = None
    """Distill `base` into a few-step model without CFG; see below. With `lora`, the target must be
    `network`."""
    motion_lr: Annotated[float, Field(gt=0)] | None = None
    """Learning rate of the motion encoder, which `lora.target: network` freezes. Defaults to
    `lr`."""
    video_motion_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the video-motion loss (arXiv 2410.24219, eq. 10). This loss and the next two need a
    motion branch."""
    text_motion_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the text-motion loss; 0 for a LoRA from `--clips`."""
    regularization_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the regularization loss; 0 for a LoRA from `--clips`."""
    video_motion_space: Literal["x0", "eps"] | None = None
    """Compute the video-motion loss on clean latents (paper) or on noise (official code). Default:
    `eps` for epsilon prediction, or else `x0`.

    `x0` amplifies the errors of a model that predicts noise."""
    flow: Literal["lucas_kanade", "raft"] = "lucas_kanade"
    """Optical flow estimator: Lucas-Kanade, which needs no weights, or RAFT-small."""
    flow_resolution: Annotated[int, Field(ge=8, le=MAX_RESOLUTION)] = 32
    """Resolution at which the text-motion loss compares flows. The official code uses 128."""
    flow_downscale: Annotated[int, Field(ge=1, le=MAX_RESOLUTION)] = 1
    """Shrink the real frames by this factor to estimate their optical flow faster."""
    raft_weights: OptionalPath = None
    """torchvision weights for `flow: raft`. By default, RAFT-small is downloaded to the torch.hub
    cache."""
    validation_clips: Annotated[int, Field(ge=0, le=MAX_CLIPS)] = 0
    """Clips to hold out for `validation_loss`, which uses fixed noise and timesteps."""
    preview_prompts: Annotated[
        Annotated[tuple[str, ...], Tag("list")] | Annotated[PromptSource, Tag("word")],
        Discriminator(lambda value: "word" if value == PromptSource.CAPTIONS else "list"),
    ] = ()
    """Prompts for the preview videos in `log_dir/samples` and TensorBoard. `captions` uses the
    first two captions of a `folder` or `webvid` dataset."""
    preview_interval: Annotated[int, Field(ge=1), ACCEPTS_AUTO] = 500
    """Steps between previews, which wait for the next logging step. `auto` is about half of
    `num_steps`."""
    num_inference_steps: Annotated[
        Annotated[int, Field(ge=1, le=MAX_INFERENCE_STEPS)] | None, Aliases("ddim_timesteps")
    ] = None
    """Denoising steps of the saved model. Default: from `base`, or 20."""
    guidance_scale: Annotated[
        Annotated[float, Field(ge=0, le=MAX_SCALE)] | None, Aliases("guide_scale")
    ] = None
    """CFG scale of the saved model. Default: from `base`, or 4."""
    guidance_interval: Interval | None = None
    """Noise levels at which the saved model applies CFG (arXiv 2404.07724). Default: from `base`,
    or all."""

    @property
    def datasets(self) -> tuple[AnyDataset, ...]:
        """The datasets in `train_dataset`, as a tuple."""
        datasets = self.train_dataset
        return datasets if isinstance(datasets, tuple) else (datasets,)

    def split_by_dataset(self) -> list[Self]:
        """Return one config per dataset, each pointing to that dataset's feature cache folder."""
        configs = []
        for number, dataset in enumerate(self.datasets, start=1):
            latents = self.latents
            if latents is not None and len(self.datasets) > 1:
                latents /= str(number)
            configs.append(self.model_copy(update={"train_dataset": dataset, "latents": latents}))
        return configs

    def compute_dropout_fractions(self) -> tuple[float, float, float]:
        """Return the fraction of samples affected by each kind of prompt dropout.

        The three values are, in order, the fractions of samples that lose only the content prompt,
        only the motion prompt, and both prompts.
        """
        content, motion, both = self.p_zero, self.p_zero_motion, self.p_zero_both
        if motion is None:
            return 0.0, 0.0, 1 - (1 - content) * (1 - both)
        others = 1 - both
        return (
            others * content * (1 - motion),
            others * (1 - content) * motion,
            both + others * content * motion,
        )


def build_generate_command(config: DenoiserTrainConfig) -> list[str]:
    """Build the command line that generates a video with the trained model or LoRA."""
    prompt = config.preview_prompts[0] if config.preview_prompts else "PROMPT"
    final = RunFolder(config.log_dir).final.as_posix()
    if config.lora is None or config.base is None or config.distillation is not None:
        return ["demo-t2v", "generate", prompt, "--model", final]
    base = config.base.as_posix()
    return ["demo-t2v", "generate", prompt, "--model", base, "--lora", final]
