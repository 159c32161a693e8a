"""Time pipeline calls, in the same way for every side."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from support.gpu.clock import Clock, get_peak_vram, reset_peak_vram
from support.gpu.session import Session
from support.gpu.settings import Settings

Mark = Callable[[], None]
Generate = Callable[[int, int, Mark], NDArray[Any]]
"""Takes a batch size, a number of steps and a function to call after each step. Encodes the
prompts, denoises with CFG, decodes, and returns the frames in the host's memory."""


def warm_up(generate: Generate, batch_size: int, steps: int = 2) -> None:
    generate(batch_size, steps, lambda: None)


def time_call(
    generate: Generate, settings: Settings, batch_size: int, steps: int
) -> dict[str, Any]:
    """Time one call. If `steps` is below the workload's, each missing step adds the median step.

    The first step is excluded from the median, because its interval includes the text encoding.
    """
    clock = Clock(settings.device)
    frames = generate(batch_size, steps, clock.mark)
    clock.mark()
    intervals = clock.read_intervals()
    if len(intervals) != steps + 1 or len(frames) != batch_size:
        raise RuntimeError(
            f"Expected {batch_size} videos after {steps} steps, but got {len(frames)} videos after "
            f"{len(intervals) - 1} steps."
        )
    step = statistics.median(intervals[1:-1])
    missing = settings.workload.steps - steps
    return {
        "batch_size": batch_size,
        "step": step,
        "decoding": intervals[-1],
        "call": sum(intervals) + missing * step,
        "is_projected": missing > 0,
        "is_finite": bool(np.isfinite(frames).all()),
        "intervals": intervals,
    }


def time_batch(session: Session, name: str, model: str, generate: Generate, is_large: bool) -> None:
    """Report a call at batch size 1 or at the large batch size. `model` is `demo` or `base`."""
    workload = session.settings.workload
    batch_size = workload.large_batch if is_large else 1
    steps = workload.projected_steps if is_large else workload.steps
    reset_peak_vram()
    warm_up(generate, batch_size)
    times = time_call(generate, session.settings, batch_size, steps)
    session.report("call", name, model=model, vram=get_peak_vram(), **times)


def time_both_batches(session: Session, name: str, model: str, generate: Generate) -> None:
    """Warm up while other sides prepare, and then time both batch sizes in one turn."""
    warm_up(generate, 1, session.settings.workload.projected_steps)
    with session.turn():
        time_batch(session, name, model, generate, is_large=False)
        time_batch(session, name, model, generate, is_large=True)
        session.finish()
