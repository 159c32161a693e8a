"""Tests for `--compile`: compiled blocks match eager mode, and missing build tools are reported."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.core.compiler import (
    check_compiler,
    keep_recompile_limit,
    warn_about_build_locks,
    warn_about_deepspeed_builds,
)
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.pipelines import changed, in_one_step, latents_of, load_saved
from helpers.program import assert_one_line, messages, run
from helpers.sensitive_model import make_sensitive_pipeline
from helpers.systems import needs_posix
from helpers.tiny_networks import tiny_unet


@pytest.fixture
def pipeline(tiny_pipeline: DemoPipeline) -> Iterator[DemoPipeline]:
    """A mutable pipeline whose UNet has one level, because each block size compiles separately."""
    components = {"unet": tiny_unet(block_out_channels=(16,), attention=(True,))}
    components["motion_encoder"] = deepcopy(tiny_pipeline.motion_encoder)
    yield changed(in_one_step(tiny_pipeline), **components, guidance_scale=1.0)
    torch._dynamo.reset()


@pytest.mark.slow
def test_compiled_blocks_match_eager_mode(pipeline: DemoPipeline, tmp_path: Path) -> None:
    """Each block traces as a single graph, and compiling does not affect the saved model."""
    calls: list[dict[str, Any]] = [
        {"motion_strength": 0.5},
        {"motion_prompt": [[(0, "rises"), (2, "falls")]]},
        {"output_attention": True},
    ]
    expected = [latents_of(pipeline, **options) for options in calls]
    pipeline.unet.compile_repeated_blocks(fullgraph=True, dynamic=False, backend="eager")
    with torch._dynamo.config.patch(recompile_limit=64):
        found = [latents_of(pipeline, **options) for options in calls]
    pipeline.save_pretrained(tmp_path)
    expected.append(expected[-1])
    found.append(latents_of(load_saved(tmp_path)))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)


def test_invalid_compile_setup_is_rejected(
    tiny_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CXX", "no-such-compiler")
    car = ("generate", "a car", "--model", tiny_folder, "--device", "cpu", "--compile")
    assert_one_line(in_process.run(tmp_path, *car), 2, "--compile", "no-such-compiler", "CXX")
    line = "--compile cannot be combined with --deepspeed-config"
    in_process.assert_refused(tmp_path, line, *car, "--deepspeed-config", "some.json")


@needs_posix("Triton uses the system's C compiler")
def test_build_tools_are_checked_per_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="--compile is not supported on mps"):
        check_compiler("mps:0")
    monkeypatch.setitem(sys.modules, "triton", None)
    with pytest.raises(UserError, match="--compile requires Triton on cuda"):
        check_compiler("cuda:0")
    monkeypatch.setitem(sys.modules, "triton", ModuleType("triton"))
    sys.modules["triton"].__spec__ = ModuleSpec("triton", None)
    (tmp_path / "gcc").touch(mode=0o755)
    (tmp_path / "Python.h").touch()
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    check_compiler("cuda:0")
    monkeypatch.setenv("CC", "no-such-compiler")
    with pytest.raises(UserError, match="requires a C compiler, but no-such-compiler could not"):
        check_compiler("cuda:0")
    monkeypatch.delenv("CC")
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(UserError, match=r"gcc or clang could not be found.* set CC"):
        check_compiler("cuda:0")


def test_stale_build_lock_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    monkeypatch.setattr("torch.utils.cpp_extension.FileBaton", object, raising=False)
    lock = tmp_path / "py311_cpu/cpu_adam/lock"
    lock.parent.mkdir(parents=True)
    warn_about_build_locks()
    assert str(lock) not in caplog.text
    caplog.clear()  # a CUDA build of torch logs that it finds no GPU
    lock.touch()
    warn_about_build_locks()
    (line,) = caplog.messages
    assert line.startswith(f"{lock}: ")


def test_compile_rejects_offloading(tiny_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("demo_t2v.core.compiler.check_compiler", lambda _: None)
    config = InferenceConfig(compile=True)
    with pytest.raises(ConfigError, match="--compile cannot be used with CPU offloading"):
        load_runner(resolve(str(tiny_folder)), config, MemoryPlan(1, offload="model"))


def test_loras_are_loaded_before_compiling(
    tiny_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []
    monkeypatch.setattr("demo_t2v.core.compiler.check_compiler", lambda _: None)
    monkeypatch.setattr("demo_t2v.core.compiler.compile_blocks", lambda _: order.append("compile"))
    monkeypatch.setattr(
        "demo_t2v.inference.model_loading.load_demo_loras", lambda *_: order.append("LoRAs")
    )
    load_runner(resolve(str(tiny_folder)), InferenceConfig(compile=True))
    assert order == ["LoRAs", "compile"]


@pytest.mark.extended
def test_cli_output_matches_with_and_without_compile(tmp_path: Path) -> None:
    """Uses the real compiler and a LoRA."""
    pipeline = changed(make_sensitive_pipeline(), guidance_scale=1.0)
    pipeline.save_pretrained(tmp_path / "model")
    add_lora(pipeline.unet, pipeline.motion_encoder, "all", rank=2)
    for name, weight in pipeline.unet.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(weight, std=0.2)
    pipeline.save_lora_weights(tmp_path / "adapter")
    words = ["generate", "a car falls", "--model", "model"]
    words += ["--format", "png", "--device", "cpu"]
    frames = []
    for more in ([], ["--compile"]):
        out = tmp_path / f"out{len(more)}"
        done = run(tmp_path, *words, "--lora", "adapter", "--out", out, *more)
        assert done.returncode == 0, done.stderr
        (line,) = messages(done.stderr)
        assert line.startswith("1 generated (")
        frames.append([np.asarray(Image.open(file)) for file in sorted(out.glob("*/*.png"))])
    assert np.ptp(frames[0]) > 0
    assert np.abs(np.subtract(*frames, dtype=int)).max() <= 2
    done = in_process.run(tmp_path, *words, "--out", "control")
    assert done.returncode == 0, done.stderr
    without_lora = [
        np.asarray(Image.open(file)) for file in sorted(tmp_path.glob("control/*/*.png"))
    ]
    assert np.abs(np.subtract(frames[0], without_lora, dtype=int)).max() > 10


def test_deepspeed_announces_only_operators_that_are_not_built_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    caplog.clear()
    warn_about_deepspeed_builds("cuda:0", cpu_adam=True)
    (tmp_path / "cpu_adam/cpu_adam.so").touch()
    warn_about_deepspeed_builds("cuda:0", cpu_adam=True)
    (message,) = caplog.messages
    assert message.startswith("DeepSpeed is compiling its cpu_adam operator.")


def test_lock_file_of_a_newer_torch_gets_no_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    monkeypatch.delattr("torch.utils.cpp_extension.FileBaton", raising=False)
    (tmp_path / "lock").touch()
    warn_about_build_locks()
    assert "Waiting" not in caplog.text


@pytest.mark.parametrize(
    ("folder", "builds", "warns"),
    [("my env/lib", True, True), ("my env/lib", False, False), ("env/lib", True, False)],
)
def test_space_in_the_environment_is_named_before_a_build(
    folder, builds, warns, tmp_path, monkeypatch, caplog
):
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    monkeypatch.setattr("torch.utils.cpp_extension.TORCH_LIB_PATH", folder)
    warn_about_deepspeed_builds("cuda:0", cpu_adam=builds)
    assert (f"{folder} contains a space" in caplog.text) == warns


def test_recompile_limit_reaches_other_threads() -> None:
    layer = torch.nn.Identity()
    keep_recompile_limit(layer)
    keep_recompile_limit(layer)
    assert len(layer._forward_pre_hooks) == 1

    def call() -> int:
        layer(torch.zeros(1))
        return torch.compiler.config.recompile_limit

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(call).result() >= 64
