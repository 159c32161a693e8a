"""Regional `torch.compile`, and checks for the tools that compile models and extensions."""

from __future__ import annotations

import logging
import os
import shutil
import sysconfig
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.operating_system import CXX_COMPILER, TRITON_NEEDS_COMPILER, TRITON_PACKAGE

_RECOMPILE_LIMIT: Final = 64
"""Maximum number of compilations per block. A block is recompiled for each new channel width,
resolution or batch size.
"""

_log = logging.getLogger(__name__)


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
    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.is_file():
        raise UserError(
            f"{what} requires the Python headers, but {header} does not exist. Install python3-dev."
        )
