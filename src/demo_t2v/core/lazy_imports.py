"""Lazy exports for packages whose submodules load heavy dependencies."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from importlib import import_module
from typing import Any


def make_lazy_getattr(package: str, exports: Mapping[str, Collection[str]]) -> Callable[[str], Any]:
    """Build a package `__getattr__` that imports each exported name on first use.

    Args:
        package: The `__name__` of the package.
        exports: Maps the full name of each module to the names exported from that module.
    """

    def lookup(name: str) -> Any:
        for module, names in exports.items():
            if name in names:
                return getattr(import_module(module), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return lookup
