"""Motion timelines: a sequence of motion prompts within one clip.

The DEMO paper (arXiv 2410.24219) lists sequential actions as a limitation, because a single motion
prompt conditions all frames. A timeline instead conditions each frame on the motion embeddings of
its segment, interpolating linearly between segments during a cross-fade. The content prompt is
shared by all frames. A segment's motion prompt can be a blend (see `conditioning.blend`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from demo_t2v.conditioning.blend import Blend, parse_blend
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.limits import MAX_TIMELINE_TERMS

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextConditioner, TextEmbeddings

_ENCODER_BATCH_SIZE: Final = 256


@dataclass(frozen=True)
class Timeline:
    """A sequence of motion prompts with their start frames.

    Args:
        starts: The first frame of each segment, strictly increasing from 0.
        prompts: The motion prompt or blend of each segment.

    Raises:
        MotionPromptError: If the start frames are invalid, a prompt is empty, or a blend is
            malformed.
    """

    starts: tuple[int, ...]
    prompts: tuple[str | Blend, ...]

    def __post_init__(self) -> None:
        for start, prompt in zip(self.starts, self.prompts, strict=True):
            if isinstance(prompt, str) and not prompt.strip():
                raise MotionPromptError(
                    f"Invalid timeline: the motion prompt at frame {start} is empty."
                )
        terms = sum(len(as_blend(prompt).prompts) for prompt in self.prompts)
        if terms > MAX_TIMELINE_TERMS:
            raise MotionPromptError(
                f"Invalid timeline: it has {terms:,} prompts, but the limit is "
                f"{MAX_TIMELINE_TERMS:,}."
            )
        for first, second in pairwise(self.starts):
            if second <= first:
                raise MotionPromptError(
                    "Invalid timeline: start frames must be strictly increasing, but frame "
                    f"{second} follows frame {first}."
                )
        if not self.starts:
            raise MotionPromptError(
                "Invalid timeline: it is empty. Add a motion that begins at frame 0."
            )
        if self.starts[0] != 0:
            raise MotionPromptError(
                "Invalid timeline: the first motion must begin at frame 0, but it begins at frame "
                f"{self.starts[0]}."
            )

    def compute_frame_weights(self, num_frames: int, crossfade: float = 0.0) -> Tensor:
        """Return the weight of each prompt in each frame, as a tensor (F, P) whose rows sum to 1.

        Cross-fades are linear, `crossfade` frames long, and centered on the segment boundary. A
        `crossfade` of 0 or 1 produces a hard cut.

        Raises:
            MotionPromptError: If `crossfade` is negative or not finite, or if a segment starts
                after the end of the clip or is shorter than the cross-fade.
        """
        import torch  # slow to import, and not needed for parsing

        if not 0 <= crossfade < math.inf:
            raise MotionPromptError(
                f"`motion_crossfade` must be finite and non-negative, but got {crossfade:g}."
            )
        if self.starts[-1] >= num_frames:
            raise MotionPromptError(
                f"Invalid timeline: frame {self.starts[-1]} is past the end of the video. The last "
                f"frame is {num_frames - 1}."
            )
        for start, end in pairwise((*self.starts, num_frames)):
            if len(self.starts) > 1 and end - start < crossfade:
                raise MotionPromptError(
                    f"Invalid timeline: the segment at frame {start} is only {end - start} frames "
                    f"long, which is shorter than the {crossfade:g}-frame cross-fade. Lengthen the "
                    "segment or shorten the cross-fade."
                )
        starts = torch.tensor(self.starts, dtype=torch.float32)
        centers = torch.arange(num_frames)[:, None] + 0.5 - starts  # (F, P), in frames
        fade_in = (centers / max(crossfade, 1.0) + 0.5).clamp(0, 1)
        fade_in[:, 0] = 1.0
        return fade_in - torch.cat([fade_in[:, 1:], torch.zeros(num_frames, 1)], dim=1)

    def compute_text_weights(
        self, num_frames: int, crossfade: float = 0.0
    ) -> tuple[list[str], Tensor]:
        """Return the N prompts used across all segments and their per-frame weights (F, N).

        Each weight is the product of the prompt's blend weight and the segment weight from
        `compute_frame_weights`. A time-varying blend weight is interpolated from the first to the
        last frame of its segment.
        """
        import torch

        blends = [as_blend(prompt) for prompt in self.prompts]
        starts = torch.tensor(self.starts)
        lengths = torch.tensor((*self.starts[1:], num_frames)) - starts
        times = (torch.arange(num_frames)[:, None] - starts) / (lengths - 1).clamp(min=1)
        weights = [
            fraction[:, None] * blend.compute_weights(time.clamp(0, 1))
            for blend, time, fraction in zip(
                blends, times.T, self.compute_frame_weights(num_frames, crossfade).T, strict=True
            )
        ]
        return [text for blend in blends for text in blend.prompts], torch.cat(weights, dim=1)

    def compute_latent_weights(
        self, latents: int, frames_per_latent: int, crossfade: float = 0.0
    ) -> tuple[list[str], Tensor]:
        """Return the N prompts and their weights per latent frame, with shape (latents, N).

        In a temporally compressed model, the first latent frame covers one video frame, and each
        subsequent latent frame covers `frames_per_latent` video frames. A latent frame uses the
        weights of its middle video frame, so segment boundaries snap to the nearest latent frame.

        Raises:
            MotionPromptError: If a segment is too short to cover a latent frame.
        """
        last, size = latents - 1, frames_per_latent
        texts, weights = self.compute_text_weights(last * size + 1, crossfade)
        middles = [max(0, latent * size - (size - 1) // 2) for latent in range(latents)]
        firsts = [sum(middle < start for middle in middles) for start in self.starts]
        for start, (first, after) in zip(self.starts, pairwise((*firsts, latents)), strict=True):
            if first == after:
                end = min(math.ceil(start / size), last) * size
                raise MotionPromptError(
                    f"Invalid timeline: the segment at frame {start} is too short, because this "
                    f"model generates frames {end - size + 1} to {end} as one latent frame. "
                    "Lengthen or remove the segment."
                )
        return texts, weights[middles]


MotionPrompt = str | Blend | Timeline


def as_blend(prompt: str | Blend) -> Blend:
    """Convert a motion prompt to a `Blend`, parsing any weights in a string."""
    return parse_blend(prompt) if isinstance(prompt, str) else prompt


def encode_timelines(
    states: TextEmbeddings,
    prompts: Sequence[MotionPrompt],
    encode: TextConditioner,
    num_frames: int,
    crossfade: float = 0.0,
) -> TextEmbeddings:
    """Encode a batch of B blends or timelines as the motion embeddings of `states`.

    Strings are encoded literally, without parsing blends. The embeddings are summed with the
    weights from `Timeline.compute_text_weights`, giving shape (B, L, D) if all weights are constant
    and (B, F, L, D) if they vary by frame. The end-of-text index, of shape (B,) or (B, F), is taken
    from the prompt with the largest weight.

    Raises:
        MotionPromptError: If a timeline does not fit the clip or the model has no motion encoder.
    """
    import torch

    blends = [Blend((item,), (1.0,)) if isinstance(item, str) else item for item in prompts]
    timelines = [item if isinstance(item, Timeline) else Timeline((0,), (item,)) for item in blends]
    weighted = [timeline.compute_text_weights(num_frames, crossfade) for timeline in timelines]
    constant = all(torch.equal(weights, weights[:1].expand_as(weights)) for _, weights in weighted)
    texts = list(dict.fromkeys(text for item_texts, _ in weighted for text in item_texts))
    if encode.motion_encoder is None:
        raise MotionPromptError(
            "Timelines and blends are unavailable because the model has no motion encoder. Use a "
            "plain prompt."
        )
    ids = encode.tokenize_motion(texts)
    batches = torch.split(ids, _ENCODER_BATCH_SIZE)
    encoded = torch.cat([encode.encode_motion_ids(batch) for batch in batches])
    text_ends = encode.find_eot_index(ids)
    motions, ends = [], []
    for item_texts, weights in weighted:
        rows = torch.tensor([texts.index(text) for text in item_texts])
        weights = (weights[0] if constant else weights).to(encoded)
        motions.append(torch.tensordot(weights, encoded[rows], dims=1))
        ends.append(text_ends[rows][weights.argmax(dim=-1).cpu()])
    return replace(states, motion=torch.stack(motions), eot_index=torch.stack(ends))
