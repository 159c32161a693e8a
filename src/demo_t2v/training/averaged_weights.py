"""Temporarily swap the EMA weights into the model, for example to generate previews."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from demo_t2v.training.distributed.base import Engine


@contextmanager
def averaged_weights(engine: Engine) -> Iterator[None]:
    """Swap in the EMA weights, which are the ones exported to `final/`, for the enclosed block.

    No tensors are copied. With FSDP or DeepSpeed, the model is left unchanged.
    """
    _swap_weights(engine)
    try:
        yield
    finally:
        _swap_weights(engine)


def _swap_weights(engine: Engine) -> None:
    if engine.average is not None and type(engine) is Engine:
        pairs = zip(engine.parameters.values(), engine.average.shadow_params, strict=True)
        for current, average in pairs:
            current.data, average.data = average.data, current.data
