"""Detect clips whose pixels were normalized by mistake."""

import torch

from demo_t2v.core.messages import warn_once


def warn_about_normalized_clips(clips: torch.Tensor, function: str) -> None:
    """Warn if the clips that `function` received are floats in about [0, 1] or [-1, 1]."""
    has_floats = clips.is_floating_point() and not (clips.is_meta or torch.compiler.is_compiling())
    if has_floats and 0 < clips.abs().max() < 2:  # resizing can overshoot 1
        warn_once(
            f"`{function}` expects pixels from 0 to 255, so it reads these clips as nearly black. "
            "Pass `clips * 255` for floats in [0, 1], or `(clips + 1) * 127.5` for [-1, 1]."
        )
