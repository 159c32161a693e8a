"""An import finder that keeps old import paths working, without deprecation warnings."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

from demo_t2v._compat.aliases import FALLBACKS, MODULES, NAMES
from demo_t2v._compat.members import MEMBERS, REMOVED, add_member_aliases

_PREFIX: Final = "demo_t2v."
_ALIAS_PARENTS: Final = {path.rpartition(".")[0] for path in MODULES}
_PATCHED: Final = {path.rpartition(".")[0] for path in (*NAMES, *MEMBERS)}.union(
    FALLBACKS, _ALIAS_PARENTS
)
"""Modules that must be patched with a `__getattr__` hook, a `__path__` or extra class members for
their aliases to work.
"""


def install() -> None:
    """Enable the aliases. Calling this function again has no effect."""
    if not any(isinstance(finder, AliasFinder) for finder in sys.meta_path):
        # This finder must precede the path finder, which would load a second copy of each submodule
        # of an aliased package under the old name.
        sys.meta_path.insert(0, AliasFinder())


class AliasFinder(MetaPathFinder):
    """Resolves old module paths, and patches current modules so that old names still work."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(_PREFIX):
            return None
        module = fullname.removeprefix(_PREFIX)
        alias = _resolve_module(module)
        if isinstance(alias, str):
            exists = find_spec(_PREFIX + alias) is not None
            return ModuleSpec(fullname, _AliasLoader(_PREFIX + alias)) if exists else None
        if alias is not None:
            return ModuleSpec(fullname, _SplitLoader(alias), is_package=module in _ALIAS_PARENTS)
        if module not in _PATCHED:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.loader is not None:
            spec.loader = _PatchingLoader(spec.loader)
        return spec


def alias_getattr(module_name: str, *fallbacks: str) -> Callable[[str], Any]:
    """Build a module `__getattr__` that looks a name up in `NAMES`, then in `fallbacks`."""

    def lookup(name: str) -> Any:
        if name == "__all__":  # for `from MODULE import *`
            return _list_public_names(module_name, fallbacks)
        if target := NAMES.get(f"{module_name.removeprefix(_PREFIX)}.{name}"):
            module, _, new_name = target.rpartition(".")
            return getattr(import_module(_PREFIX + module), new_name)
        # The import system probes for dunder names and submodules. Neither should load a fallback.
        if not name.startswith("__") and not _is_submodule(module_name, name):
            for fallback in fallbacks:
                candidate = import_module(_PREFIX + fallback)
                if hasattr(candidate, name):
                    return getattr(candidate, name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    return lookup


def _list_old_names(module_name: str) -> list[str]:
    """List the public names of a module that have been renamed or moved."""
    path = module_name.removeprefix(_PREFIX)
    pairs = (old.rpartition(".") for old in NAMES)
    return [name for module, _, name in pairs if module == path and not name.startswith("_")]


def _list_public_names(module_name: str, fallbacks: Sequence[str]) -> list[str]:
    """List the names that a star import provides if the module defines no `__all__`."""
    modules = (sys.modules[module_name], *(import_module(_PREFIX + part) for part in fallbacks))
    current = (name for module in modules for name in vars(module) if not name.startswith("_"))
    return [*dict.fromkeys([*current, *_list_old_names(module_name)])]


def _is_submodule(package: str, name: str) -> bool:
    path = getattr(sys.modules.get(package), "__path__", None)
    return bool(path) and PathFinder.find_spec(f"{package}.{name}", path) is not None


def _resolve_module(module: str) -> str | tuple[str, ...] | None:
    """Resolve an old module path, falling back to the alias of its nearest parent package."""
    if module in MODULES:
        return MODULES[module]
    package, _, child = module.rpartition(".")
    target = _resolve_module(package) if package else None
    return f"{target}.{child}" if isinstance(target, str) else None


class _AliasLoader(Loader):
    """Makes an old import path return the module that replaced it."""

    def __init__(self, target: str) -> None:
        self._target = target

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns this entry. Returning the target from `create_module` instead
        # would overwrite the target's `__spec__`.
        sys.modules[module.__name__] = import_module(self._target)


class _SplitLoader(Loader):
    """Recreates a module that has since been split into several modules.

    The recreated module is empty and forwards attribute lookups to the new modules.
    """

    def __init__(self, parts: tuple[str, ...]) -> None:
        self._parts = parts

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = alias_getattr(module.__name__, *self._parts)


class _PatchingLoader(Loader):
    """Runs a module with its regular loader, then installs the module's alias hooks."""

    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)  # `get_code`, `get_source` and so on

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._loader
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)

        path, namespace = module.__name__.removeprefix(_PREFIX), vars(module)
        if path in _ALIAS_PARENTS:
            namespace.setdefault("__path__", [])  # only a package can have submodules
        for class_path, renames in MEMBERS.items():
            parent, _, class_name = class_path.rpartition(".")
            if parent == path:
                for name in REMOVED.get(class_path, ()):
                    method = getattr(import_module("demo_t2v._compat.methods"), name)
                    setattr(namespace[class_name], name, method)
                add_member_aliases(namespace[class_name], renames)
        if "__all__" in namespace:
            namespace["__all__"] = [*namespace["__all__"], *_list_old_names(module.__name__)]
        lookup_alias = alias_getattr(module.__name__, *FALLBACKS.get(path, ()))
        lookup_first = namespace.get("__getattr__")

        def lookup(name: str) -> Any:
            if lookup_first is not None:
                try:
                    return lookup_first(name)
                except AttributeError:
                    pass
            return lookup_alias(name)

        namespace["__getattr__"] = lookup
