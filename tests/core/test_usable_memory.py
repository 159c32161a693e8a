"""An integrated GPU can use the RAM that the page cache occupies."""

from types import SimpleNamespace

import psutil
import pytest
import torch

from demo_t2v.core import devices


@pytest.mark.parametrize(
    ("is_integrated", "free", "available", "ram", "usable"),
    [
        pytest.param(1, 3, 113, 120, 115, id="full page cache"),
        pytest.param(1, 3, 4, 120, 6, id="busy"),
        pytest.param(1, 100, 113, 16, 16, id="container limit"),
        pytest.param(0, 3, 113, 120, 5, id="busy discrete GPU"),
        pytest.param(0, 100, 4, 16, 102, id="discrete GPU with little RAM"),
    ],
)
def test_usable_memory(monkeypatch, is_integrated, free, available, ram, usable):
    """Sizes are in GiB. This process has already reserved 2 GiB."""
    gpu = SimpleNamespace(name="GPU", total_memory=120 << 30, is_integrated=is_integrated)
    host = SimpleNamespace(available=available << 30)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (free << 30, gpu.total_memory))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 2 << 30)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: host)
    monkeypatch.setattr(devices, "get_ram", lambda: ram << 30)
    assert devices.get_usable_memory("cuda:0") == usable << 30
