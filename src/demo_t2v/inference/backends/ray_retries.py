"""The retry limit of a run on Ray. It has its own process, so this module must not import torch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any, Final

_MAX_DEATHS: Final = 4

Rows = list[tuple[str, Any]]


class RetryLimit:
    """A Ray actor that counts unfinished attempts, because Ray Data would retry forever.

    It also keeps each batch's outcomes, because Ray may repeat a batch that has finished.
    """

    def __init__(self) -> None:
        self.loads: Counter[str] = Counter()  # omits idle actors, which cannot take over a batch
        self.batches: Counter[int] = Counter()
        self.nodes: dict[str, str] = {}
        self.outcomes: dict[int, Rows] = {}

    def start_load(self, actor: str, node: str, live_nodes: Collection[str]) -> bool:
        """Count an attempt at loading the model. Return False to give up."""
        self.nodes[actor] = node
        self.loads[actor] += 1
        # An actor whose node is gone may never return, so its count would stay low forever.
        alive = {node, *live_nodes}
        counts = (n for other, n in self.loads.items() if self.nodes.get(other, node) in alive)
        return min(counts) <= _MAX_DEATHS

    def start_batch(self, actor: str, batch: int) -> bool:
        """Count an attempt at `batch`. Return False to give up."""
        self.loads[actor] = 0
        self.batches[batch] += 1
        return self.batches[batch] <= _MAX_DEATHS

    def finish(self, actor: str, batch: int | None) -> None:
        """Reset the load counts after an attempt ends, and the batch counts after a batch ends."""
        self.loads = Counter(dict.fromkeys(self.loads.keys() - {actor}, 0))
        if batch is not None:
            self.batches.clear()

    def claim_batch(self, batch: int) -> Rows | None:
        """Return the outcomes of an earlier attempt: None without one, and [] if it died."""
        earlier = self.outcomes.get(batch)
        self.outcomes.setdefault(batch, [])
        return earlier

    def store_outcomes(self, batch: int, outcomes: Rows) -> None:
        """Keep the outcomes of a finished batch."""
        self.outcomes[batch] = outcomes
