"""What moves in a video, and what the motion prompt has to do with it.

The attention is that of DEMO's motion transformers to the [eot] token of the motion prompt (arXiv
2410.24219, eq. 3), averaged over layers and timesteps.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from demo_t2v.config import ConfigError
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.data.clips import whole_clips
from demo_t2v.data.clips.whole_clips import Frames, spread_indices
from demo_t2v.data.video import Sampling
from demo_t2v.diffusion.guidance import ContentMotionGuidance, Denoiser
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import check_motion, prompt_arguments
from demo_t2v.inference.runner import OnProgress, Runner
from demo_t2v.loaders.model_folder import ModelError
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.visualization.frame_overlays import enlarged, flow_row, heat_row
from demo_t2v.visualization.grids import labelled_grid

LEVELS: Final = (0.25, 0.5, 0.75)
"""Timesteps at which a given video is noised, as fractions of the noise process."""

COLUMNS: Final = 8
"""Frames in a row of the picture; fewer where the video has fewer."""


@dataclass(frozen=True)
class Explanation:
    """A video of F frames, two or more, and what is known of its motion."""

    frames: Frames
    attention: NDArray[np.float32]
    """(F, h, w) in [0, 1]."""
    difference: NDArray[np.float32]
    """(F, h', w'), at least 0: how much a second motion prompt changes."""
    other_frames: Frames | None
    """The video with the second motion prompt; None where the video was given."""


def check_explainable(
    model: ModelInfo, config: ResolvedConfig, job: Job, against: str | None, given: bool
) -> None:
    """Raise ModelError, ConfigError or MotionPromptError for what cannot be explained.

    `given` says that there is a video already.
    """
    if not model.has_motion:
        raise ModelError(f"{model.name}: has no motion branch, whose attention this shows")
    if config.motion_strength == 0:
        raise ConfigError("motion_strength: 0 switches the motion branch off; give more")
    if config.num_frames < 2:
        raise ConfigError(f"num_frames: should be at least 2, not {config.num_frames}")
    window = config.window_frames or model.defaults.frames
    if given and config.num_frames > window:
        raise ConfigError(f"num_frames: a given video is one window; write at most {window}")
    second = replace(with_motion(job, against), id="--against")
    check_motion([job, second], config, model.speed_calibration)


def read_clip(file: Path, config: ResolvedConfig) -> Frames:
    """A clip of a video file or a folder of pictures, like the model's videos with `fps`.

    A longer video gives a clip at a place that the seed selects, a shorter one repeats frames.
    Raises VideoError.
    """
    sampling = Sampling(config.num_frames, config.fps, config.height, repeat_frames=True)
    rng = np.random.default_rng(config.seed)
    return whole_clips.read_clip(file, sampling, Fraction(config.fps), rng)[0]


def explain_prompt(
    runner: Runner, job: Job, against: str | None, on_progress: OnProgress | None = None
) -> Explanation:
    """Make the job's video, and that of the same prompt and seed with the motion prompt `against`.

    `against` may be a timeline as one text; None is the negative prompt. The difference is that of
    the frames, as a mean over the colours in [0, 1]. Raises the error of a video that fails.
    """
    frames, attention = _make(runner, job, on_progress)
    second, _ = _make(runner, with_motion(job, against), on_progress)
    difference = np.abs(frames.astype(np.float32) - second).mean(axis=-1) / 255
    return Explanation(frames, attention, difference, second)


def explain_video(runner: Runner, frames: Frames, job: Job, against: str | None) -> Explanation:
    """The attention in a given video, (F, H, W, 3), whose prompt is the job's.

    The video's latents are noised to LEVELS, with one forward pass at each. The difference is that
    of the clean latents that the network predicts with either motion prompt, as a mean over the
    channels.
    """
    pipeline = runner.pipeline
    process = NoiseProcess(pipeline.scheduler)
    alphas = pipeline.scheduler.alphas_cumprod
    maps: list[Tensor] = []
    differences = []
    with torch.no_grad():
        latents = _encode(runner, frames)
        generator = torch.Generator("cpu").manual_seed(job.seed)
        noise = torch.randn(latents.shape, generator=generator).to(latents)
        first_denoiser = _denoiser(runner, job, len(frames), maps)
        second_denoiser = _denoiser(runner, with_motion(job, against), len(frames))
        for level in LEVELS:
            timestep = torch.tensor([round(level * (len(alphas) - 1))], device=latents.device)
            alpha_bar = alphas.to(latents)[timestep]
            noisy = alpha_bar.sqrt() * latents + (1 - alpha_bar).sqrt() * noise
            first, second = (
                process.clean_and_noise(denoise(noisy, timestep), noisy, timestep)[0]
                for denoise in (first_denoiser, second_denoiser)
            )
            differences.append((first - second).abs().mean(dim=(0, 1)).cpu())
    attention = torch.cat(maps).mean(dim=0).numpy()
    return Explanation(frames, attention, torch.stack(differences).mean(dim=0).numpy(), None)


def with_motion(job: Job, against: str | None) -> Job:
    """The job with another motion prompt; None is the negative prompt, often empty.

    The negative prompt and an empty one have no speed.
    """
    if against:
        return replace(job, motion=against)
    return replace(job, motion=job.negative_prompt if against is None else against, speed=None)


def draw_explanation(explanation: Explanation, title: str, against: str) -> Image.Image:
    """Rows of frames: the video, its optical flow, the motion attention as a heat map over it, the
    video with the motion prompt `against`, and the difference of the two. `title` stands above.
    """
    frames = explanation.frames
    chosen = spread_indices(len(frames) - 1, min(COLUMNS, len(frames) - 1))
    quoted = f"\N{LEFT DOUBLE QUOTATION MARK}{against}\N{RIGHT DOUBLE QUOTATION MARK}"
    other = f"the motion prompt {quoted}" if against else "an empty motion prompt"
    rows = {
        "frames": [enlarged(frames[index]) for index in chosen],
        "optical flow to the next frame, with arrows three times as long": flow_row(frames, chosen),
        "motion attention to [eot]: bright is high": heat_row(
            frames, explanation.attention, chosen
        ),
    }
    last = f"what {other} changes"
    if explanation.other_frames is not None:
        rows[f"frames with {other}"] = [enlarged(explanation.other_frames[i]) for i in chosen]
        last = "difference of these from the frames of the first row"
    rows[f"{last}: bright is large"] = heat_row(frames, explanation.difference, chosen)
    heads = [f"frame {index}" for index in chosen]
    return labelled_grid(list(rows.items()), heads, title, label_width=240)


def _make(
    runner: Runner, job: Job, on_progress: OnProgress | None
) -> tuple[Frames, NDArray[np.float32]]:
    """The job's frames, and its attention (F, h, w)."""
    done = runner.denoise([job], on_progress, output_attention=True)
    assert done.attention is not None
    attention: NDArray[np.float32] = done.attention[0].mean(dim=0).numpy()
    (frames,) = runner.decode(done.latents)
    if isinstance(frames, ArithmeticError):
        raise frames
    return frames, attention


def _encode(runner: Runner, frames: Frames) -> Tensor:
    """The latents (1, C, F, h, w) of a video."""
    vae = runner.pipeline.vae
    video = torch.from_numpy(frames[None]).to(vae.device)
    return encode_clips(vae, video, runner.config.decode_chunk_size)


def _denoiser(
    runner: Runner, job: Job, num_frames: int, attention: list[Tensor] | None = None
) -> Denoiser:
    """The network with the job's prompts, without guidance."""
    arguments = prompt_arguments([job], runner.config, {}, runner.pipeline.speed_calibration)
    texts = arguments | {"negative_prompt": None}
    states, _ = runner.pipeline.encode_prompt(**texts, num_frames=num_frames)
    return runner.pipeline.prepare_denoiser(
        states, None, ContentMotionGuidance(), runner.config.motion_strength, attention
    )
