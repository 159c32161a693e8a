"""Time pipeline calls, in the same way for every side."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from support.gpu.clock import Clock, get_peak_vram, reset_peak_vram
from support.gpu.counters import COUNTS
from support.gpu.session import Session
from support.gpu.settings import ROUNDS, Settings

Mark = Callable[[], None]
Generate = Callable[[int, int, Mark], NDArray[Any]]
"""Takes a batch size, a number of steps and a function to call after each step. Encodes the
prompts, denoises with CFG, decodes, and returns the frames in the host's memory."""


@dataclass(frozen=True)
class Variant:
    """One way to generate. The variants of a side share its process and its model."""

    name: str
    generate: Generate
    has_graphs: bool = False


def warm_up(generate: Generate, batch_size: int, steps: int = 2) -> None:
    generate(batch_size, steps, lambda: None)


def time_call(
    generate: Generate, settings: Settings, batch_size: int, steps: int
) -> dict[str, Any]:
    """Time one call. If `steps` is below the workload's, each missing step adds the median step.

    The first step is excluded from the median, because its interval includes the text encoding.
    """
    COUNTS.clear()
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
        "kernels": COUNTS["kernels"],
        "replays": COUNTS["replays"],
    }


def time_large_batch(session: Session, model: str, variants: Sequence[Variant]) -> None:
    """Report a projected call of each variant. `model` is `demo` or `base`.

    The warm-up is part of the turn, because the sides' activations would not fit together.
    """
    workload = session.settings.workload
    with session.turn():
        for variant in variants:
            reset_peak_vram()
            warm_up(variant.generate, workload.large_batch, steps=1)
            times = time_call(
                variant.generate, session.settings, workload.large_batch, workload.large_steps
            )
            session.report("call", variant.name, model=model, vram=get_peak_vram(), **times)
        reset_peak_vram()


def time_rounds(session: Session, model: str, variants: Sequence[Variant]) -> None:
    """Report one call at batch size 1 for each variant and round, alternating with other sides.

    A call with a CUDA graph is never projected, because its steps differ in cost.
    """
    settings = session.settings
    for index in range(ROUNDS):
        with session.turn(index):
            for variant in variants:
                is_short = settings.is_quick and not variant.has_graphs
                steps = settings.workload.short_steps if is_short else settings.workload.steps
                if index == 0:  # later rounds reuse the memory that other variants have cached
                    reset_peak_vram()
                times = time_call(variant.generate, settings, 1, steps)
                vram = get_peak_vram() if index == 0 else None
                session.report("call", variant.name, model=model, vram=vram, **times)


def time_both_batches(session: Session, name: str, model: str, generate: Generate) -> None:
    """Warm up while other sides prepare, and then time both batch sizes of an eager side."""
    warm_up(generate, 1)
    time_large_batch(session, model, [Variant(name, generate)])
    time_rounds(session, model, [Variant(name, generate)])
