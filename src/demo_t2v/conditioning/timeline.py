"""A motion timeline: motion prompts that follow each other within one clip.

DEMO (arXiv 2410.24219) names actions in sequence as its limit, since one motion prompt conditions
all frames. Here each frame has its own motion states: those of the prompt whose segment it is in,
or a linear mixture of two during a cross-fade. The content prompt stays one text. The motion
prompt of a segment may be a blend (`conditioning.blend`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from demo_t2v.conditioning.blend import Blend, MotionPromptError, parse_blend

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextConditioner, TextStates


@dataclass(frozen=True)
class Timeline:
    """Motion prompts, and the frames at which their segments begin: 0 first, then rising.

    Raises MotionPromptError for other frames, an empty prompt, and a text that is a wrong blend.
    """

    starts: tuple[int, ...]
    prompts: tuple[str | Blend, ...]

    def __post_init__(self) -> None:
        for start, prompt in zip(self.starts, self.prompts, strict=True):
            if isinstance(prompt, str) and not prompt.strip():
                raise MotionPromptError(f"timeline: the motion prompt at frame {start} is empty")
            as_blend(prompt)
        for first, second in pairwise(self.starts):
            if second <= first:
                raise MotionPromptError(
                    f"timeline: frame {second} follows frame {first}; frames must rise"
                )
        if not self.starts or self.starts[0] != 0:
            begins = f"begins at frame {self.starts[0]}" if self.starts else "is empty"
            raise MotionPromptError(f"timeline: {begins}; it must begin at frame 0")

    def frame_weights(self, num_frames: int, crossfade: float = 0.0) -> Tensor:
        """The share of each prompt in each frame: (F, P), each row sums to 1.

        A cross-fade is linear, `crossfade` frames wide, and centred between the last frame of one
        segment and the first of the next; 0 and 1 switch from one frame to the next.

        Raises MotionPromptError for a cross-fade that is negative or not finite, and for a segment
        that begins after the clip or is shorter than the cross-fade.
        """
        import torch  # slow to import, and not needed to read a timeline

        if not 0 <= crossfade < math.inf:
            raise MotionPromptError(f"motion_crossfade {crossfade:g}: must be 0 or more frames")
        if self.starts[-1] >= num_frames:
            raise MotionPromptError(
                f"timeline: frame {self.starts[-1]} is beyond the clip; its last frame is "
                f"{num_frames - 1}"
            )
        for first, second in pairwise((*self.starts, num_frames)):
            if len(self.starts) > 1 and second - first < crossfade:
                raise MotionPromptError(
                    f"timeline: the segment at frame {first} has {second - first} frames, fewer "
                    f"than the cross-fade of {crossfade:g}"
                )
        starts = torch.tensor(self.starts, dtype=torch.float32)
        centres = torch.arange(num_frames)[:, None] + 0.5 - starts  # (F, P), in frames
        begun = (centres / max(crossfade, 1.0) + 0.5).clamp(0, 1)
        begun[:, 0] = 1.0
        return begun - torch.cat([begun[:, 1:], torch.zeros(num_frames, 1)], dim=1)

    def text_weights(self, num_frames: int, crossfade: float = 0.0) -> tuple[list[str], Tensor]:
        """The N texts of all segments, and their weights in each frame, (F, N).

        They are the weights of the segments' blends, times those of `frame_weights`. A weight that
        changes does so from the first to the last frame of its segment.
        """
        import torch

        blends = [as_blend(prompt) for prompt in self.prompts]
        starts = torch.tensor(self.starts)
        lengths = torch.tensor((*self.starts[1:], num_frames)) - starts
        times = (torch.arange(num_frames)[:, None] - starts) / (lengths - 1).clamp(min=1)
        weights = [
            share[:, None] * blend.weights_at(time.clamp(0, 1))
            for blend, time, share in zip(
                blends, times.T, self.frame_weights(num_frames, crossfade).T, strict=True
            )
        ]
        return [text for blend in blends for text in blend.prompts], torch.cat(weights, dim=1)

    def latent_weights(
        self, latents: int, frames_per_latent: int, crossfade: float = 0.0
    ) -> tuple[list[str], Tensor]:
        """As `text_weights`, for models that make several frames as one: (latents, N).

        The first latent frame is one frame, each other one `frames_per_latent`. It has the weights
        of its middle, so segments begin at the nearest latent frame. Raises MotionPromptError for a
        segment without a latent frame of its own.
        """
        last, size = latents - 1, frames_per_latent
        texts, weights = self.text_weights(last * size + 1, crossfade)
        middles = [max(0, latent * size - (size - 1) // 2) for latent in range(latents)]
        firsts = [sum(middle < start for middle in middles) for start in self.starts]
        for start, (first, after) in zip(self.starts, pairwise((*firsts, latents)), strict=True):
            if first == after:
                end = min(math.ceil(start / size), last) * size
                raise MotionPromptError(
                    f"timeline: the segment at frame {start} is too short; this model makes frames "
                    f"{end - size + 1} to {end} as one"
                )
        return texts, weights[middles]


MotionPrompt = str | Blend | Timeline


def as_blend(prompt: str | Blend) -> Blend:
    """A motion prompt as a Blend; a text may have weights. Raises MotionPromptError."""
    return parse_blend(prompt) if isinstance(prompt, str) else prompt


def encode_timelines(
    states: TextStates,
    prompts: Sequence[MotionPrompt],
    encode: TextConditioner,
    num_frames: int,
    crossfade: float = 0.0,
) -> TextStates:
    """`states` with the motion states of B motion prompts; a text is one prompt, not a blend.

    They are sums by `Timeline.text_weights`: (B, L, D) where no weight changes, else (B, F, L, D)
    for each frame. The end-of-text position, (B,) or (B, F), is that of the text with the largest
    weight. Raises MotionPromptError.
    """
    import torch

    blends = [Blend((one,), (1.0,)) if isinstance(one, str) else one for one in prompts]
    timelines = [one if isinstance(one, Timeline) else Timeline((0,), (one,)) for one in blends]
    weighted = [timeline.text_weights(num_frames, crossfade) for timeline in timelines]
    constant = all(torch.equal(weights, weights[:1].expand_as(weights)) for _, weights in weighted)
    texts = list(dict.fromkeys(text for own, _ in weighted for text in own))
    if encode.motion_encoder is None:
        raise MotionPromptError("timeline: the model has no motion encoder; give one prompt")
    ids = encode.motion_tokens(texts)
    encoded, text_ends = encode.motion_states(ids), encode.eot_index(ids)
    motions, ends = [], []
    for own, weights in weighted:
        rows = torch.tensor([texts.index(text) for text in own])
        weights = (weights[0] if constant else weights).to(encoded)
        motions.append(torch.tensordot(weights, encoded[rows], dims=1))
        ends.append(text_ends[rows][weights.argmax(dim=-1).cpu()])
    return replace(states, motion=torch.stack(motions), eot_index=torch.stack(ends))
