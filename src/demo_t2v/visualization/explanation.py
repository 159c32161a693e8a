"""Visualizes a video's motion and the effect of the motion prompt (`demo-t2v explain`).

The attention maps show how strongly DEMO's motion transformers attend to the [eot] token of the
motion prompt (arXiv 2410.24219, eq. 3), averaged over layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.data.clips import whole_clips
from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.inference.batch_calls import OnProgress, OnStep
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import check_motion_support
from demo_t2v.inference.runner import Runner
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.fused_kernels import match_unet_kernels
from demo_t2v.visualization.frame_overlays import (
    EXPLANATION_COLUMNS,
    draw_color_bar,
    draw_flow_row,
    draw_heatmap_row,
    format_range,
    resize_to_height,
    select_explanation_frames,
)
from demo_t2v.visualization.grids import GAP, draw_labeled_grid, make_image_grid
from demo_t2v.visualization.step_attention import AttentionRecorder, build_unguided_denoiser
from demo_t2v.weights.model import ModelInfo

NOISE_LEVELS: Final = (0.25, 0.5, 0.75)
"""Timesteps at which noise is added to an input video, as fractions of the noise schedule."""

COLUMNS: Final = EXPLANATION_COLUMNS
"""Maximum number of frames per row of the figure."""


@dataclass(frozen=True)
class Explanation:
    """A video (at least two frames) with its motion attention and motion prompt sensitivity."""

    frames: Frames
    attention: NDArray[np.float32]
    """Motion attention of shape (F, h, w), in [0, 1], averaged over timesteps."""
    difference: NDArray[np.float32]
    """The difference map, of shape (F, h', w').

    It holds the absolute difference between the outputs obtained with the two motion prompts.
    """
    other_frames: Frames | None
    """The video generated with the second motion prompt, or None for a video read from a file."""
    step_attention: Mapping[str, NDArray[np.float32]] = field(default_factory=dict)
    """The maps of `AttentionRecorder`. Empty for a video read from a file."""


def check_explainable(
    model: ModelInfo, config: ResolvedConfig, job: Job, against: str | None, given: bool
) -> None:
    """Check that the model and options can be used with `explain`.

    `given` is True if the video is read from a file instead of generated.

    Raises:
        ModelError: If the model has no motion branch.
        ConfigError: If the motion branch is disabled or the number of frames is unsupported.
        MotionPromptError: If either motion prompt is invalid.
    """
    if not model.has_motion:
        raise ModelError(
            f"{model.name} has no motion branch, so there is no motion attention to show. "
            "Use a DEMO model with a motion branch."
        )
    if config.motion_strength == 0:
        raise ConfigError(
            "`--motion-strength 0` disables the motion branch, so there is no attention to show. "
            "Use a value above 0."
        )
    if config.num_frames < 2:
        raise ConfigError(
            f"`--frames` must be at least 2 to show motion, but got {config.num_frames}."
        )
    window = config.window_frames or model.defaults.frames
    if given and config.num_frames > window:
        raise ConfigError(
            "The input video must fit in a single denoising window. Set `--frames` to at most "
            f"{window}."
        )
    second = replace(replace_motion_prompt(job, against), id="--against")
    check_motion_support([job, second], config, model.speed_calibration)


def read_clip(file: Path, config: ResolvedConfig) -> Frames:
    """Read a clip from a video file or image folder at the configured size, length and fps.

    For a longer video, the seed selects the start frame. A shorter video is padded by repeating
    frames.

    Raises:
        VideoError: If the file cannot be decoded.
    """
    size = None if config.height == config.width else (config.height, config.width)
    sampling = ClipSamplingConfig(
        config.num_frames, config.fps, config.height, repeat_frames=True, size=size
    )
    rng = np.random.default_rng(config.seed)
    return whole_clips.read_clip(file, sampling, Fraction(config.fps), rng)[0]


def explain_prompt(
    runner: Runner, job: Job, against: str | None, on_progress: OnProgress | None = None
) -> Explanation:
    """Generate two videos from the same seed to compare the job's motion prompt with `against`.

    `against` is a motion prompt or timeline string. If it is None, the negative prompt is used as
    the second motion prompt. The difference between the two videos is computed on pixel values in
    [0, 1] and averaged over the color channels. Errors from either generation propagate to the
    caller.
    """
    recorder = AttentionRecorder(runner, job)
    frames, attention = _generate_with_attention(runner, job, on_progress, recorder)
    second, _ = _generate_with_attention(runner, replace_motion_prompt(job, against), on_progress)
    difference = np.abs(frames.astype(np.float32) - second).mean(axis=-1) / 255
    return Explanation(frames, attention, difference, second, recorder.maps)


def explain_video(runner: Runner, frames: Frames, job: Job, against: str | None) -> Explanation:
    """Compute the motion attention for an existing video (F, H, W, 3), using the job's prompt.

    For each of the `NOISE_LEVELS`, noise is added to the video's latents, which are then denoised
    in a single forward pass. The clean latents are predicted twice: with the job's motion prompt
    and with `against`. The difference map is the difference between the two predictions, averaged
    over the channels.
    """
    pipeline = runner.pipeline
    process = NoiseProcess(pipeline.scheduler)
    alphas = pipeline.scheduler.alphas_cumprod
    maps: list[Tensor] = []
    differences = []
    with torch.no_grad():
        latents = _encode_video(runner, frames)
        generator = torch.Generator("cpu").manual_seed(job.seed)
        noise = torch.randn(latents.shape, generator=generator).to(latents)
        first_denoiser = build_unguided_denoiser(runner, job, len(frames), maps)
        second_denoiser = build_unguided_denoiser(
            runner, replace_motion_prompt(job, against), len(frames)
        )
        for level in NOISE_LEVELS:
            timestep = torch.tensor([round(level * (len(alphas) - 1))], device=latents.device)
            alpha_bar = alphas.to(latents)[timestep]
            noisy = alpha_bar.sqrt() * latents + (1 - alpha_bar).sqrt() * noise
            first, second = (
                process.recover_latents_and_noise(denoise(noisy, timestep), noisy, timestep)[0]
                for denoise in (first_denoiser, second_denoiser)
            )
            differences.append((first - second).abs().mean(dim=(0, 1)).cpu())
    attention = torch.cat(maps).mean(dim=0).numpy()
    return Explanation(frames, attention, torch.stack(differences).mean(dim=0).numpy(), None)


def replace_motion_prompt(job: Job, against: str | None) -> Job:
    """Return a copy of the job with the motion prompt `against`.

    If `against` is None, the negative prompt, which is often empty, is used as the motion prompt.
    The job's speed is cleared if `against` is None or empty.
    """
    if against:
        return replace(job, motion=against)
    return replace(job, motion=job.negative_prompt if against is None else against, speed=None)


def draw_explanation(explanation: Explanation, title: str, against: str) -> Image.Image:
    """Draw the figure that `demo-t2v explain` saves.

    Below `title`, the rows show the video, its optical flow, the motion attention, the video for
    the motion prompt `against` (if one was generated), the difference heatmap and the attention
    at individual steps.
    """
    frames = explanation.frames
    indices = select_explanation_frames(len(frames))
    quoted = f"\N{LEFT DOUBLE QUOTATION MARK}{against}\N{RIGHT DOUBLE QUOTATION MARK}"
    other = f"the motion prompt {quoted}" if against else "an empty motion prompt"
    attention, difference = explanation.attention, explanation.difference
    rows = {
        "Video": [resize_to_height(frames[index]) for index in indices],
        "Optical flow to the next frame (longer arrows mean faster motion)": draw_flow_row(
            frames, indices
        ),
        f"Attention to the motion prompt's [eot] ({format_range(attention)})": draw_heatmap_row(
            frames, attention, indices
        ),
    }
    # The range comes before the prompt, because a long label loses its end.
    change = f"Change in the predicted latents ({format_range(difference)}) with {other}"
    if explanation.other_frames is not None:
        rows[f"Video with {other}"] = [
            resize_to_height(explanation.other_frames[i]) for i in indices
        ]
        change = f"Difference between the two videos ({format_range(difference)})"
    rows[change] = draw_heatmap_row(frames, difference, indices)
    for step, maps in explanation.step_attention.items():
        rows[f"{step} (attention {format_range(maps)})"] = draw_heatmap_row(frames, maps, indices)
    headers = [f"Frame {index}" for index in indices]
    grid = draw_labeled_grid(list(rows.items()), headers, title, label_width=240)
    return make_image_grid([[grid], [draw_color_bar("Heatmaps: row minimum", "row maximum")]], GAP)


def _generate_with_attention(
    runner: Runner, job: Job, on_progress: OnProgress | None, on_step: OnStep | None = None
) -> tuple[Frames, NDArray[np.float32]]:
    """Generate the job's video and record its motion attention (F, h, w)."""
    output = runner.denoise([job], on_progress, on_step, output_attention=True)
    assert output.attention is not None
    attention: NDArray[np.float32] = output.attention[0].mean(dim=0).numpy()
    with match_unet_kernels(output.has_used_kernels):
        (frames,) = runner.decode(output.latents)
    if isinstance(frames, ArithmeticError):
        raise frames
    return frames, attention


def _encode_video(runner: Runner, frames: Frames) -> Tensor:
    """Encode a video into latents of shape (1, C, F, h, w)."""
    vae = runner.pipeline.vae
    video = torch.from_numpy(frames[None]).to(runner.pipeline._execution_device)
    return encode_clips(vae, video, runner.config.decode_chunk_size)
