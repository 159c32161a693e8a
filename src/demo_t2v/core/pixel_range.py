"""Detect clips whose pixels were normalized by mistake."""

import torch


def check_pixel_range(clips: torch.Tensor, function: str) -> None:
    """Raise ValueError if the clips that `function` received are floats in [0, 1] or [-1, 1].

    A black or nearly black clip is valid, because its pixels are the integers 0 and 1.
    """
    has_floats = clips.is_floating_point() and not (clips.is_meta or torch.compiler.is_compiling())
    # Resizing can overshoot 1.
    if has_floats and clips.abs().max() < 2 and ((clips != 0) & (clips != 1)).any():
        raise ValueError(
            f"`{function}` expects pixels from 0 to 255, but these look normalized. Pass "
            "`clips * 255` for [0, 1], `(clips + 1) * 127.5` for [-1, 1], or a dark clip as uint8."
        )
