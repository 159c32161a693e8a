"""Regional `torch.compile`, and checks for the tools that compile models and extensions."""

from __future__ import annotations

import getpass
import logging
import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import UserError, is_out_of_memory, summarize_error
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.core.operating_system import CXX_COMPILER, TRITON_NEEDS_COMPILER, TRITON_PACKAGE

_RECOMPILE_LIMIT: Final = 64
"""Maximum number of compilations per block. A block is recompiled for each new channel width,
resolution or batch size.
"""
_CACHE_VARIABLE: Final = "TORCHINDUCTOR_CACHE_DIR"

_log = logging.getLogger(__name__)


class CompileError(UserError):
    """Raised when `torch.compile` fails, which it would also do for every other video."""


def as_compile_error(error: Exception) -> CompileError | None:
    """Convert a failure of `torch.compile` to a CompileError. Return None for other errors."""
    dynamo_errors = sys.modules.get("torch._dynamo.exc")  # slow to import
    if dynamo_errors is None or not isinstance(error, dynamo_errors.TorchDynamoException):
        return None
    cause = getattr(error, "inner_exception", error)
    if is_out_of_memory(cause):  # a smaller batch may fit
        return None
    output = str(getattr(cause, "output", None) or "")  # that of a C or C++ compiler
    lines = (line for line in output.splitlines() if "error" in line.lower())
    reason = next(lines, summarize_error(cause)).strip().rstrip(".")
    return CompileError(
        "The model could not be compiled.",
        remedy=f"Remove --compile, or fix the compiler's error: {reason}",
    )


@cache
def replace_unusable_compile_cache() -> str | None:
    """Give torch a temporary compile cache if it cannot write to its own, and return the latter.

    Call this before importing diffusers or transformers. Their import makes torch create the
    folder, even if nothing is compiled.
    """
    requested = os.environ.get(_CACHE_VARIABLE)
    if requested is not None and _make_writable_folder(Path(requested)):
        return None
    os.environ.pop(_CACHE_VARIABLE, None)
    with suppress(OSError, KeyError):  # there may be no temporary folder, or no user name
        default = Path(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
        if os.path.lexists(default) and not _make_writable_folder(default):
            os.environ[_CACHE_VARIABLE] = tempfile.mkdtemp(prefix="torchinductor_")
            return requested or str(default)
    return requested


def _make_writable_folder(folder: Path) -> bool:
    """Create a folder if necessary, and return True if this process can write to it."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        return False
    return os.access(folder, os.W_OK | os.X_OK)


def compile_blocks(network: Any) -> None:
    """Compile the repeated blocks of a diffusers model lazily, using static shapes.

    Blocks of the same class share code, so one compilation covers all blocks with the same shapes.
    Load LoRAs before calling this function. CUDA graphs are disabled because a block's graph would
    overwrite outputs that skip connections still need.
    """
    keep_recompile_limit(network)
    network.compile_repeated_blocks(dynamic=False)


def keep_recompile_limit(network: Any) -> None:
    """Raise torch's recompilation limit (8 by default) in every thread that calls `network`.

    Every input shape must be compiled, and torch 2.13 keeps the limit per thread.
    """
    _increase_recompile_limit()
    if _increase_recompile_limit not in network._forward_pre_hooks.values():
        network.register_forward_pre_hook(_increase_recompile_limit)


def _increase_recompile_limit(*_: Any) -> None:
    import torch.compiler.config

    if torch.compiler.is_compiling():
        return
    config: Any = torch.compiler.config
    config.recompile_limit = max(config.recompile_limit, _RECOMPILE_LIMIT)


def check_compiler(device: str) -> None:
    """Raise UserError if `torch.compile` cannot run on `device`, such as `cpu` or `cuda:0`."""
    kind = device.partition(":")[0]
    if kind in ("cuda", "xpu"):
        if find_spec("triton") is None:
            raise UserError(
                f"--compile requires Triton on {kind}. Run `pip install {TRITON_PACKAGE}`."
            )
        if TRITON_NEEDS_COMPILER:
            _check_build_tools("C", "CC", ("gcc", "clang"))  # same as triton.runtime.build
    elif kind == "cpu":
        _check_build_tools("C++", "CXX", (CXX_COMPILER,))
    else:
        raise UserError(
            f"--compile is not supported on {kind}. Remove the option or use a cpu, cuda or xpu "
            "device."
        )
    if unusable := replace_unusable_compile_cache():
        warn_once(
            f"Cannot write to {unusable}, so --compile caches its code in a temporary folder. Set "
            f"{_CACHE_VARIABLE} to a writable folder."
        )


def check_extension_compiler(what: str) -> None:
    """Raise UserError if torch cannot build C++ extensions. `what` names the feature in errors."""
    _check_build_tools("C++", "CXX", ("c++",), what)  # same as torch.utils.cpp_extension


def get_extensions_folder() -> Path:
    """Return the folder where torch caches compiled extensions, such as DeepSpeed's."""
    from torch.utils.cpp_extension import get_default_build_root

    return Path(os.environ.get("TORCH_EXTENSIONS_DIR") or get_default_build_root())


def is_extension_built(name: str) -> bool:
    """Return whether torch has cached the extension for this Python version and PyTorch build."""
    from torch.utils.cpp_extension import _get_build_directory

    try:
        return Path(_get_build_directory(name, verbose=False), f"{name}.so").is_file()
    except OSError:
        # The lookup creates the folder, which fails if the cache is read-only.
        return False


def warn_about_build_locks() -> None:
    """Warn about lock files in the extension cache.

    A killed build leaves its lock behind, which makes the next process wait forever.
    """
    from torch.utils import cpp_extension

    if not hasattr(cpp_extension, "FileBaton"):  # newer versions leave a file that blocks nothing
        return
    for lock in get_extensions_folder().glob("**/lock"):
        _log.warning(
            "%s: Waiting for another build to release this lock. If no build is running, delete "
            "the file.",
            lock,
        )


def warn_about_deepspeed_builds(device: str = "", cpu_adam: bool = False) -> None:
    """Announce the operators that DeepSpeed will compile, and warn if the build may fail."""
    from torch.utils.cpp_extension import TORCH_LIB_PATH

    needed = {"deepspeed_shm_comm": device == "cpu", "cpu_adam": cpu_adam}
    missing = [name for name in needed if needed[name] and not is_extension_built(name)]
    for name in missing:
        inform(
            f"DeepSpeed is compiling its {name} operator. This happens once per PyTorch build and "
            "can take several minutes.",
            any_rank=True,
        )
    if missing and " " in TORCH_LIB_PATH:  # torch passes this path to the linker without quotes
        _log.warning(
            "The build will probably fail, because %s contains a space. If it does, create the "
            "Python environment in another folder.",
            TORCH_LIB_PATH,
        )


def _check_build_tools(
    language: str, variable: str, defaults: Sequence[str], what: str = "--compile"
) -> None:
    """Raise UserError if the compiler or the Python headers are missing."""
    names = [os.environ[variable]] if variable in os.environ else defaults
    if not any(map(shutil.which, names)):
        raise UserError(
            f"{what} requires a {language} compiler, but {' or '.join(names)} could not be "
            f"found. Install one, or set {variable} to the compiler to use."
        )
    if not has_python_headers():
        header = Path(sysconfig.get_path("include"), "Python.h")
        raise UserError(
            f"{what} requires the Python headers, but {header} does not exist. Install python3-dev."
        )


def has_python_headers() -> bool:
    """Return True if a C compiler finds `Python.h`, also through its search path variables."""
    folders = [Path(sysconfig.get_path("include"))]
    for variable in ("CPATH", "C_INCLUDE_PATH"):  # as on clusters, where users install no packages
        folders += map(Path, filter(None, os.environ.get(variable, "").split(os.pathsep)))
    return any((folder / "Python.h").is_file() for folder in folders)
