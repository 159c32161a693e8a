"""A compiler that fails stops a run once, and an unusable compile cache stops nothing."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch._inductor.exc import CppCompileError
from torch._inductor.runtime.cache_dir_utils import cache_dir, default_cache_dir

from demo_t2v.core import compiler
from helpers import in_process, program

CACHE = "TORCHINDUCTOR_CACHE_DIR"


@pytest.fixture(autouse=True)
def _forget_the_checked_cache() -> Iterator[None]:
    compiler.replace_unusable_compile_cache.cache_clear()
    yield
    compiler.replace_unusable_compile_cache.cache_clear()


@pytest.mark.slow
def test_failed_compilation_stops_at_the_first_video(
    tiny_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    def fail(*_: Any) -> None:
        attempts.append(None)
        raise CppCompileError(["g++", "-O3"], "In a.cpp:\nfatal error: omp.h: No such file")

    def compile_blocks(network: Any) -> None:
        double = torch.compile(lambda x: 2 * x, backend=fail)
        network.register_forward_pre_hook(lambda *_: double(torch.ones(1)))

    monkeypatch.setattr(compiler, "check_compiler", lambda _: None)
    monkeypatch.setattr(compiler, "compile_blocks", compile_blocks)
    words = ("generate", "a car falls", "--model", tiny_folder, "--repeat", 3, "--compile")
    done = in_process.run(tmp_path, *words)
    assert (done.returncode, len(attempts)) == (2, 1)
    assert "Remove --compile, or fix the compiler's error: fatal error: omp.h" in done.stderr
    assert "-O3" not in done.stderr


@pytest.mark.parametrize("is_default_blocked", [False, True])
def test_only_an_unusable_cache_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any, is_default_blocked: bool
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv(CACHE, str(tmp_path / "usable"))
    assert compiler.replace_unusable_compile_cache() is None
    assert cache_dir() == str(tmp_path / "usable")

    compiler.replace_unusable_compile_cache.cache_clear()
    (tmp_path / "file").touch()
    if is_default_blocked:
        Path(default_cache_dir()).touch()
    os.environ[CACHE] = blocked = str(tmp_path / "file" / "cache")
    monkeypatch.setattr(compiler, "_check_build_tools", lambda *_: None)
    compiler.check_compiler("cpu")
    assert Path(cache_dir()).parent == tmp_path
    assert f"Cannot write to {blocked}" in caplog.text


@pytest.mark.extended
def test_unusable_cache_does_not_stop_generation(tiny_folder: Path, tmp_path: Path) -> None:
    """Needs a new interpreter, because torch creates the cache on import."""
    (tmp_path / "file").touch()
    variables = (CACHE, "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR")
    environment = program.ENVIRONMENT | dict.fromkeys(variables, str(tmp_path / "file" / "cache"))
    words = ("generate", "a car falls", "--model", str(tiny_folder), "--out", "a.mp4")
    command = [sys.executable, "-m", "demo_t2v", *words]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "a.mp4").is_file()
    assert CACHE not in done.stderr
