"""Classify generated videos by comparing them with real clips. The judges have no trained weights.

They suit footage from a fixed camera in which each action takes place in a typical part of the
frame. Always check their accuracy on the real clips before trusting a score.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.data.video import read_video
from demo_t2v.evaluation.metrics.motion import temporal_flickering
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.losses.optical_flow import clip_flow
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.visualization.normalized_flow import estimate_flow

NUM_FRAMES: Final = 8
STRIDE: Final = 3
"""Distance between the frames of a clip, in frames of the real video."""
FLOW_SIZE: Final = (32, 32)
BATCH_SIZE: Final = 6


@dataclass(frozen=True)
class RealVideo:
    """A real video with its captions."""

    caption: str
    content: str
    motion: str
    frames: Tensor
    """All frames, uint8 (N, H, W, 3)."""

    def windows(self, hop: int = 6) -> list[Tensor]:
        """Return the clips (F, H, W, 3) that start at every `hop`-th frame."""
        span = (NUM_FRAMES - 1) * STRIDE + 1
        starts = range(0, len(self.frames) - span + 1, hop)
        return [self.frames[start : start + span : STRIDE] for start in starts]


def read_split(folder: Path) -> list[RealVideo]:
    """Read the videos in `metadata.csv`, which has `file_name,caption,content,motion` columns."""
    with (folder / "metadata.csv").open(encoding="utf-8", newline="") as stream:
        rows = [*csv.DictReader(stream)]
    videos = (torch.from_numpy(read_video(folder / row["file_name"])[0]) for row in rows)
    return [
        RealVideo(row["caption"], row["content"], row["motion"], frames)
        for row, frames in zip(rows, videos, strict=True)
    ]


def compute_flow(clips: Sequence[Tensor]) -> Tensor:
    """Compute the optical flow (B, F-1, 2, h, w) of uint8 clips (F, H, W, 3)."""
    return torch.cat([clip_flow(estimate_flow, clip[None], FLOW_SIZE) for clip in clips])


def mean_speed(clips: Sequence[Tensor]) -> float:
    """Return the mean magnitude of the optical flow."""
    return float(compute_flow(clips).norm(dim=2).mean())


def mean_flicker(clips: Sequence[Tensor]) -> float:
    """Return the mean of VBench's temporal flickering score, in which static videos score 100."""
    return fmean(temporal_flickering(VideoClip("", clip.numpy(), 8)) for clip in clips)


def _locate_changes(clip: Tensor) -> Tensor:
    """Return a unit vector that describes where in the frame the pixels change."""
    energy = clip.float().diff(dim=0).abs().mean((0, 3))
    energy = F.avg_pool2d(energy[None], 4).flatten()
    return F.normalize(energy - energy.mean(), dim=0)


class TemplateJudge:
    """Recognizes the action by where pixels change, and the appearance by the mean frame."""

    def __init__(self, videos: Sequence[RealVideo]) -> None:
        changes: dict[str, list[Tensor]] = {}
        for video in videos:
            changes.setdefault(video.motion, []).extend(map(_locate_changes, video.windows()))
        self._actions = [action for action in changes if changes[action]]
        sums = [torch.stack(changes[action]).sum(0) for action in self._actions]
        self._templates = F.normalize(torch.stack(sums))
        self._contents = [video.content for video in videos]
        self._mean_frames = torch.stack([video.frames.float().mean(0) for video in videos])

    def action(self, clip: Tensor) -> str:
        """Return the `motion` caption that best matches a uint8 clip (F, H, W, 3)."""
        return self._actions[int((self._templates @ _locate_changes(clip)).argmax())]

    def appearance(self, clip: Tensor) -> str:
        """Return the `content` caption of the real video that looks most like the clip."""
        distances = (self._mean_frames - clip.float().mean(0)).abs().mean((1, 2, 3))
        return self._contents[int(distances.argmin())]


def percent_equal(found: Sequence[object], expected: Sequence[object]) -> float:
    """Return the percentage of positions at which two sequences agree."""
    return 100 * sum(a == b for a, b in zip(found, expected, strict=True)) / len(found)


def generate_clips(
    pipeline: DemoPipeline,
    prompts: Sequence[str],
    motion_prompts: Sequence[str] | None = None,
    seed: int = 0,
    **options: object,
) -> list[Tensor]:
    """Generate one uint8 clip (F, H, W, 3) per prompt. Prompt n uses the seed `seed + n`."""
    pipeline.set_progress_bar_config(disable=True)
    clips: list[Tensor] = []
    for start in range(0, len(prompts), BATCH_SIZE):
        rows = range(start, min(start + BATCH_SIZE, len(prompts)))
        frames = pipeline(
            [prompts[row] for row in rows],
            motion_prompt=motion_prompts and [motion_prompts[row] for row in rows],
            num_frames=NUM_FRAMES,
            generator=[torch.Generator().manual_seed(seed + row) for row in rows],
            output_type="pt",
            **options,
        ).frames
        clips += (frames.movedim(2, -1) * 255).round().byte().cpu()
    return clips
