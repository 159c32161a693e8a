"""Count kernel calls and graph replays, because our defaults fall back to PyTorch silently."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from support.gpu.settings import Settings

COUNTS: Final[Counter[str]] = Counter()
"""The `kernels` and `replays` since the last `clear`. A replay does not count its kernels."""


def start_counting() -> None:
    """Wrap the two methods that launch our kernels and graphs. Only our sides import them."""
    from demo_t2v.core.cuda_graphs import _Graph
    from demo_t2v.models.kernel_dispatch import Kernels

    _count_calls(Kernels, "run", "kernels")
    _count_calls(_Graph, "replay", "replays")


def _count_calls(owner: type, name: str, key: str) -> None:
    method = getattr(owner, name)

    def counted(*args: Any, **kwargs: Any) -> Any:
        COUNTS[key] += 1
        return method(*args, **kwargs)

    setattr(owner, name, counted)


def check_kernels(settings: Settings) -> None:
    """Fail a side on a GPU unless its kernels ran. Call this last, so that no result is lost."""
    from demo_t2v.models.fused_kernels import _tested

    failures = [kernels.failure for kernels in _tested.values() if kernels.has_failed]
    if (failures or not _tested) and not settings.is_small:
        reason = failures[0] if failures else "they never ran"
        raise RuntimeError(f"This side measured PyTorch instead of the fused kernels ({reason}).")
