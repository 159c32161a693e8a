"""Let ranks wait for the one that prepares the feature cache, before a process group exists."""

from __future__ import annotations

import json
import os
import socket
import time
from contextlib import suppress
from typing import Any, Final

from demo_t2v.core.errors import CommandStopped
from demo_t2v.core.launch import connect_to_store, get_rank, get_world_size
from demo_t2v.core.nodes import COLLECTIVE_TIMEOUT

STOPPED: Final = "Another process stopped while preparing the feature cache. Check its output."
_POLL_SECONDS: Final = 0.2
_open_stores: list[Any] = []
"""Rank 0 may host the store, which must outlive the other ranks' last read."""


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
