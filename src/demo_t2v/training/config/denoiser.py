"""Configuration of the denoiser's training."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo

from demo_t2v.config import Aliases, StrictConfig
from demo_t2v.config.values import Interval
from demo_t2v.config.yaml_text import ExpandedPath, OptionalPath
from demo_t2v.models.lora_targets import LoraTarget
from demo_t2v.training.config.base import TrainConfig
from demo_t2v.training.config.datasets import AnyDataset, OneOrMoreDatasets


class Lora(StrictConfig):
    """A LoRA adapter (arXiv 2106.09685), trained on a frozen base."""

    target: LoraTarget = "motion"
    """Adapted layers: `motion` the motion transformers and the motion encoder, `all` also the other
    transformers, `network` all layers of the denoiser."""
    rank: Annotated[int, Field(ge=1)] = 8
    """Rank of the adapter's matrices."""
    alpha: Annotated[float, Field(gt=0)] | None = None
    """The adapter's update is scaled by `alpha` / `rank`; None: by 1."""
    pretrained: OptionalPath = None
    """A finished adapter to start from, with the same layers, rank and alpha; None: no change."""


class Distillation(StrictConfig):
    """A student of a few steps without guidance, which learns from the frozen `base`.

    The configuration's `num_inference_steps` are the student's steps, and its
    `video_motion_weight` weighs the motion of real clips.
    """

    highest_noise_level: Annotated[float, Field(gt=0, le=1)] = 0.8
    """Noise level of the first step, as a fraction of the training's timesteps: above it latents
    are noise alone."""
    solver_steps: Annotated[int, Field(ge=1)] = 3
    """Steps of the teacher for one step of the student, by DPM-Solver++."""
    guidance_scale: Annotated[float, Field(ge=0)] | None = None
    """Guidance scale of the teacher; None: its default."""
    p_real: Annotated[float, Field(ge=0, le=1)] = 0.5
    """Probability that a clip's noisy latents are the real clip's at every step. Otherwise they are
    those that the student's own steps lead to, from noise alone (mixed trajectory distillation,
    arXiv 2406.06890)."""
    p_other_motion: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Probability that the motion prompt is another clip's caption."""
    p_motion_strength: Annotated[float, Field(ge=0, le=1)] = 0.3
    """Probability that a batch has a motion strength other than 1."""
    motion_strength: tuple[Annotated[float, Field(ge=0)], Annotated[float, Field(ge=0)]] = (
        0.5,
        1.5,
    )
    """Lowest and highest of these motion strengths."""


def _check_p_zero_content(p: float | None, info: ValidationInfo) -> float | None:
    if p is not None and info.data.get("p_zero_both"):
        raise ValueError("is a key of another version than p_zero_both; leave one of them out")
    return p


def _take_base(folder: Any, info: ValidationInfo) -> Any:
    if folder is None and info.data.get("base") is None:
        raise ValueError("is missing; give it, or a base that has it")
    return info.data["base"] if folder is None else folder


NetworksOfBase = Annotated[ExpandedPath, BeforeValidator(_take_base)]


def _check_lora(lora: Lora | None, info: ValidationInfo) -> Lora | None:
    if lora is not None:
        if info.data.get("base") is None:
            raise ValueError("needs a trained denoiser to adapt: give base")
        for key in ("freeze_unet", "stop_grad_index", "pretrained_motion_encoder"):
            if info.data.get(key):
                raise ValueError(f"adapts the frozen networks of the base: leave out {key}")
    return lora


def _check_distillation(student: Distillation | None, info: ValidationInfo) -> Distillation | None:
    if student is not None:
        if info.data.get("base") is None:
            raise ValueError("needs a trained model to learn from: give base")
        for key in (
            "freeze_unet",
            "stop_grad_index",
            "stills",
            "frame_interval",
            "min_snr_gamma",
            "pretrained_motion_encoder",
        ):
            if info.data.get(key):
                raise ValueError(f"trains the denoiser of the base alone: leave out {key}")
    return student


class DenoiserTrainConfig(TrainConfig):
    """Stages 3 to 5: an image denoiser (`temporal: false` in `model`), the base denoiser
    (`motion: false`), then DEMO, each on top of the one before.
    """

    task: Literal["denoiser"]
    base: OptionalPath = None
    """A trained denoiser to start from; None: random weights. `base`, `autoencoder` and `clip` are
    folders, or models as for `--model`. The last two may hold just that component."""
    autoencoder: NetworksOfBase = Field(None, validate_default=True)
    """Folder of a trained autoencoder (`vae`); None: `base`."""
    clip: NetworksOfBase = Field(None, validate_default=True)
    """Folder of a trained CLIP (`tokenizer`, `content_encoder`; `clip` for regularization); None:
    `base`."""
    pretrained_motion_encoder: OptionalPath = None
    """A folder whose `motion_encoder` is the start; None: that of `base`, or, where it has none,
    the `content_encoder` of `clip`."""
    train_dataset: OneOrMoreDatasets
    """The captioned clips: a data set, or a list of several."""
    latents: OptionalPath = None
    """Folder of the feature cache: one clip per video, and a folder for each data set of a list.
    None: every clip is encoded when it is used, and each epoch cuts new clips from the videos."""
    encode_in_step: bool = False
    """Encode the frames of a micro-batch to latents in the training step, as one batch, rather than
    clip by clip where the samples are made: for a GPU, which data workers cannot use."""
    encode_text: bool = False
    """Cache the content encoder's states too: large files, but no text encoder in the step."""
    stills: bool = False
    """Train on one random frame of every clip: an image denoiser is the first stage, as Stable
    Diffusion was for ModelScopeT2V. With `frame_embedding` in `model` it knows the frame's index,
    and so learns what a caption's clip shows at which time."""
    frame_interval: Annotated[int, Field(ge=2)] | None = None
    """Train on every n-th frame, from a random one on; None: on all. A step then sees more clips,
    and a network with `frame_embedding` learns sooner where things go."""
    prediction_type: Literal["epsilon", "v_prediction"] | None = None
    """None: that of `base`; without a base v_prediction."""
    beta_end: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Last beta of the noise schedule; None: that of `base`, without a base 0.012. Small latents
    with many similar frames need more noise: otherwise a clip's motion is visible at nearly every
    timestep and is not learned from the caption (arXiv 2301.11093)."""
    timestep_shift: Annotated[float, Field(ge=1)] = 1.0
    """Above 1, noisy timesteps are drawn more often (arXiv 2403.03206, eq. 23). They decide the
    motion; a network that started from stills has learned the rest already."""
    negative_prompt: str | None = None
    """The null text: it replaces dropped prompts (classifier-free guidance) and is the default
    negative prompt of the saved pipeline. None: that of `base`, without a base the empty text."""
    p_zero: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Probability that a sample's content prompt is the null text."""
    p_zero_motion: Annotated[float, Field(ge=0, le=1)] | None = None
    """The same for the motion prompt, drawn independently; 0 never drops it, as in the published
    training. None: both prompts are dropped in the same samples."""
    p_zero_both: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability that both prompts are the null text, in addition to these."""
    p_zero_content: Annotated[
        Annotated[float, Field(ge=0, le=1)] | None, AfterValidator(_check_p_zero_content)
    ] = None
    """With this key the three are read as in the first version: `p_zero` is the probability that
    both prompts are the null text, `p_zero_content` and `p_zero_motion` (there 0 by default) that
    one of them is in the other samples."""
    p_motion_phrase: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability that the motion prompt is only what happens, without the background: in the
    sprite world a phrase, in `toys` a text for each frame, as of a timeline."""
    p_motion_off: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability that a sample skips the motion transformers. This keeps the model usable with
    `motion_strength=0` when the whole UNet is fine-tuned."""
    noise_strength: Annotated[float, Field(ge=0)] = 0.0
    """Strength of the noise that all pixels of a frame share, added to that of each pixel."""
    min_snr_gamma: Annotated[float, Field(gt=0)] | None = None
    """Weigh timesteps by min-SNR (arXiv 2303.09556; usually 5); None: equal weights."""
    freeze_unet: bool = False
    """Of the denoiser train only the motion transformers."""
    stop_grad_index: Annotated[int, Field(ge=0)] = 0
    """The first layer of the motion encoder that is trained; from 1 on, its embeddings and its
    final layer norm are frozen."""
    lora: Annotated[Lora | None, AfterValidator(_check_lora)] = None
    """Train only an adapter: `final/` then holds the adapter's file instead of a model."""
    distillation: Annotated[Distillation | None, AfterValidator(_check_distillation)] = None
    """Train a student that needs a few steps and no guidance, rather than a denoiser. With `lora`
    it is an adapter of the target `network`."""
    motion_lr: Annotated[float, Field(gt=0)] | None = None
    """Learning rate of the motion encoder; None: the same as `lr`."""
    video_motion_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the video-motion loss (arXiv 2410.24219, eq. 10). A stage without motion
    transformers ignores this weight and the next two."""
    text_motion_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the text-motion loss, which uses the optical flow of the real clips."""
    regularization_weight: Annotated[float, Field(ge=0)] = 0.1
    """Weight of the regularization, which uses the middle frames' embeddings by the image tower in
    `clip`."""
    video_motion_space: Literal["x0", "eps"] | None = None
    """Compare clean latents, as in the paper, or noise, as in the published code. None: noise for a
    model that predicts it, since an error in its clean latents would count hundreds of times."""
    flow: Literal["lucas_kanade", "raft"] = "lucas_kanade"
    """Estimator of optical flow: Lucas and Kanade, without weights, or RAFT-small."""
    raft_weights: OptionalPath = None
    """A file with RAFT-small's weights; None: torchvision's, downloaded once."""
    validation_clips: Annotated[int, Field(ge=0)] = 0
    """Number of clips to hold out: they are not trained on, and each log line has their loss as
    `validation_loss`, always at the same noise and timesteps."""
    preview_prompts: tuple[str, ...] = ()
    """Prompts of the sample videos, in `samples` in `log_dir` and on TensorBoard: before the first
    step, on the way, and of the trained model, each with the motion branch on and off."""
    preview_interval: Annotated[int, Field(ge=1)] = 500
    """Steps between sample videos, which are made with the next log line."""
    num_inference_steps: Annotated[
        Annotated[int, Field(ge=1, le=1000)] | None, Aliases("ddim_timesteps")
    ] = None
    """Denoising steps that the saved pipeline uses by default; None: the base's, or 20."""
    guidance_scale: Annotated[Annotated[float, Field(ge=0)] | None, Aliases("guide_scale")] = None
    """Guidance scale that the saved pipeline uses by default; None: the base's, or 4."""
    guidance_interval: Interval | None = None
    """Noise levels at which the saved pipeline guides by default (arXiv 2404.07724); None: the
    base's, or all."""

    @property
    def datasets(self) -> tuple[AnyDataset, ...]:
        """The data sets of `train_dataset`."""
        given = self.train_dataset
        return given if isinstance(given, tuple) else (given,)

    def for_each_dataset(self) -> list[Self]:
        """The configuration with each data set alone, and with its folder of the feature cache."""
        configs = []
        for number, dataset in enumerate(self.datasets, start=1):
            latents = self.latents
            if latents is not None and len(self.datasets) > 1:
                latents /= str(number)
            configs.append(self.model_copy(update={"train_dataset": dataset, "latents": latents}))
        return configs

    def drop_probabilities(self) -> tuple[float, float | None, float]:
        """Probabilities to drop the content prompt, the motion prompt and, besides, both. None: the
        motion prompt is dropped where the content prompt is.
        """
        if self.p_zero_content is None:
            return self.p_zero, self.p_zero_motion, self.p_zero_both
        return self.p_zero_content, self.p_zero_motion or 0.0, self.p_zero

    def dropped_prompts(self) -> tuple[float, float, float]:
        """Shares of the samples without the content prompt alone, the motion prompt alone, both."""
        content, motion, both = self.drop_probabilities()
        if motion is None:
            return 0.0, 0.0, 1 - (1 - content) * (1 - both)
        others = 1 - both
        return (
            others * content * (1 - motion),
            others * (1 - content) * motion,
            both + others * content * motion,
        )


def generate_command(config: DenoiserTrainConfig) -> list[str]:
    """The command that makes a video with what a finished training wrote."""
    prompt = config.preview_prompts[0] if config.preview_prompts else "PROMPT"
    final = str(config.log_dir / "final")
    if config.lora is None or config.distillation is not None:
        return ["demo-t2v", "generate", prompt, "--model", final]
    return ["demo-t2v", "generate", prompt, "--model", str(config.base), "--lora", final]
