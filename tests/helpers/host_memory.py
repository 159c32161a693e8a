"""Simulate a machine with little memory."""

from types import SimpleNamespace

import psutil
import pytest


def limit_ram(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Make the operating system report `size` bytes of RAM and no swap space."""
    ram = psutil.virtual_memory()._replace(total=size)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: ram)
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(total=0))
