"""The sprite benchmark's entry point from earlier releases."""

from __future__ import annotations

from typing import Any


def evaluate(
    model: str, *, trained: int = 216, held: int = 108, settings: Any = None, **options: Any
) -> Any:
    """Call `benchmark.evaluate`, translating the argument names of earlier releases."""
    from demo_t2v.evaluation.synthetic import benchmark  # loads torch

    return benchmark.evaluate(
        model, num_trained=trained, num_held_out=held, config=settings, **options
    )
