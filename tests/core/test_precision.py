"""`disable_tf32` under both of torch's APIs. The settings exist without a GPU too."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import torch
from torch import backends

from demo_t2v.core.precision import disable_tf32
from helpers.precision import uses_tf32

OPERATIONS = (backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul, backends.mkldnn.matmul)
OLD_GETTERS = (
    lambda: backends.cudnn.allow_tf32,
    lambda: backends.cuda.matmul.allow_tf32,
    torch.get_float32_matmul_precision,
)
CALLERS = {
    "default": lambda: None,
    "old, off": lambda: setattr(backends.cudnn, "allow_tf32", False),
    "old, on": lambda: setattr(backends.cuda.matmul, "allow_tf32", True),
    "old, medium": lambda: torch.set_float32_matmul_precision("medium"),
    "new, off": lambda: setattr(backends.cudnn.conv, "fp32_precision", "ieee"),
    "new, on": lambda: setattr(backends.cuda.matmul, "fp32_precision", "tf32"),
    "new, inherited": lambda: setattr(backends, "fp32_precision", "tf32"),
}


@pytest.fixture(autouse=True)
def restore_defaults() -> Iterator[None]:
    yield
    backends.fp32_precision = "none"
    backends.cudnn.allow_tf32 = True
    torch.set_float32_matmul_precision("highest")
    backends.cuda.matmul.fp32_precision = backends.mkldnn.matmul.fp32_precision = "none"


def read_settings() -> list[Any]:
    settings = [operation.fp32_precision for operation in OPERATIONS]
    for getter in OLD_GETTERS:
        try:
            settings.append(getter())
        except RuntimeError:
            settings.append("mixed APIs")
    return settings


@pytest.mark.parametrize("caller", CALLERS.values(), ids=CALLERS)
def test_tf32_is_off_inside_and_restored_after_an_error(caller: Callable[[], None]) -> None:
    caller()
    before = read_settings()
    inside = []

    @disable_tf32()
    def fail() -> None:
        inside.extend([uses_tf32(), read_settings()])
        raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert not inside[0]
    assert "mixed APIs" in before or "mixed APIs" not in inside[1]
    assert read_settings() == before


def test_inherited_setting_still_follows_its_parent() -> None:
    backends.fp32_precision = "tf32"
    with disable_tf32():
        pass
    backends.fp32_precision = "ieee"
    assert backends.cuda.matmul.fp32_precision == "ieee"


def test_last_of_overlapping_blocks_restores_the_setting() -> None:
    """The blocks of two threads need not end in reverse order."""
    with ExitStack() as second:
        with disable_tf32():
            second.enter_context(disable_tf32())
        assert not uses_tf32()
    assert uses_tf32()
