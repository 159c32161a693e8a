"""Coordinate the ranks through the launcher's store, before a process group exists."""

from __future__ import annotations

import json
import os
import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import CommandStopped, ConfigError
from demo_t2v.core.launch import (
    connect_to_store,
    describe_rank,
    get_rank,
    get_world_size,
    is_multi_node,
)
from demo_t2v.core.nodes import COLLECTIVE_TIMEOUT, wait_for_nodes
from demo_t2v.core.path_checks import exists_uncached
from demo_t2v.core.temporary_files import temporary_path

STOPPED: Final = "Another process stopped while preparing the feature cache. Check its output."
_POLL_SECONDS: Final = 0.2
_open_stores: list[Any] = []
"""Rank 0 may host the store, which must outlive the other ranks' last read."""


@contextmanager
def require_shared_folder(log_dir: Path) -> Iterator[None]:
    """Raise ConfigError on all ranks unless they see the `log_dir` that rank 0 has created.

    Only rank 0 writes checkpoints, so a node with its own copy of the folder could never resume.
    The store stays open until the block ends, because the process group shares its server.
    """
    if not is_multi_node():
        yield
        return
    wait_for_nodes()
    store = connect_to_store(COLLECTIVE_TIMEOUT)
    if outsiders := _list_outsiders(store, log_dir):
        raise ConfigError(
            f"The run folder {log_dir} of rank 0 is not visible to {outsiders[0]}. Set `log_dir` "
            "to a folder on a file system that all nodes share."
        )
    yield


def _list_outsiders(store: Any, log_dir: Path) -> list[str]:
    """Describe each rank that cannot see a file that rank 0 creates (collective)."""
    rank = get_rank()
    ranks = range(get_world_size())
    run = store.add(f"runs/{rank}", 1)  # a program may train several times
    with ExitStack() as stack:
        if rank == 0:
            marker = stack.enter_context(temporary_path(log_dir / uuid.uuid4().hex))
            marker.touch()
            store.set(f"{run}/marker", marker.name)
        is_shared = exists_uncached(log_dir / store.get(f"{run}/marker").decode())
        answer = "" if is_shared else describe_rank()
        store.set(f"{run}/answer/{rank}", answer)
        answers = [store.get(f"{run}/answer/{other}").decode() for other in ranks]
    # Rank 0 may host the store, so it must not exit before the other ranks have read the answers.
    store.set(f"{run}/done/{rank}", "")
    if rank == 0:
        store.wait([f"{run}/done/{other}" for other in ranks])
    return [answer for answer in answers if answer]


class RankMessages:
    """Passes JSON values through the launcher's store. All ranks must create one together."""

    def __init__(self) -> None:
        self._store = connect_to_store(COLLECTIVE_TIMEOUT) if get_world_size() > 1 else None
        if self._store is not None:
            _open_stores[:] = [self._store]
            self._run = self._store.add(f"caches/{get_rank()}", 1)  # a recipe has several runs

    def send(self, topic: str, value: object) -> None:
        """Publish a value to all ranks."""
        if self._store is not None:
            with suppress(RuntimeError):  # the next collective call reports a lost store
                self._store.set(f"caches/{self._run}/{topic}", json.dumps(value))

    def receive(self, topic: str) -> Any:
        """Wait for a value without a timeout, since encoding can take days."""
        assert self._store is not None
        key = f"caches/{self._run}/{topic}"
        try:
            while not self._store.check([key]):
                time.sleep(_POLL_SECONDS)
            return json.loads(self._store.get(key))
        except RuntimeError as error:
            raise CommandStopped(STOPPED) from error


def get_node_name() -> str:
    """Return a name that the ranks of this node share."""
    return os.environ.get("GROUP_RANK") or socket.gethostname()
