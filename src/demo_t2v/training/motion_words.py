"""Learning a motion word: textual inversion (arXiv 2208.01618) of DEMO's motion encoder."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from demo_t2v.conditioning.motion_words import (
    WEIGHT_NAME,
    MotionWordError,
    check_content_prompt,
    check_name,
)
from demo_t2v.config import ConfigError
from demo_t2v.core.atomic_io import path_exists
from demo_t2v.core.devices import process_device, trains_on_cpu
from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import world_size
from demo_t2v.data.clips.whole_clips import read_whole_clip
from demo_t2v.diffusion.noise import shifted_timesteps
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.loaders.motion_token_files import MotionWord, null_state
from demo_t2v.losses.objective import DenoiserBatch, DenoiserOutput, Objective
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.text import TextConditioner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import MotionWordTrainConfig
from demo_t2v.training.data.samples import sample_seed
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.trainer import train

MAX_CLIPS: Final = 8


class WordVectors(nn.Module):
    """The vectors (K, D) of one motion word."""

    def __init__(self, initial: Tensor) -> None:
        super().__init__()
        self.vectors = nn.Parameter(initial)


class MotionWordTask(SimpleTask):
    """Learns a motion word from the latents of N clips, (N, C, F, h, w).

    The loss is DEMO's diffusion loss (arXiv 2410.24219, eq. 2). The content encoder reads the
    content prompt, so that the word need not tell the looks. Raises MotionWordError for a model
    without a motion branch.
    """

    def __init__(
        self, config: MotionWordTrainConfig, pipeline: DemoPipeline, clips: Tensor
    ) -> None:
        encoder = pipeline.motion_encoder
        if encoder is None or not pipeline.unet.config.motion:
            raise MotionWordError(
                "this model has no motion branch to learn a motion word for; use a DEMO model"
            )
        for network in (pipeline.unet, pipeline.content_encoder, encoder):
            network.requires_grad_(False).eval()
        self.config, self.clips, self.unet = config, clips, pipeline.unet
        null_text = pipeline.config.negative_prompt
        states, _ = pipeline.encode_prompt(config.content or null_text)
        self.content = states.content  # (1, L, D)
        self.model = WordVectors(_initial_vectors(pipeline, config))
        self.encode = TextConditioner(
            pipeline.tokenizer,
            pipeline.content_encoder,
            encoder,
            motion_words={config.name: self.model.vectors},
        )
        self.null_state = null_state(self.encode)
        self.motion_ids = self.encode.motion_tokens([f"<{config.name}>"])  # (1, L)
        self.noise_scheduler = make_scheduler("ddpm", pipeline.scheduler.config)
        self.objective = Objective(self.noise_scheduler)

    def batch(self, numbers: range) -> DenoiserBatch:
        """The samples with these numbers; the timesteps of a step are spread evenly."""
        size, count = self.config.batch_size, self.noise_scheduler.config.num_train_timesteps
        noises, draws = [], []
        for number in numbers:
            rng = torch.Generator().manual_seed(sample_seed(self.config.seed, number))
            noises.append(torch.randn(self.clips.shape[1:], generator=rng))
            draws.append((number % size + torch.rand((), generator=rng)) / size)
        # Each clip meets all parts of the noise, also where its number divides the batch size.
        rows = torch.tensor([(number + number // size) % len(self.clips) for number in numbers])
        ids = self.motion_ids.expand(len(rows), -1)
        return DenoiserBatch(
            latents=self.clips[rows],
            noise=torch.stack(noises),
            timesteps=shifted_timesteps(torch.stack(draws), self.config.timestep_shift, count),
            content_ids=ids,
            motion_ids=ids,
            has_motion_prompt=torch.ones(len(rows), dtype=torch.bool),
        )

    def loss(self, batch: DenoiserBatch) -> tuple[Tensor, dict[str, float]]:
        """The diffusion loss of the samples (eq. 2)."""
        noisy = self.noise_scheduler.add_noise(batch.latents, batch.noise, batch.timesteps)
        content = self.content.expand(len(noisy), -1, -1)
        motion = self.encode.motion_states(self.motion_ids).expand(len(noisy), -1, -1)
        prediction = self.unet(noisy, batch.timesteps, content, motion).sample
        return self.objective(batch, noisy, DenoiserOutput(prediction))

    def export(self, folder: Path) -> None:
        """Save the word as `motion_word.safetensors`."""
        folder.mkdir(parents=True, exist_ok=True)
        word = MotionWord(self.config.name, self.model.vectors.detach(), self.null_state)
        word.save(folder / WEIGHT_NAME)


def _initial_vectors(pipeline: DemoPipeline, config: MotionWordTrainConfig) -> Tensor:
    """The vectors (K, D) of the content prompt's first tokens, then the vocabulary's mean.

    So the motion encoder begins with a text of a known kind that has no motion.
    """
    embeddings = pipeline.motion_encoder.embeddings.token_embedding.weight.detach().float().cpu()
    ids = pipeline.tokenizer(config.content or "", add_special_tokens=False).input_ids
    mean = embeddings.mean(dim=0).expand(config.num_vectors, -1)
    return torch.cat([embeddings[ids], mean])[: config.num_vectors].clone()


def learn_motion_word(
    config: MotionWordTrainConfig,
    model: ModelInfo,
    sources: Sequence[Path],
    out: Path,
    overwrite: bool = False,
) -> Iterator[dict[str, float]]:
    """Learn a motion word from one to eight clips and write it to the file `out`.

    Each source is a video file or a folder of frames (`read_whole_clip`). Yields the log lines of
    the training. `config.log_dir` has a folder for each run, which is deleted at the end; a run of
    the same clips, settings and model resumes from it. Raises MotionWordError for a number of
    clips, a name, a content prompt or a model that cannot be, UserError for an existing file
    without `overwrite`, VideoError for a clip that does not decode or is shorter than the model's,
    TrainingStopped after Ctrl-C, ConfigError, also under a launcher of several processes,
    ModelError.
    """
    if world_size() > 1:
        raise ConfigError(f"a motion word is learned in one process, not in {world_size()}")
    check_name(config.name)
    check_content_prompt(config.content or "", [config.name])
    if not 1 <= len(sources) <= MAX_CLIPS:
        raise MotionWordError(f"{len(sources)} clips: give 1 to {MAX_CLIPS}")
    if out.is_dir() or not out.parent.is_dir():
        raise UserError(f"{out}: give the name of a file in an existing folder")
    if path_exists(out) and not overwrite:
        raise UserError(f"{out}: already exists; give --overwrite, or another --out")
    frames, side = model.defaults.frames, model.defaults.side
    clips = [read_whole_clip(source, frames, side) for source in sources]
    pipeline = model.load(process_device(), "float32")
    if not trains_on_cpu():
        pipeline.unet.enable_gradient_checkpointing()
    run = config.log_dir / _run_name(config, model, clips)
    config = config.model_copy(update={"log_dir": run})
    yield from train(MotionWordTask(config, pipeline, _encode_clips(pipeline, clips)), config)
    MotionWord.read(run / "final" / WEIGHT_NAME).save(out)
    shutil.rmtree(run)


def _run_name(
    config: MotionWordTrainConfig, model: ModelInfo, clips: Sequence[NDArray[np.uint8]]
) -> str:
    """A hash of everything that the result depends on."""
    settings = config.model_dump_json(exclude={"log_dir"})
    combined = hashlib.sha256(f"{model.fingerprint} {settings}".encode())
    for clip in clips:
        combined.update(clip.tobytes())
    return combined.hexdigest()[:16]


@torch.no_grad()
def _encode_clips(pipeline: DemoPipeline, clips: Sequence[NDArray[np.uint8]]) -> Tensor:
    """The latents (N, C, F, h, w) of the clips, on the CPU."""
    device = pipeline.vae.device
    vae, videos = pipeline.vae, (torch.tensor(clip[None], device=device) for clip in clips)
    return torch.cat([encode_clips(vae, video) for video in videos]).cpu()
