"""On MPS, micro-batches are loaded only while the training thread waits for them."""

from threading import Event
from types import SimpleNamespace

import pytest
import torch

from demo_t2v.training.data import prefetch
from demo_t2v.training.data.prefetch import DataStalledError, Prefetcher


def make_engine(device, load):
    return SimpleNamespace(
        device=torch.device(device),
        task=SimpleNamespace(batch=load, samples=None),
        config=SimpleNamespace(num_steps=5, batch_size=2, num_workers=0),
        iter_micro_batches=lambda start: [(range(start, start + 2), True)],
    )


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize(("device", "ahead"), [("cpu", 1), ("xpu", 1), ("mps", 0)])
def test_only_thread_safe_devices_load_ahead(device, ahead, steps):
    loaded = []

    def load(numbers):
        loaded.append(numbers)
        return numbers

    with Prefetcher(make_engine(device, load), 1, 2) as batches:
        found = [batch for _ in range(steps) for batch, _ in batches.iter_step_batches()]
    expected = [range(2, 4), range(4, 6), range(6, 8)]
    assert found == expected[:steps]
    assert loaded == expected[: steps + ahead]


def test_stopping_run_waits_for_a_slow_load_but_not_for_a_stalled_one(monkeypatch):
    monkeypatch.setattr(prefetch, "_STALL_SECONDS", 0)
    release = Event()
    delays = iter([0.05, 60])
    engine = make_engine("mps", lambda _: release.wait(next(delays)))
    with Prefetcher(engine, 0, 0, is_stopping=lambda: True) as batches:
        assert len(list(batches.iter_step_batches())) == 1
        monkeypatch.setattr(prefetch, "_SERIAL_STALL_SECONDS", 0)
        with pytest.raises(DataStalledError):
            list(batches.iter_step_batches())
    release.set()
