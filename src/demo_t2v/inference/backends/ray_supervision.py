"""Supervise Ray actors: limit their retries, and pass their warnings and errors to the driver.

The driver does not show Ray's logs. `RetryLimit` has its own process, so this module must not
import torch.
"""

from __future__ import annotations

import json
import logging
import pickle
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from traceback import format_exception
from typing import Any, Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.unused_packages import diagnose_broken_package

_BASES: Final = (UserError, OSError, RuntimeError, Exception)  # the CLI tells these apart
_MAX_DEATHS: Final = 4
Rows = list[tuple[str, Any]]


class WarningCollector(logging.Handler):
    """Appends this process's warnings to `rows`, as the fields of a log record."""

    def __init__(self, rows: list[tuple[str, Any]]) -> None:
        super().__init__(logging.WARNING)
        self.rows = rows
        logging.captureWarnings(True)
        logging.root.addHandler(self)
        for name, logger in [*logging.root.manager.loggerDict.items()]:
            is_internal = name.startswith(("ray", "torch.__"))  # a handler would enable tracing
            if isinstance(logger, logging.Logger) and not logger.propagate and not is_internal:
                logger.addHandler(self)  # torch, diffusers and transformers bypass the root logger

    def emit(self, record: logging.LogRecord) -> None:
        """Store the warning with its source line, which the CLI uses to group similar ones."""
        keys = ("name", "levelno", "levelname", "pathname", "lineno")
        fields = {key: getattr(record, key) for key in keys}
        if record.name == "py.warnings":  # share one source line, so do not group them
            fields["each"] = True
        self.rows.append(("warning", fields | {"msg": self.format(record).rstrip()}))


def pack_error(error: Exception) -> dict[str, Any]:
    """Convert an error and its traceback to JSON values."""
    trace = "".join(format_exception(error)).rstrip()
    if not isinstance(error, UserError) and (problem := diagnose_broken_package(error)):
        error = UserError(problem)  # the diagnosis needs the traceback's frames
    base = [isinstance(error, base) for base in _BASES].index(True)
    packed = {"name": type(error).__name__, "base": base, "text": str(error), "trace": trace}
    with suppress(Exception):
        packed["pickle"] = pickle.dumps(error).hex()
    return packed


def unpack_error(packed: dict[str, Any]) -> Exception:
    """Restore an error, or build one with the same class name and text if unpickling fails."""
    error: Exception = type(packed["name"], (_BASES[packed["base"]],), {})(packed["text"])
    with suppress(Exception):
        original = pickle.loads(bytes.fromhex(packed["pickle"]))
        error = original if str(original) == packed["text"] else error
    error.add_note(f"In a Ray actor:\n{packed['trace']}")
    return error


def read_outcomes(blocks: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield the outcomes in the actors' rows, log each warning once, and raise the first error."""
    shown: set[str] = set()
    for kind, entry in (json.loads(row) for block in blocks for row in block["result"]):
        if kind == "error":
            raise unpack_error(entry)
        if kind != "warning":
            yield kind, entry
        elif entry["msg"] not in shown:
            shown.add(entry["msg"])
            if (logger := logging.getLogger(entry["name"])).isEnabledFor(entry["levelno"]):
                logger.handle(logging.makeLogRecord(entry))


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
