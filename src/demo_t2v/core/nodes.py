"""Notice a node that fails before training starts, since launchers stop only their own node.

The ranks wait in the barriers of an extra Gloo group, which fail as soon as a peer's process ends.
"""

from __future__ import annotations

import socket
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from threading import Thread
from typing import Any, Final

import psutil

from demo_t2v.core.errors import CommandStopped
from demo_t2v.core.launch import (
    connect_to_store,
    get_rank,
    get_world_size,
    is_multi_node,
    uses_torchrun_store,
)
from demo_t2v.core.messages import inform, warn_once

COLLECTIVE_TIMEOUT: Final = timedelta(days=1)
"""Timeout for collective operations. NCCL's default of ten minutes is too short if rank 0 generates
long previews or writes a checkpoint to a slow disk."""
GLOO_TIMEOUT: Final = timedelta(seconds=10)
"""Time for Gloo to connect once all ranks are present. It may try five times."""
_TORCHRUN_JOIN_SECONDS: Final = 300
"""Time that a failed rank waits for the others. torchrun starts all ranks together, but after a
restart they may never find each other."""
_KEEPALIVE_SECONDS: Final = 60
_joining: list[Future[tuple[Any, Any]]] = []
"""The store and the group, once `join_nodes` was called. Both stay open until the process exits."""


def join_nodes() -> None:
    """Start connecting to the other nodes, in a thread so that bad input is reported meanwhile."""
    if _joining or not is_multi_node():
        return
    import torch.distributed.elastic.utils.store  # noqa: F401 (threads must not import at once)

    def connect() -> None:
        try:
            future.set_result(_connect())
        except Exception as error:
            future.set_exception(error)

    future: Future[tuple[Any, Any]] = Future()
    _joining.append(future)
    Thread(target=connect, daemon=True).start()


def wait_for_nodes() -> None:
    """After `join_nodes`, wait for all ranks, and raise CommandStopped if one has exited."""
    if not (_joining and is_multi_node()):
        return
    inform("Waiting for the other nodes.")
    _, group = _joining[0].result()
    if group is None:
        warn_once(
            "Gloo cannot connect the nodes, so a node that fails at startup will not stop the "
            "others. To fix this, set GLOO_SOCKET_IFNAME to the network interface on every node "
            "(over SSH, in `.deepspeed_env`)."
        )
        return
    from torch.distributed import BarrierOptions

    options = BarrierOptions()
    options.timeout = COLLECTIVE_TIMEOUT
    try:
        group.barrier(options).wait()
    except RuntimeError as error:
        raise CommandStopped(
            "Another process stopped before training began. Check the output of each node."
        ) from error


def finish_joining() -> None:
    """Delay the exit of a failed rank until the other nodes are connected and can notice it."""
    if wait(_joining, timeout=5).not_done:
        inform(
            "This process exits once the others have joined, so that they stop too.", any_rank=True
        )
        wait(_joining, timeout=_TORCHRUN_JOIN_SECONDS if uses_torchrun_store() else None)


def _connect() -> tuple[Any, Any]:
    """Return the store and a Gloo group, which is None if the network is set up only for NCCL."""
    from torch.distributed import PrefixStore, ProcessGroupGloo  # type: ignore[attr-defined]
    from torch.distributed.elastic.utils.store import synchronize

    rank, world = get_rank(), get_world_size()
    store = connect_to_store(COLLECTIVE_TIMEOUT)
    command = store.add(f"commands/{rank}", 1) if uses_torchrun_store() else 0
    store = PrefixStore(f"nodes/{command}", store)
    store.set(f"present/{rank}", "")  # unlike a counter, this lets a corrected node join again
    store.wait([f"present/{other}" for other in range(world)])
    try:
        group: Any = ProcessGroupGloo(store, rank, world, GLOO_TIMEOUT)
        group.barrier().wait()  # Gloo may connect lazily
    except RuntimeError:
        group = None
    with suppress(Exception):  # most networks work without keepalive
        _enable_keepalive()
    answer = b"no" if group is None else b"yes"
    answers = synchronize(store, answer, rank, world, "gloo", COLLECTIVE_TIMEOUT.total_seconds())
    return store, None if b"no" in answers else group


def _enable_keepalive() -> None:
    """Keep firewalls from dropping idle connections on Linux. Gloo has no option for this."""
    # With this flag, Python does not apply its default timeout, which would make the original
    # socket non-blocking too. The flag itself changes nothing on an existing socket.
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK  # type: ignore[attr-defined,unused-ignore]
    for connection in psutil.Process().net_connections("tcp"):
        if connection.raddr:
            with suppress(OSError), socket.fromfd(connection.fd, connection.family, kind) as copy:
                copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_SECONDS)  # type: ignore[attr-defined,unused-ignore]
                copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_SECONDS)
                copy.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
