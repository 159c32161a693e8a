"""Name the loss terms that made the training loop skip steps."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Final

from demo_t2v.core.messages import warn_once
from demo_t2v.losses.objective import LOSS_TERMS

_TOTALS: Final = ("loss", "grad_norm")


class NonFiniteTerms:
    """Remembers which terms were not finite, from the metrics that each step reads anyway."""

    def __init__(self) -> None:
        self._last_steps: dict[str, int] = {}
        """The last step in which each metric was not finite."""
        self._latest: Mapping[str, float] = {}

    def record(self, step: int, metrics: Mapping[str, float]) -> None:
        """Remember a skipped step, and warn if a term is not finite for the first time."""
        known = self._list_terms(1)
        self._latest = metrics
        self._last_steps |= {name: step for name, value in metrics.items() if not isfinite(value)}
        if self._list_terms(1) != known:
            warn_once(f"Step {step} is skipped. {self.describe(step)}.")

    def describe(self, first_step: int) -> str:
        """Name the terms that were not finite from `first_step` on, or return "" if none was."""
        names = self._list_terms(first_step)
        if len(names) > 1:
            return f"The loss terms `{'`, `'.join(names)}` were not finite"
        return f"The loss term `{names[0]}` was not finite" if names else ""

    def suggest_fix(self, first_step: int) -> str:
        """Return advice if the cause may be a term of `LOSS_TERMS`, and otherwise ""."""
        keys = {term.name: term.weight_key for term in LOSS_TERMS}
        if names := self._list_terms(first_step):
            if not keys.keys() >= {*names}:
                return ""
            overrides = " ".join(f"{keys[name]}=0" for name in names)
            return (
                "The other terms were finite, so check the code and the inputs of this part of "
                f"the loss, or append `{overrides}`."
            )
        used = [key for name, key in keys.items() if name in self._latest]
        if used and isfinite(self._latest["loss"]):
            return (
                "Every loss term was finite, but the gradient was not. To find the term with that "
                f"gradient, set each of these to 0 in turn: `{'`, `'.join(used)}`."
            )
        return ""

    def _list_terms(self, first_step: int) -> list[str]:
        steps = self._last_steps.items()
        return [name for name, step in steps if step >= first_step and name not in _TOTALS]
