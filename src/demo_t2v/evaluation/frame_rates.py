"""Advice for videos that are too short, or have too low a frame rate, to be read at `--fps`."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from demo_t2v.core.messages import format_examples
from demo_t2v.data.video import ClipSamplingConfig

_log = logging.getLogger(__name__)


def suggest_common_rate(clips: Sequence[tuple[int, float]], has_fvd: bool = False) -> str:
    """Suggest options that read clips, given as (frames, fps), at the same frame rate."""
    if has_fvd:
        return (
            "FVD depends on the number of frames, so keep --frames. Choose an --fps at which every "
            "video has that many frames, or move the shorter videos out of the folder."
        )
    rate = min(fps for _, fps in clips)
    seconds = min((frames - 1) / fps for frames, fps in clips)
    count = int(round(seconds * rate, 6)) + 1
    if count < 2:
        return f"Move away the videos that are too short for two frames at {rate:g} fps."
    return f"With `--frames {count} --fps {rate:g}`, all of these videos are read at one rate."


def warn_about_other_rates(
    rates: Mapping[str, float], sampling: ClipSamplingConfig, has_fvd: bool = False
) -> None:
    """Warn if any of the rates at which the videos were read is not the requested rate."""
    others = [f"{name} at {fps:.3g} fps" for name, fps in rates.items() if fps != sampling.fps]
    if others:
        advice = suggest_common_rate(
            [(sampling.frames, r) for r in (sampling.fps, *rates.values())], has_fvd
        )
        _log.warning(
            "%d of %d videos are not read at %g fps, because they are too short or have a lower "
            "frame rate (%s). %s",
            *(len(others), len(rates), sampling.fps, format_examples(others), advice),
        )
