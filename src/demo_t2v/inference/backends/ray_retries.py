"""The retry limit of a run on Ray. It has its own process, so this module must not import torch."""

from __future__ import annotations

from collections import Counter
from typing import Final

_MAX_DEATHS: Final = 4


class RetryLimit:
    """A Ray actor that counts unfinished attempts, because Ray Data would retry forever."""

    def __init__(self) -> None:
        self.loads: Counter[str] = Counter()  # omits idle actors, which cannot take over a batch
        self.batches: Counter[int] = Counter()

    def start(self, actor: str, batch: int | None) -> bool:
        """Count an attempt at `batch`, or at loading if it is None. Return False to give up."""
        if batch is None:
            self.loads[actor] += 1
            return min(self.loads.values()) <= _MAX_DEATHS
        self.loads[actor] = 0
        self.batches[batch] += 1
        return self.batches[batch] <= _MAX_DEATHS

    def finish(self, actor: str, batch: int | None) -> None:
        """Reset the load counts after an attempt ends, and the batch counts after a batch ends."""
        self.loads = Counter(dict.fromkeys(self.loads.keys() - {actor}, 0))
        if batch is not None:
            self.batches.clear()
