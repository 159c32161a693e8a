"""Handle preinstalled packages that this project does not use, but its dependencies import."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from traceback import walk_tb
from typing import Final

from demo_t2v.core.torch_builds import format_pip_command

_DISTRIBUTIONS: Final = {
    "bitsandbytes": "bitsandbytes",
    "bs4": "beautifulsoup4",
    "flash_attn": "flash-attn",
    "gptqmodel": "gptqmodel",
    "hqq": "hqq",
    "librosa": "librosa",
    "sageattention": "sageattention",
    "scipy": "scipy",
    "sklearn": "scikit-learn",
    "soundfile": "soundfile",
    "soxr": "soxr",
    "timm": "timm",
    "torch_xla": "torch-xla",
    "torchao": "torchao",
    "torchaudio": "torchaudio",
    "torchcodec": "torchcodec",
    "torchvision": "torchvision",
    "transformer_engine": "transformer-engine",
    "xformers": "xformers",
}
"""Modules that the Hugging Face libraries import if they are installed, and their names in pip."""


def ignore_outdated_quantizers() -> None:
    """Make peft treat a torchao or gptqmodel that is too old for it as not installed.

    peft would otherwise refuse every LoRA, even for a model that is not quantized. Since peft
    caches its checks, the package is hidden for one call only, and other code can still use it.
    """
    for package in ("torchao", "gptqmodel"):
        if find_spec(package) is None or find_spec("peft") is None:
            continue
        from peft import import_utils

        is_available = getattr(import_utils, f"is_{package}_available")
        try:
            is_available()
        except ImportError:
            with _hide_module(package):
                is_available()


@contextmanager
def _hide_module(name: str) -> Iterator[None]:
    module = sys.modules.get(name)
    sys.modules[name] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        if module is None:
            del sys.modules[name]
        else:
            sys.modules[name] = module


def diagnose_broken_package(error: BaseException) -> str | None:
    """Return a message with the fix if an optional package's import caused `error`, else None."""
    seen = [error]
    while (package := _find_failed_import(error)) is None:
        if error.__cause__ is None or error.__cause__ in seen:
            return None
        error = error.__cause__  # diffusers and transformers wrap the errors of lazy imports
        seen.append(error)
    reason = " ".join(str(error).split()).removesuffix(".")
    return (
        f"The optional package {package} is installed but fails to import ({reason}). Upgrade it, "
        f"or remove it with {format_pip_command('uninstall', '-y', package)}."
    )


def _find_failed_import(error: BaseException) -> str | None:
    """Return the pip name of the outermost optional package that was being imported."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    modules = [f.f_globals.get("__name__", "") for f in frames if f.f_code.co_name == "<module>"]
    if isinstance(error, ImportError) and error.name:
        package = error.name.partition(".")[0]
        if sys.modules.get(package):  # installed, but without the requested name or submodule
            modules.append(package)
    packages = (module.partition(".")[0] for module in modules)
    return next(filter(None, map(_DISTRIBUTIONS.get, packages)), None)
