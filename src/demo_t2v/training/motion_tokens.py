"""Learn a motion token by textual inversion (arXiv 2208.01618) in DEMO's motion encoder."""

from __future__ import annotations

import hashlib
import math
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from demo_t2v.conditioning.motion_tokens import (
    MOTION_TOKEN_WEIGHTS,
    check_content_prompt,
    check_token_name,
)
from demo_t2v.core.devices import get_process_device, is_cpu_training
from demo_t2v.core.errors import ConfigError, MotionTokenError, UserError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.path_checks import path_exists
from demo_t2v.core.run_folder import (
    RunFolder,
)
from demo_t2v.data.clips.table_clips import TableClip
from demo_t2v.diffusion.noise import compute_shifted_timesteps
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.loaders.base_model import get_base_model_name
from demo_t2v.loaders.motion_tokens import MotionToken, encode_empty_prompt
from demo_t2v.losses.objective import DenoiserBatch, DenoiserOutput, Objective
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.text import TextConditioner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import MotionTokenTrainConfig
from demo_t2v.training.data.samples import derive_sample_seed
from demo_t2v.training.motion_clips import read_motion_clip
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.trainer import train
from demo_t2v.weights.model import ModelInfo

MAX_CLIPS: Final = 8


class MotionTokenEmbeddings(nn.Module):
    """The trainable embeddings (K, D) of one motion token."""

    def __init__(self, initial: Tensor) -> None:
        super().__init__()
        self.vectors = nn.Parameter(initial)


class MotionTokenTask(SimpleTask):
    """Learns a motion token from the latents (N, C, F, h, w) of N clips.

    The loss is DEMO's diffusion loss (arXiv 2410.24219, eq. 2). The content prompt describes the
    appearance, so the token only has to capture the motion. Raises MotionTokenError if the model
    has no motion branch.
    """

    def __init__(
        self, config: MotionTokenTrainConfig, pipeline: DemoPipeline, clips: Tensor
    ) -> None:
        encoder = pipeline.motion_encoder
        if encoder is None or not pipeline.unet.config.motion:
            raise MotionTokenError(
                "This model has no motion branch, so it cannot learn a motion token. Use a DEMO "
                "model."
            )
        for network in (pipeline.unet, pipeline.content_encoder, encoder):
            network.requires_grad_(False).eval()
        self.config, self.clips, self.unet = config, clips, pipeline.unet
        unconditional_prompt = pipeline.config.negative_prompt
        states, _ = pipeline.encode_prompt(config.content or unconditional_prompt)
        self.content = states.content  # (1, L, D)
        self.model = MotionTokenEmbeddings(_init_embeddings(pipeline, config))
        self.encode = TextConditioner(
            pipeline.tokenizer,
            pipeline.content_encoder,
            encoder,
            motion_words={config.name: self.model.vectors},
        )
        self.null_state = encode_empty_prompt(self.encode)
        self.motion_ids = self.encode.tokenize_motion([f"<{config.name}>"])  # (1, L)
        self.noise_scheduler = make_scheduler("ddpm", pipeline.scheduler.config)
        self.objective = Objective(self.noise_scheduler)

    def batch(self, numbers: range) -> DenoiserBatch:
        """Build the batch for the given sample indices.

        Timesteps are drawn by stratified sampling across the samples of each training step.
        """
        size, count = self.config.batch_size, self.noise_scheduler.config.num_train_timesteps
        noises, draws = [], []
        for number in numbers:
            rng = torch.Generator().manual_seed(derive_sample_seed(self.config.seed, number))
            noises.append(torch.randn(self.clips.shape[1:], generator=rng))
            draws.append((number % size + torch.rand((), generator=rng)) / size)
        # Rotate the clip order every step, so that each clip is trained at all noise levels. This
        # requires the stride per step, `size + shift`, to be coprime to the number of clips.
        total = len(self.clips)
        shift = next(n for n in range(1, total + 1) if math.gcd(size + n, total) == 1)
        rows = torch.tensor([(number + number // size * shift) % total for number in numbers])
        ids = self.motion_ids.expand(len(rows), -1)
        return DenoiserBatch(
            latents=self.clips[rows],
            noise=torch.stack(noises),
            timesteps=compute_shifted_timesteps(
                torch.stack(draws), self.config.timestep_shift, count
            ),
            content_ids=ids,
            motion_ids=ids,
            has_motion_prompt=torch.ones(len(rows), dtype=torch.bool),
        )

    def loss(self, batch: DenoiserBatch) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute the diffusion loss (eq. 2)."""
        noisy = self.noise_scheduler.add_noise(batch.latents, batch.noise, batch.timesteps)
        content = self.content.expand(len(noisy), -1, -1)
        motion = self.encode.encode_motion_ids(self.motion_ids).expand(len(noisy), -1, -1)
        prediction = self.unet(noisy, batch.timesteps, content, motion).sample
        return self.objective(batch, noisy, DenoiserOutput(prediction))

    def export(self, folder: Path) -> None:
        """Save the token as `motion_word.safetensors`."""
        folder.mkdir(parents=True, exist_ok=True)
        word = MotionToken(
            self.config.name,
            self.model.vectors.detach(),
            self.null_state,
            get_base_model_name(self.unet),
        )
        word.save(folder / MOTION_TOKEN_WEIGHTS)


def _init_embeddings(pipeline: DemoPipeline, config: MotionTokenTrainConfig) -> Tensor:
    """Initialize the token's embeddings (K, D) from the tokens of the content prompt.

    If the prompt has fewer than K tokens, the rest are set to the vocabulary's mean embedding. With
    this initialization, the motion encoder's input starts out as in-distribution text that does not
    describe any motion.
    """
    embeddings = pipeline.motion_encoder.embeddings.token_embedding.weight.detach().float().cpu()
    ids = pipeline.tokenizer(config.content or "", add_special_tokens=False).input_ids
    mean = embeddings.mean(dim=0).expand(config.num_vectors, -1)
    return torch.cat([embeddings[ids], mean])[: config.num_vectors].clone()


def learn_motion_token(
    config: MotionTokenTrainConfig,
    model: ModelInfo,
    sources: Sequence[TableClip],
    out: Path,
    overwrite: bool = False,
) -> Iterator[dict[str, float]]:
    """Learn a motion token from up to eight clips and save it to `out`.

    Each run uses a subfolder of `config.log_dir` that is deleted on success. An interrupted run
    resumes if the clips, settings and model are unchanged.

    Args:
        config: Training options, including the token's name.
        model: The DEMO model to learn the token for.
        sources: Between one and eight clips (see `read_motion_clip`).
        out: Output file.
        overwrite: Replace `out` if it exists.

    Yields:
        Training log records.

    Raises:
        MotionTokenError: If the number of clips, the name, the content prompt or the model is
            invalid.
        UserError: If `out` exists and `overwrite` is False.
        VideoError: If a clip cannot be decoded or has fewer frames than the model generates.
        TrainingStopped: If the run is interrupted.
        ConfigError: If the config is invalid or several processes were launched.
        ModelError: If the model cannot be loaded.
    """
    if get_world_size() > 1:
        raise ConfigError(
            f"Learning a motion token requires a single process, but {get_world_size()} were "
            "launched. Run the command without a launcher."
        )
    check_token_name(config.name)
    check_content_prompt(config.content or "", [config.name])
    if not 1 <= len(sources) <= MAX_CLIPS:
        raise MotionTokenError(f"Expected 1 to {MAX_CLIPS} clips, but got {len(sources)}.")
    if out.is_dir() or not out.parent.is_dir():
        raise UserError(f"Cannot write to {out}. Pass a file name in an existing folder.")
    if path_exists(out) and not overwrite:
        raise UserError(f"{out} already exists. Pass --overwrite or choose a different --out.")
    frames, side = model.defaults.frames, model.defaults.side
    clips = [read_motion_clip(source, frames, side) for source in sources]
    pipeline = model.load(get_process_device(), "float32")
    if not is_cpu_training():
        pipeline.unet.enable_gradient_checkpointing()
    run = config.log_dir / _compute_run_name(config, model, clips)
    config = config.model_copy(update={"log_dir": run})
    yield from train(MotionTokenTask(config, pipeline, _encode_clips(pipeline, clips)), config)
    MotionToken.read(RunFolder(run).final / MOTION_TOKEN_WEIGHTS).save(out)
    shutil.rmtree(run)


def has_interrupted_run(
    config: MotionTokenTrainConfig, model: ModelInfo, sources: Sequence[TableClip]
) -> bool:
    """Return True if `learn_motion_token` would resume an earlier run with these arguments."""
    if not 1 <= len(sources) <= MAX_CLIPS or not any(config.log_dir.glob("*")):
        return False
    frames, side = model.defaults.frames, model.defaults.side
    clips = [read_motion_clip(source, frames, side) for source in sources]
    return (config.log_dir / _compute_run_name(config, model, clips)).is_dir()


def _compute_run_name(
    config: MotionTokenTrainConfig, model: ModelInfo, clips: Sequence[NDArray[np.uint8]]
) -> str:
    """Derive a run name from a hash of the settings, the model and the clips."""
    # Omit `stall_timeout` and an empty `optimizer_args`, so that runs started before these keys
    # were added keep their names.
    unused = set() if config.optimizer_args else {"optimizer_args"}
    settings = config.model_dump_json(exclude={"log_dir", "stall_timeout", *unused})
    combined = hashlib.sha256(f"{model.fingerprint} {settings}".encode())
    for clip in clips:
        combined.update(clip.tobytes())
    return combined.hexdigest()[:16]


@torch.no_grad()
def _encode_clips(pipeline: DemoPipeline, clips: Sequence[NDArray[np.uint8]]) -> Tensor:
    """Encode the clips and return their latents (N, C, F, h, w) on the CPU."""
    device = pipeline.vae.device
    vae, videos = pipeline.vae, (torch.tensor(clip[None], device=device) for clip in clips)
    return torch.cat([encode_clips(vae, video) for video in videos]).cpu()
