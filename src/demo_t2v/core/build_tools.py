"""What torch needs on this machine to compile networks and extensions."""

from __future__ import annotations

import logging
import os
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from demo_t2v.core.errors import UserError

_log = logging.getLogger(__name__)


def check_compiler(device: str) -> None:
    """Raise UserError unless torch.compile has what it needs for `device` (`cpu`, `cuda:0`)."""
    kind = device.partition(":")[0]
    if kind in ("cuda", "xpu"):
        if find_spec("triton") is None:
            raise UserError(f"--compile requires Triton on {kind}. Run `pip install triton`.")
        if sys.platform != "win32":  # where triton brings a compiler
            _check_tools("C", "CC", ("gcc", "clang"))  # as triton.runtime.build
    elif kind == "cpu":
        default = {"win32": "cl", "darwin": "clang++"}.get(sys.platform, "g++")
        _check_tools("C++", "CXX", (default,))  # as torch._inductor.cpp_builder
    else:
        raise UserError(f"--compile is not supported on {kind}. Use cpu, cuda or xpu.")


def check_extension_compiler(what: str) -> None:
    """Raise UserError unless torch can compile an extension in C++, which `what` needs."""
    _check_tools("C++", "CXX", ("c++",), what)  # as torch.utils.cpp_extension


def extensions_folder() -> Path:
    """Where torch keeps the extensions that it compiled, such as those of DeepSpeed."""
    from torch.utils.cpp_extension import get_default_build_root

    return Path(os.environ.get("TORCH_EXTENSIONS_DIR") or get_default_build_root())


def warn_of_locks() -> None:
    """Log the locks on extensions. A compilation that was killed leaves its lock, on which the next
    process waits for ever.
    """
    for lock in extensions_folder().glob("**/lock"):
        _log.warning(
            "%s: Waiting for another build to release this lock. If no build is running, delete "
            "the file.",
            lock,
        )


def _check_tools(
    language: str, variable: str, defaults: Sequence[str], what: str = "--compile"
) -> None:
    """Raise UserError without the compiler that `variable` or `defaults` name, or headers."""
    names = [os.environ[variable]] if variable in os.environ else defaults
    if not any(map(shutil.which, names)):
        raise UserError(
            f"{what} requires a {language} compiler, but {' or '.join(names)} could not be "
            f"found. Install one, or set {variable} to the compiler to use."
        )
    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.is_file():
        raise UserError(
            f"{what} requires the Python headers, but {header} does not exist. Install python3-dev."
        )
