"""Work distribution and progress reporting for multi-process generation.

torchrun, accelerate and DeepSpeed start each process with RANK, WORLD_SIZE, MASTER_ADDR and
MASTER_PORT. The processes communicate through a `torch.distributed` store, without a process group.
After finishing a batch, each process claims the next batch from a shared counter, so slower devices
simply handle fewer batches instead of holding up the faster ones. Rank 0 decides which videos to
generate and reports the results.
"""

from __future__ import annotations

import hashlib
import json
import socket
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, Self

from demo_t2v.core.errors import RankError, UserError
from demo_t2v.core.launch import connect_to_store, get_rank, get_world_size
from demo_t2v.core.path_checks import exists_uncached
from demo_t2v.core.temporary_files import temporary_path
from demo_t2v.inference.jobs import Outcome
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan, PlannedVideo
from demo_t2v.inference.request import Request

if TYPE_CHECKING:
    from torch.distributed import Store  # type: ignore[attr-defined]

TIMEOUT: Final = 900.0
"""Timeout in seconds. If no progress is made for this long, the other processes count as lost."""
_POLL_INTERVAL: Final = 0.2


class OtherProcessError(UserError):
    """Raised to exit silently after an error that another process is responsible for reporting."""

    def __init__(self) -> None:
        super().__init__("")


class LostProcessError(RuntimeError):
    """Raised when another process exits or hangs before finishing its work."""


@contextmanager
def create_marker_file(folder: Path) -> Iterator[Path]:
    """Create a temporary marker file in `folder` and yield it.

    Other processes look for this file to verify that they have access to the same folder.
    """
    with temporary_path(folder / uuid.uuid4().hex) as marker_file:
        marker_file.touch()
        yield marker_file


@dataclass(frozen=True)
class ProgressCounts:
    """Totals across all processes: denoising steps, generated videos and failed videos."""

    steps: int
    made: int
    failed: int


class _LocalStore:
    """The counters and lists of a `torch.distributed` store, for a single process."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._texts: defaultdict[str, list[str]] = defaultdict(list)
        self._lock = Lock()

    def add(self, key: str, amount: int) -> int:
        with self._lock:
            self._counts[key] += amount
            return self._counts[key]

    def append(self, key: str, text: str) -> None:
        self._texts[key].append(text)

    def check(self, keys: Sequence[str]) -> bool:
        return all(key in self._texts for key in keys)

    def get(self, key: str) -> str:
        return "".join(self._texts[key])


@dataclass(frozen=True)
class Coordinator:
    """Distributes a command's jobs across processes through a shared key-value store.

    `world` is the number of processes.
    """

    shared: Store | None = None
    """The shared store, or None for a single process."""
    rank: int = 0
    world: int = 1
    timeout: float = TIMEOUT
    """Seconds to wait for the other processes before giving up."""

    @classmethod
    def join(cls) -> Self:
        """Connect to the other processes started by the launcher."""
        if get_world_size() == 1:
            return cls()
        return cls(connect_to_store(), get_rank(), get_world_size())

    @cached_property
    def store(self) -> Any:
        """The key-value store shared by all processes."""
        return _LocalStore() if self.shared is None else self.shared

    @property
    def is_main(self) -> bool:
        """Whether this process is rank 0."""
        return self.rank == 0

    def share_plan(
        self, request: Request, folder: OutputFolder, make_plan: Callable[[], Plan]
    ) -> Plan:
        """Call `make_plan` on rank 0, and return its result on every rank.

        Raises:
            UserError: If this process has different jobs than rank 0 or cannot access the folder.
            OtherProcessError: If the error occurred in another process, which reports it.
        """
        if self.world == 1:
            return make_plan()
        signature = json.dumps([request.shared, [job.manifest_fields for job in request.jobs]])
        digest = hashlib.sha256(signature.encode()).hexdigest()
        with ExitStack() as stack:
            if self.is_main:
                work: dict[str, Any] | None = None  # None tells the other ranks that rank 0 failed
                try:
                    plan = make_plan()
                    marker = ""
                    if plan.missing:
                        marker = stack.enter_context(create_marker_file(folder.path)).name
                    videos = [astuple(video) for video in plan.videos.values()]
                    work = {"given": digest, "mark": marker, "videos": videos}
                    work["rest"] = [plan.replaced, plan.marker]
                finally:
                    self._set("work", work)
            work = self._get("work")
            if work is None:
                raise OtherProcessError
            problem = ""
            if work["given"] != digest:
                problem = "It was launched with different prompts or settings than rank 0."
            elif work["mark"] and not exists_uncached(folder.path / work["mark"]):
                problem = (
                    f"It cannot access the output folder {folder.path.absolute()} of rank 0. Use a "
                    "file system that all processes share."
                )
            self._set(f"ready/{self.rank}", problem)
            if problem:
                raise RankError(
                    f"Rank {self.rank} on {socket.gethostname()} cannot start. {problem}"
                )
            if self.is_main:
                problems = [self._get(f"ready/{rank}") for rank in range(self.world)]
                self._set("begin", not any(problems))
        if not self._get("begin"):
            raise OtherProcessError
        if not work["mark"]:  # rank 0 may host the store, so it must be the last to exit
            self._set(f"begun/{self.rank}", True)
            if self.is_main:
                for rank in range(self.world):
                    self._get(f"begun/{rank}")
        pairs = zip(dict.fromkeys(request.jobs), work["videos"], strict=True)
        return Plan(
            request.shared, {job: PlannedVideo(*video) for job, video in pairs}, *work["rest"]
        )

    def run_on_main(self, action: Callable[[], object]) -> None:
        """Call `action` on rank 0, while the other ranks wait. Use this once per command."""
        try:
            if self.is_main:
                action()
        finally:
            if self.world > 1 and self.is_main:
                self._set("acted", True)
        if not self.is_main:
            self._get("acted")

    def iter_assigned_batches(self, count: int, lockstep: bool = False) -> Iterator[int | None]:
        """Yield the indices of the batches assigned to this process.

        Each of the `count` batches is assigned to exactly one process. With `lockstep`, all
        processes run the same number of rounds, as sharded models require. If no batch is left for
        this process in the last round, None is yielded instead of an index.
        """
        if lockstep:
            for first in range(0, count, self.world):
                yield first + self.rank if first + self.rank < count else None
            return
        while (index := self.store.add("assigned", 1) - 1) < count:
            yield index

    def add_steps(self, steps: int) -> None:
        """Add this process's denoising steps to the shared total."""
        self.store.add("steps", steps)

    def get_counts(self) -> ProgressCounts:
        """Return the current totals across all processes."""
        return ProgressCounts(*(int(self.store.add(key, 0)) for key in ("steps", "made", "failed")))

    def record_outcome(self, kind: Outcome, entry: Mapping[str, Any]) -> None:
        """Record a generated video or a failure in the shared store."""
        self.store.append(f"{kind}/entries", json.dumps(entry) + "\n")
        self.store.add(kind, 1)

    def get_records(self, kind: Outcome) -> list[Mapping[str, Any]]:
        """Return the records of all generated videos or all failures, depending on `kind`."""
        key = f"{kind}/entries"
        lines = self.store.get(key).splitlines() if self.store.check([key]) else []
        return [json.loads(line) for line in lines]

    def finish(self) -> None:
        """Mark this process as finished."""
        self.store.add("finished", 1)

    def wait(self, on_poll: Callable[[], None]) -> None:
        """On rank 0, wait for all processes to finish. Raises LostProcessError if they stall."""
        counts = self.get_counts()
        since = time.monotonic()
        while (finished := self.store.add("finished", 0)) < self.world:
            time.sleep(_POLL_INTERVAL)
            on_poll()
            if (now := self.get_counts()) != counts:
                counts = now
                since = time.monotonic()
            elif time.monotonic() - since > self.timeout:
                raise LostProcessError(
                    f"Timed out waiting for {self.world - finished} of {self.world} processes, "
                    f"which made no progress for {self.timeout:.0f} s."
                )

    def _set(self, key: str, value: Any) -> None:
        self.store.set(key, json.dumps(value))

    def _get(self, key: str) -> Any:
        """Wait until `key` is set and return its value."""
        self.store.wait([key], timedelta(seconds=self.timeout))
        return json.loads(self.store.get(key))
