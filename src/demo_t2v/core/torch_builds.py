"""Diagnose a PyTorch build that does not match torchvision, torchaudio, the driver or the GPU."""

from __future__ import annotations

import ctypes
import importlib
import re
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, NamedTuple

from demo_t2v.core.messages import warn_once
from demo_t2v.core.operating_system import CUDA_DRIVER_LIBRARY
from demo_t2v.core.shell import join_command

_INDEX: Final = "https://download.pytorch.org/whl"
_TORCHVISION_MINOR_OFFSET: Final = 15
"""Up to 2.14, torch 2.N was released together with torchvision 0.(N + 15)."""
_MIN_DRIVER: Final = {12: 525, 13: 580}
"""The oldest Linux driver version that supports each major version of CUDA."""
_TURING: Final = 75
"""The lowest compute capability that the `cu130` build supports."""


class _Version(NamedTuple):
    """The version of torch, torchvision or torchaudio, such as `2.13.0+cu130`."""

    major: int
    minor: int
    patch: int
    build: str
    """The local version label after the `+`, such as `cpu` or `cu130`. Empty on macOS."""

    @property
    def release(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"

    @property
    def platform(self) -> str:
        """The build label without CUDA's minor version, such as `cpu` or `cu13`."""
        return self.build[:-1] if self.build.startswith("cu") else self.build

    def __str__(self) -> str:
        return f"{self.release}+{self.build}" if self.build else self.release

    def get_matching_torchvision(self) -> _Version:
        """Return the torchvision version that works with this torch version."""
        if self >= (2, 15):
            return self._replace(major=0, minor=29, patch=2)  # supports torch 2.14 and newer
        return self._replace(major=0, minor=self.minor + _TORCHVISION_MINOR_OFFSET)


def _read_version(package: str) -> _Version | None:
    """Read a package's version without importing the package.

    The package metadata is not enough, because PyPI wheels omit the build label, such as `+cu130`.
    """
    spec = PathFinder.find_spec(package)  # unlike `importlib.util`, this ignores `sys.modules`
    if spec is None or spec.origin is None:
        return None
    file = Path(spec.origin).with_name("version.py")
    source = file.read_text(encoding="utf-8") if file.is_file() else ""
    match = re.search(r"""__version__ = ['"](\d+)\.(\d+)\.(\d+)[^+'"]*\+?([^'"]*)""", source)
    return _Version(int(match[1]), int(match[2]), int(match[3]), match[4]) if match else None


def format_pip_command(*args: str) -> str:
    """Format a pip command that works even if the current environment is not activated."""
    return f"`{join_command([sys.executable, '-m', 'pip', *args])}`"


def find_torchvision_mismatch() -> str | None:
    """Return an error message if torchvision was built for a different torch, else None."""
    installed = _read_version("torchvision")
    torch = _read_version("torch") if installed else None
    if installed is None or torch is None:
        return None
    expected = torch.get_matching_torchvision()
    has_stable_abi = installed >= (0, 29) and torch >= (2, 14)
    if installed == expected or (has_stable_abi and installed.platform == torch.platform):
        return None
    index = ("--index-url", f"{_INDEX}/{torch.build}") if torch.build else ()
    requirement = f"torchvision=={expected.release}"
    command = format_pip_command("install", "--force-reinstall", "--no-deps", requirement, *index)
    return (
        f"torchvision {installed} was not built for torch {torch}. Install the matching build "
        f"with {command}."
    )


def disable_broken_torchvision() -> None:
    """Treat torchvision as not installed if it was built for another torch and fails to import.

    transformers imports torchvision whenever it is installed, so the mismatch would otherwise break
    every model with a seemingly unrelated error. torch is imported only if the versions differ.
    """
    if (mismatch := find_torchvision_mismatch()) and _disable_if_broken("torchvision"):
        warn_once(f"{mismatch} Until then, RAFT and the Inception metrics are unavailable.")


def disable_broken_torchaudio() -> None:
    """Treat torchaudio as not installed if it was built for another torch and fails to import.

    This project does not use torchaudio, but transformers imports it whenever it is installed.
    """
    installed = _read_version("torchaudio")
    torch = _read_version("torch") if installed else None
    if installed is None or torch is None or _is_matching_torchaudio(installed, torch):
        return
    if _disable_if_broken("torchaudio"):
        command = format_pip_command("uninstall", "-y", "torchaudio")
        warn_once(
            f"Ignoring torchaudio {installed}, which fails to import with torch {torch}. demo-t2v "
            f"does not need it, so you can remove it with {command}."
        )


def _is_matching_torchaudio(installed: _Version, torch: _Version) -> bool:
    # torchaudio 2.11 supports later torch versions, and 2.11.1 also other minor versions of CUDA.
    if installed >= (2, 11, 1):
        return installed.platform == torch.platform
    return installed >= (2, 11) and installed.build == torch.build


def _disable_if_broken(package: str) -> bool:
    """Import a package. If that fails, make the package appear uninstalled and return True."""
    if package in sys.modules:
        return False
    try:
        importlib.import_module(package)
    except Exception:  # the exception type depends on the installed versions
        for name in [name for name in sys.modules if name.startswith(f"{package}.")]:
            del sys.modules[name]
        sys.modules[package] = None  # type: ignore[assignment]
        _reset_availability_checks(package)
        return True
    return False


def _reset_availability_checks(package: str) -> None:
    """Make diffusers and transformers forget a package, if the program imported them first."""
    if checks := sys.modules.get("diffusers.utils.import_utils"):
        setattr(checks, f"_{package}_available", False)
    if checks := sys.modules.get("transformers.utils.import_utils"):
        for name, check in vars(checks).items():
            if name.startswith(f"is_{package}") and hasattr(check, "cache_clear"):
                check.cache_clear()


def diagnose_unused_gpu() -> str | None:
    """Explain why torch cannot see the NVIDIA GPU, or return None if the machine has no such GPU.

    Call this function only if torch has found no accelerator.
    """
    import torch

    driver = _query_driver_cuda_version()
    if driver is None:
        return None
    if torch.version.cuda is None:
        problem = (
            f"This machine has an NVIDIA GPU, but torch {torch.__version__} lacks CUDA support."
        )
    elif (needed := int(torch.version.cuda.partition(".")[0])) > driver[0]:
        required = (
            f"driver {_MIN_DRIVER[needed]} or newer" if needed in _MIN_DRIVER else "a newer driver"
        )
        problem = (
            f"The NVIDIA driver supports only CUDA {driver[0]}.{driver[1]}, but torch "
            f"{torch.__version__} was built for CUDA {torch.version.cuda} and needs {required}."
        )
    else:
        return None
    if driver[0] < min(_MIN_DRIVER):
        return (
            f"{problem} Update the driver, because no supported torch version runs on CUDA "
            f"{driver[0]}."
        )
    command = _format_install_command("cu126" if driver[0] == 12 else "cu130")
    update = "Update the driver, or install" if torch.version.cuda else "Install"
    return f"{problem} {update} a build for this driver with {command}."


def diagnose_unsupported_gpu(index: int) -> str | None:
    """Return an error message if torch has no kernels for the CUDA device `index`, else None."""
    import torch

    if torch.version.cuda is None:  # a ROCm build
        return None
    try:
        major, minor = torch.cuda.get_device_capability(index)
    except RuntimeError:  # CUDA cannot be initialized, as in a forked data loader worker
        return None
    capability = 10 * major + minor
    targets = re.findall(r"(sm|compute)_(\d+)", " ".join(torch.cuda.get_arch_list()))
    # Binary kernels (sm) run only on GPUs of the same major compute capability, whereas PTX kernels
    # (compute) also run on any later GPU.
    if not targets or any(
        int(target) <= capability and (kind == "compute" or int(target) // 10 == major)
        for kind, target in targets
    ):
        return None
    command = _format_install_command("cu126" if capability < _TURING else "cu130")
    return (
        f"torch {torch.__version__} has no kernels for the {torch.cuda.get_device_name(index)} "
        f"(compute capability {major}.{minor}). Install a build for this GPU with {command}."
    )


def _format_install_command(build: str) -> str:
    """Format the command that installs another build of torch, if possible of the same version."""
    if sys.version_info >= (3, 15):  # needs torch 2.15 or newer
        return f"Python 3.14 in a new environment, because {build} lacks wheels for newer Pythons"
    torch = _read_version("torch")
    assert torch is not None
    if torch >= (2, 15):  # both builds ended with 2.14
        torch = _Version(2, 13, 0, build)  # the version in the installation guide
    torch = torch._replace(build=build)
    packages = f"torch=={torch}", f"torchvision=={torch.get_matching_torchvision()}"
    return format_pip_command("install", *packages, "--index-url", f"{_INDEX}/{build}")


def _query_driver_cuda_version() -> tuple[int, int] | None:
    """Return the newest CUDA version that the driver supports, or None if no GPU is visible."""
    try:
        driver = ctypes.CDLL(CUDA_DRIVER_LIBRARY)
    except OSError:
        return None
    version = ctypes.c_int()
    if driver.cuInit(0) or driver.cuDriverGetVersion(ctypes.byref(version)):  # 0 means success
        return None
    return version.value // 1000, version.value % 1000 // 10
