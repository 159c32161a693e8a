"""Diagnosis of PyTorch builds that do not match torchvision, the NVIDIA driver or the GPU."""

import ctypes
import logging
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.torch_builds import (
    diagnose_unsupported_gpu,
    diagnose_unused_gpu,
    disable_broken_torchaudio,
    disable_broken_torchvision,
    find_torchvision_mismatch,
)

INDEX = "--index-url https://download.pytorch.org/whl"
CU126 = f"install torch==2.13.0+cu126 torchvision==0.28.0+cu126 {INDEX}/cu126`"
CU130 = f"install torch==2.13.0+cu130 torchvision==0.28.0+cu130 {INDEX}/cu130`"
CU126_TARGETS = ["sm_50", "sm_60", "sm_70", "sm_75", "sm_80", "sm_86", "sm_90"]
CU130_TARGETS = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120"]

pytestmark = pytest.mark.usefixtures("auto_device")
no_gpu = pytest.mark.skipif(torch.accelerator.is_available(), reason="requires no GPU")


def write_package(folder: Path, name: str, version: str, code: str = "") -> None:
    (folder / name).mkdir()
    (folder / name / "__init__.py").write_text(code)
    (folder / name / "version.py").write_text(f"__version__ = '{version}'\n")


@pytest.mark.parametrize(
    ("torch_version", "vision_version", "fix"),
    [
        ("2.13.0+cpu", "0.28.0+cu130", f"--no-deps torchvision==0.28.0 {INDEX}/cpu`."),
        ("2.13.0+cu126", "0.28.0+cu130", f"--no-deps torchvision==0.28.0 {INDEX}/cu126`."),
        ("2.14.1", "0.28.0", "--no-deps torchvision==0.29.1`."),
        ("2.13.0+cu130", "0.28.0+cu130", None),
        ("2.13.0", "0.28.0", None),
        ("2.16.0+cu132", "0.29.2+cu132", None),
        ("2.16.0+cu132", "0.29.1+cu130", None),
        ("2.16.0+cu132", "0.26.0+cu130", f"--no-deps torchvision==0.29.2 {INDEX}/cu132`."),
        ("2.16.0+cpu", "0.29.2+cu132", f"--no-deps torchvision==0.29.2 {INDEX}/cpu`."),
        ("2.13.0", "0.29.2", "--no-deps torchvision==0.28.0`."),
    ],
)
def test_torchvision_mismatch_names_the_matching_build(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    torch_version: str,
    vision_version: str,
    fix: str | None,
) -> None:
    write_package(tmp_path, "torch", torch_version)
    write_package(tmp_path, "torchvision", vision_version)
    monkeypatch.syspath_prepend(tmp_path)
    message = find_torchvision_mismatch()
    if fix is None:
        assert message is None
    else:
        assert f"torchvision {vision_version} was not built for torch {torch_version}." in message
        assert message.endswith(fix)


@pytest.mark.parametrize("is_broken", [True, False])
def test_mismatched_torchvision_is_disabled_only_if_it_fails_to_import(
    tmp_path: Path, is_broken: bool
) -> None:
    """transformers decides with `find_spec` whether to import torchvision."""
    failure = "raise RuntimeError('operator torchvision::nms does not exist')"
    write_package(tmp_path, "torchvision", "0.1.0+cu130", failure if is_broken else "")
    code = "import demo_t2v, importlib.util as util; print(util.find_spec('torchvision') is None)"
    path = os.pathsep.join([str(tmp_path), *sys.path])
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == f"{is_broken}\n"
    assert done.stderr.startswith("torchvision 0.1.0+cu130 was not built for torch") == is_broken


@pytest.mark.parametrize(
    ("torch_version", "audio_version", "is_broken", "expected"),
    [
        ("2.13.0+cu128", "2.10.0+cu128", True, "hidden"),
        ("2.16.0+cu132", "2.11.0+cu130", True, "hidden"),
        ("2.13.0+cpu", "2.11.1+cu132", True, "hidden"),
        ("2.13.0+cu130", "2.11.0+cpu", False, "imported"),
        ("2.11.0+cu128", "2.11.0+cu128", False, "untouched"),
        ("2.13.0+cu130", "2.11.1+cu132", False, "untouched"),
    ],
)
def test_mismatched_torchaudio_is_disabled_only_if_it_fails_to_import(
    tmp_path, monkeypatch, caplog, request, torch_version, audio_version, is_broken, expected
):
    from transformers.utils import is_torchaudio_available

    write_package(tmp_path, "torch", torch_version)
    write_package(tmp_path, "torchaudio", audio_version, "raise OSError" if is_broken else "")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "torchaudio", None)  # restores the entry after the test
    monkeypatch.delitem(sys.modules, "torchaudio")
    request.addfinalizer(is_torchaudio_available.cache_clear)
    is_torchaudio_available.cache_clear()
    assert is_torchaudio_available()  # as in a program that imports transformers first
    disable_broken_torchaudio()
    assert ("torchaudio" not in sys.modules) == (expected == "untouched")
    assert is_torchaudio_available() == (expected != "hidden")
    assert ("pip uninstall -y torchaudio" in caplog.text) == is_broken


def test_broken_torchvision_is_disabled_after_diffusers_has_found_it(tmp_path, monkeypatch):
    from diffusers.utils import import_utils

    write_package(tmp_path, "torchvision", "0.1.0+cu130", "raise RuntimeError")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "torchvision", None)  # restores the entry after the test
    monkeypatch.delitem(sys.modules, "torchvision")
    monkeypatch.setattr(import_utils, "_torchvision_available", True)
    disable_broken_torchvision()
    assert not import_utils.is_torchvision_available()


class FakeDriver:
    """The two functions of libcuda that report the driver's CUDA version."""

    def __init__(self, version: int, has_gpu: bool = True) -> None:
        self.cuInit = lambda _: 0 if has_gpu else 100  # CUDA_ERROR_NO_DEVICE
        self._version = version

    def cuDriverGetVersion(self, pointer: Any) -> int:  # noqa: N802
        pointer._obj.value = self._version
        return 0


@pytest.fixture
def use_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str | None], None]:
    """Return a function that makes torch 2.13.0 report a CUDA version."""
    if sys.version_info >= (3, 15):
        pytest.skip("torch 2.13.0 has no wheels for this Python")
    write_package(tmp_path, "torch", "2.13.0")
    monkeypatch.syspath_prepend(tmp_path)
    warn_once.cache_clear()
    return lambda cuda: monkeypatch.setattr(torch.version, "cuda", cuda)


@no_gpu
@pytest.mark.parametrize(
    ("cuda", "driver", "parts"),
    [
        ("13.0", 12080, ["supports only CUDA 12.8", "needs driver 580 or newer", CU126]),
        ("12.6", 11040, ["supports only CUDA 11.4", "needs driver 525", "Update the driver,"]),
        (None, 12020, ["lacks CUDA support", CU126]),
        (None, 13000, ["lacks CUDA support", CU130]),
    ],
)
def test_unused_gpu_is_explained(
    use_build: Any,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    cuda: str | None,
    driver: int,
    parts: list[str],
) -> None:
    use_build(cuda)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: FakeDriver(driver))
    with caplog.at_level(logging.WARNING):
        resolve_device("cpu", "auto")
        assert not caplog.messages
        assert (
            resolve_device("auto", "auto") == resolve_device("auto", "auto") == ("cpu", "float32")
        )
    (warning,) = caplog.messages
    assert warning.startswith("Running on the CPU. ")
    with pytest.raises(UserError, match=r"^Device cuda is not available\. ") as error:
        resolve_device("cuda", "auto")
    for part in parts:
        assert part in warning
        assert part in str(error.value)


@no_gpu
def test_driver_without_a_visible_gpu_is_not_reported(
    use_build: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    use_build("13.0")
    monkeypatch.setattr(ctypes, "CDLL", lambda _: FakeDriver(12080, has_gpu=False))
    resolve_device("auto", "auto")
    assert not caplog.messages


@pytest.mark.parametrize(("driver", "build"), [(12040, "cu126"), (13020, "cu130")])
@pytest.mark.parametrize(
    ("python", "installed", "advised"),
    [(11, 13, 13), (14, 14, 14), (14, 15, 13), (14, 16, 13), (15, 16, None)],
)
def test_hint_names_a_build_that_exists(
    tmp_path, monkeypatch, python, installed, advised, driver, build
):
    write_package(tmp_path, "torch", f"2.{installed}.0+cpu")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: FakeDriver(driver))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", (3, python, 0))
        hint = diagnose_unused_gpu()
    if advised:
        assert f"torch==2.{advised}.0+{build} torchvision==0.{advised + 15}.0+{build}" in hint
    else:
        assert "with Python 3.14 in a new environment" in hint
        assert "pip" not in hint


@pytest.mark.parametrize(
    ("targets", "capability", "fix"),
    [
        (CU130_TARGETS, (7, 0), CU126),  # V100
        (CU130_TARGETS, (6, 1), CU126),  # GTX 1080
        (CU126_TARGETS, (12, 0), CU130),  # RTX 5090
        (CU130_TARGETS, (7, 5), None),  # T4
        (CU130_TARGETS, (8, 9), None),  # RTX 4090
        ([*CU126_TARGETS, "compute_90"], (12, 0), None),
    ],
)
def test_gpu_without_kernels_is_rejected(
    use_build: Any,
    monkeypatch: pytest.MonkeyPatch,
    targets: list[str],
    capability: tuple[int, int],
    fix: str | None,
) -> None:
    use_build("13.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: targets)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "Test GPU")
    if fix is None:
        assert diagnose_unsupported_gpu(0) is None
        return
    with pytest.raises(UserError, match="has no kernels for the Test GPU") as error:
        resolve_device("cuda", "auto")
    assert fix in str(error.value)
    assert resolve_device("cpu", "auto") == ("cpu", "float32")
