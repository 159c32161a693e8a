"""Configuration of the encoders' trainings: autoencoder, CLIP, motion encoder, motion word."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, ValidationInfo

from demo_t2v.config.yaml_text import ExpandedPath, OptionalPath
from demo_t2v.synthetic import World
from demo_t2v.training.config.base import TrainConfig


class SyntheticTrainConfig(TrainConfig):
    """A training on clips that are drawn while it runs."""

    world: World = "sprites"
    """The world of the clips: things that move, or animated figures."""


class AutoencoderTrainConfig(SyntheticTrainConfig):
    """Stage 1: frames to latents and back."""

    task: Literal["autoencoder"]
    kl_weight: Annotated[float, Field(ge=0)] = 1e-5
    """Weight of the KL divergence in the loss."""
    crop: Annotated[int, Field(ge=8)] | None = None
    """Side in pixels of the squares about the thing that the first steps train on, for speed."""
    crop_steps: Annotated[int, Field(ge=0)] = 0
    """Number of first steps that train on `crop`."""


def _check_teacher(teacher: Path | None, info: ValidationInfo) -> Path | None:
    toys = info.data.get("world") == "toys"
    if teacher is None and not toys:
        raise ValueError("is missing: the folder of a trained autoencoder")
    if teacher is not None and toys:
        raise ValueError("the latents of the world toys are small pictures: leave it out")
    return teacher


class LargerAutoencoderTrainConfig(SyntheticTrainConfig):
    """An autoencoder with given latents: in the sprite world, those of a trained one for smaller
    frames, its teacher; in `toys`, small pictures.
    """

    task: Literal["student"]
    teacher: Annotated[OptionalPath, AfterValidator(_check_teacher)] = Field(
        None, validate_default=True
    )
    """A model with the trained autoencoder (`vae`), or the autoencoder alone; `sample_size` is the
    side of its frames. None in the world `toys`."""
    base: OptionalPath = None
    """A folder with such an autoencoder to continue from; None: a new one, which starts from the
    teacher's tensors where names and shapes agree."""
    train: Literal["decoder", "encoder"]
    """The half that is trained; the other one is frozen."""
    latent_noise: Annotated[float, Field(ge=0)] = 0.15
    """Largest noise on the decoder's latents, in standard deviations of the latents."""
    thing_weight: Annotated[float, Field(ge=1)] = 5.0
    """Weight of the thing's pixels in the decoder's loss; the background's is 1."""
    crop: Annotated[int, Field(ge=8)] | None = None
    """Side in pixels of the windows about the thing on which the decoder's first steps train, for
    speed; a multiple of the pixels of one latent."""
    crop_steps: Annotated[int, Field(ge=0)] = 0
    """Number of first steps that train on `crop`."""


class DecoderTrainConfig(TrainConfig):
    """The decoder of a trained model of the world `toys`, for latents that its denoiser makes."""

    task: Literal["decoder"]
    base: ExpandedPath
    """The trained model. `resolution` is that of its videos."""
    thing_weight: Annotated[float, Field(ge=1)] = 3.0
    """Weight of the figure's pixels in the loss; the scene's is 1."""


class ClipTrainConfig(SyntheticTrainConfig):
    """Stage 2: contrastive training on captions and still frames."""

    task: Literal["clip"]
    vocab_size: Annotated[int, Field(ge=300)] = 700
    """Number of tokens of a new tokenizer."""
    text: OptionalPath = None
    """A folder with a trained `tokenizer` and `content_encoder`; then only the image tower is
    trained."""


class MotionEncoderTrainConfig(SyntheticTrainConfig):
    """The start of the motion encoder: it predicts small clips from their captions."""

    task: Literal["motion_encoder"]
    clip: OptionalPath = None
    """Folder of a trained CLIP, for its `tokenizer` and the sizes of its `content_encoder`, which
    `model` changes. None: a new tokenizer, and an encoder of the sizes in `model`, which both
    branches start from."""
    vocab_size: Annotated[int, Field(ge=300)] = 700
    """Number of tokens of a new tokenizer."""


class MotionWordTrainConfig(TrainConfig):
    """Learns the vectors of a motion word; all networks are frozen.

    The defaults are those of `demo-t2v learn-motion`, chosen on the built-in model.
    """

    name: str
    """The word is written `<name>`."""
    content: str | None = None
    """Content prompt of the clips, without a motion; None: the null text."""
    num_vectors: Annotated[int, Field(ge=1, le=16)] = 8
    """Number of token vectors that the word stands for."""
    timestep_shift: Annotated[float, Field(ge=1)] = 4.0
    """Above 1, noisy timesteps are drawn more often (arXiv 2403.03206, eq. 23): at these only the
    motion prompt tells the motion."""
    num_steps: Annotated[int, Field(ge=1)] = 100
    batch_size: Annotated[int, Field(ge=1)] = 4
    lr: Annotated[float, Field(gt=0)] = 5e-3
    warmup_steps: Annotated[int, Field(ge=0)] = 10
    weight_decay: Annotated[float, Field(ge=0)] = 0.0
    ema_decay: Annotated[float, Field(ge=0, lt=1)] | None = None
    log_interval: Annotated[int, Field(ge=1)] = 5
    save_ckp_interval: Annotated[int, Field(ge=1)] = 25
    keep_last: Annotated[int, Field(ge=1)] = 1
