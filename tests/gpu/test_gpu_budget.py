"""The limit that a typed `--max-memory` puts on PyTorch's allocator."""

from contextlib import ExitStack

import pytest
import torch

from demo_t2v.core.devices import limit_allocator, resolve_device

GIB = 1 << 30


def test_limit_holds_until_the_last_of_two_overlapping_runs_ends(device, reserve):
    """Runs in two threads need not end in reverse order. The CPU has no limit."""
    reserve(vram=3, ram=0)
    name = resolve_device(device, "auto")[0]

    def allocate() -> None:
        size = 2 * GIB if device == "cuda" else 1
        torch.empty(size, dtype=torch.uint8, device=name)

    with ExitStack() as first, ExitStack() as second:
        is_limited = first.enter_context(limit_allocator(name, GIB // 2))
        assert is_limited == (device == "cuda")
        second.enter_context(limit_allocator(name, GIB))
        first.close()
        if is_limited:
            torch.cuda.empty_cache()  # a cached block would not count as a new allocation
            with pytest.raises(torch.OutOfMemoryError):
                allocate()
    allocate()
    assert not is_limited or torch.cuda.get_per_process_memory_fraction(name) == 1
