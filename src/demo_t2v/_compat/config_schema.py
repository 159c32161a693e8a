"""Schema helpers with the argument names of earlier releases."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pydantic.fields import FieldInfo

from demo_t2v.config.schema import iter_fields


def fields_of(kind: Any, above: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """Call `iter_fields`, passing the old `above` argument as `prefix`."""
    return iter_fields(kind, above)
