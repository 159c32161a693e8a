"""The checks of `make parity` and their limits."""

import math
import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from helpers.golden import relative_error

Recordings = Mapping[str, Mapping[str, Tensor]]
"""Tensors by the stem of their file in tests/data, and by their key."""


def absolute_error(actual: Tensor, expected: Tensor) -> float:
    return (actual - expected).abs().max().item()


class Check(NamedTuple):
    """A row of the table, which covers the tensors of `file` whose keys match `pattern`."""

    label: str
    file: str
    pattern: str
    limit: float
    error: Callable[[Tensor, Tensor], float] = relative_error

    def measure(self, recordings: Recordings, official: Recordings) -> float:
        """Return the largest error, or infinity if a tensor is missing or differs in shape."""
        actual, expected = recordings[self.file], official[self.file]
        keys = [key for key in {*actual, *expected} if re.fullmatch(self.pattern, key)]
        errors = []
        for key in keys:
            if key not in actual or key not in expected or actual[key].shape != expected[key].shape:
                return math.inf
            errors.append(self.error(actual[key].double(), expected[key].double()))
        return torch.tensor(errors).max().item()  # unlike Python's max, this keeps a NaN


CHECKS = (
    Check("Networks: small UNet", "unet_small", "eps", 1e-4),
    Check("Networks: its 16 attention maps", "unet_small", "eot_attention.*", 1e-4),
    Check("Networks: full-size UNet", "unet_full", "eps", 1e-4),
    Check("Networks: full-size VAE", "vae_full", ".*", 1e-4),
    Check("Sampler: 20 and 50 steps", "ddim", ".*", 1e-5),
    Check("Sampler: 30, 150 and 1000 steps", "ddim_uneven", "ddim.*", 1e-5),
    Check("Losses: diffusion", "losses", "xt|diffusion_loss", 1e-5),
    Check("Losses: video-motion", "losses", "video_motion_loss_eps", 1e-5),
    Check("Prompts to pixels: token IDs", "chain", ".*ids", 0, absolute_error),
    Check("Prompts to pixels: embeddings", "chain", ".*(content|motion)", 1e-4),
    Check("Prompts to pixels: latents", "chain", ".*latents", 1e-4),
    Check("Prompts to pixels: 8-bit frames", "chain", ".*frames", 1, absolute_error),
    Check("Training: diffusion loss", "training", "diffusion", 3e-4, absolute_error),
    Check("Training: video-motion loss", "training", "video_motion", 3e-4, absolute_error),
    Check("Training: text-motion loss", "training", "text_motion", 3e-4, absolute_error),
    Check("Training: regularization loss", "training", "regularization", 3e-4, absolute_error),
    Check("Training: total loss", "training", "loss", 3e-4, absolute_error),
    Check("Training: learning rate", "training", "lr", 1e-6),
    Check("Training: gradients", "training", "grad_norm|clipped_gradient.*", 2e-3),
    Check("Training: weight updates", "training", "update.*", 2e-2),
)


def print_table(ours: Recordings, stored: Recordings, official: Recordings) -> bool:
    """Print the errors of this project and of tests/data, and return whether all checks pass."""
    print(f"\n{'Error against the official code':33}{'Ours':>9}{'Stored':>9}{'Limit':>9}")
    passed = 0
    for check in CHECKS:
        errors = [check.measure(side, official) for side in (ours, stored)]
        is_within = all(error <= check.limit for error in errors)
        passed += is_within
        numbers = "".join(f"{value:9.1e}" for value in (*errors, check.limit))
        kind = "relative" if check.error is relative_error else "absolute"
        print(f"{check.label:33}{numbers}  {kind}  {'ok' if is_within else 'FAILED'}")
    print(f"\n{passed} of {len(CHECKS)} checks are within their limits.")
    return passed == len(CHECKS)


def print_gradient_errors(ours: Mapping[str, Tensor], official: Mapping[str, Tensor]) -> None:
    """Print the relative error of each model's gradient in the three training steps."""
    print()
    for group, label in (("unet", "UNet"), ("motion_encoder", "Motion encoder")):
        keys = [f"clipped_gradient.{step}.{group}" for step in range(3)]
        errors = [f"{relative_error(ours[key], official[key]):.0%}" for key in keys]
        print(f"{label} gradient error, steps 1 to 3: {', '.join(errors)}")
