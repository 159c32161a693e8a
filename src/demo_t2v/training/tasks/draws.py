"""The random numbers that decide how a sample is used in a denoiser training step."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class Draws(NamedTuple):
    """Uniform numbers in [0, 1): scalars for one sample, or (B,) for a batch.

    An event with probability p happens if its number is below p. Stored runs depend on the order.
    """

    p_zero: Tensor
    """Decides the dropout that `p_zero` controls."""
    other_dropout: Tensor
    """Decides the dropout that `p_zero_both` controls."""
    motion_dropout: Tensor
    timestep: Tensor
    """The quantile of the timestep distribution."""
    separate_prompts: Tensor
    """Decides both `p_separate_prompts` and `p_motion_phrase`."""
    motion_off: Tensor
