"""The connections between nodes stay open behind a firewall that drops idle ones."""

import os
import socket
from unittest.mock import Mock

import psutil
import pytest
from torch import distributed

from demo_t2v.core import nodes
from helpers.systems import needs_linux

pytestmark = needs_linux("TCP keepalive")


@pytest.fixture(autouse=True)
def _single_node(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(nodes, "connect_to_store", lambda _: distributed.HashStore())


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize("default_timeout", [None, 15])
def test_connections_get_keepalive_and_keep_their_blocking_mode(is_blocking, default_timeout):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.setblocking(is_blocking)
        previous = socket.getdefaulttimeout()
        socket.setdefaulttimeout(default_timeout)
        try:
            nodes._connect()
        finally:
            socket.setdefaulttimeout(previous)
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
        assert os.get_blocking(client.fileno()) == is_blocking


@pytest.mark.parametrize("error", [psutil.AccessDenied, AttributeError, OSError, RuntimeError])
def test_nodes_connect_if_keepalive_cannot_be_set(error, monkeypatch):
    monkeypatch.setattr(psutil.Process, "net_connections", Mock(side_effect=error))
    _, group = nodes._connect()
    assert group.size() == 1
