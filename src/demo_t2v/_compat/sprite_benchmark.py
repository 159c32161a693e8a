"""The sprite benchmark."""

from __future__ import annotations

from typing import Any


def evaluate(
    model: str, *, trained: int = 216, held: int = 108, settings: Any = None, **options: Any
) -> Any:
    """`benchmark.evaluate` by the names of its earlier arguments."""
    from demo_t2v.evaluation.synthetic import benchmark  # loads torch

    return benchmark.evaluate(
        model, num_trained=trained, num_held_out=held, config=settings, **options
    )
