"""Tests for device selection and for errors about missing devices and unsupported operations.

Tests that need an accelerator patch torch's device discovery. The errors that torch then raises are
real.
"""

import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from demo_t2v.config import InferenceConfig, load
from demo_t2v.core import devices
from demo_t2v.core.devices import (
    as_device_error,
    check_dtype,
    get_device_name_and_memory,
    is_cpu_training,
    resolve_device,
)
from demo_t2v.core.errors import ConfigError, ModelError, UserError
from demo_t2v.core.host_resources import get_ram
from demo_t2v.inference.backends.ray_data import run_on_ray
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import iter_plans
from demo_t2v.weights.resolve import load_pipeline, resolve
from helpers import in_process

pytestmark = pytest.mark.usefixtures("auto_device")
no_gpu = pytest.mark.skipif(
    torch.accelerator.is_available(), reason="requires a machine without a GPU"
)


@pytest.fixture
def fake_accelerators(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that makes torch report `count` accelerators of a given type."""

    def with_accelerators(kind: str, count: int) -> None:
        module = torch.get_device_module(kind)
        monkeypatch.setattr(module, "is_available", lambda: True)
        monkeypatch.setattr(module, "device_count", lambda: count)
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
        monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device(kind))

    return with_accelerators


@no_gpu
def test_auto_falls_back_to_cpu() -> None:
    assert resolve_device("auto", "auto") == ("cpu", "float32")
    assert resolve_device("cpu", "auto") == ("cpu", "float32")
    assert resolve_device("cpu:0", "bfloat16") == ("cpu", "bfloat16")
    assert is_cpu_training()


@no_gpu
@pytest.mark.parametrize("name", ["cuda", "cuda:1", "mps", "xpu", "meta", "gpu", "xla", "cpu:1"])
def test_missing_device_is_rejected(name: str) -> None:
    with pytest.raises(UserError, match=rf"^Device {name} is not available\. .*: cpu\.$"):
        resolve_device(name, "auto")


@no_gpu
def test_device_is_checked_before_model_lookup(tmp_path: Path) -> None:
    words = ("generate", "a car", "--model", "nowhere", "--device", "cuda")
    in_process.assert_refused(
        tmp_path, "Device cuda is not available. Available devices: cpu.", *words
    )


@no_gpu
@pytest.mark.parametrize("kind", ["cuda", "mps", "xpu", "mtia"])
def test_auto_selects_the_available_accelerator(fake_accelerators: Any, kind: str) -> None:
    fake_accelerators(kind, 1)
    assert resolve_device("auto", "auto") == (f"{kind}:0", "float16")
    assert resolve_device(kind, "float32") == (f"{kind}:0", "float32")
    assert resolve_device("cpu", "auto") == ("cpu", "float32")
    assert not is_cpu_training()


@no_gpu
def test_local_rank_selects_the_accelerator(
    fake_accelerators: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_accelerators("cuda", 3)
    taken: list[int] = []
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(torch.accelerator, "set_device_index", taken.append)
    for rank, number in (("0", 0), ("2", 2), ("4", 1)):
        monkeypatch.setenv("LOCAL_RANK", rank)
        names = [resolve_device(name, "auto")[0] for name in ("auto", "cuda")]
        assert [*names, devices.get_process_device()] == [f"cuda:{number}"] * 3
        assert resolve_device("cuda:1", "auto")[0] == "cuda:1"
        devices.set_process_device()
    assert taken == [2, 1]
    with pytest.raises(UserError, match=r"devices: cpu, cuda:0, cuda:1, cuda:2\.$"):
        resolve_device("cuda:3", "auto")


@no_gpu
def test_several_processes_do_not_train_on_mps(
    fake_accelerators: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_accelerators("mps", 1)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert is_cpu_training()
    fake_accelerators("xpu", 2)
    assert not is_cpu_training()


@pytest.mark.parametrize("name", ["auto", "cpu", "cuda:1", "mps", "xpu:11", "hpu", "privateuseone"])
def test_valid_device_names(name: str) -> None:
    assert load(InferenceConfig, None, [f"device={name}"]).device == name


@pytest.mark.parametrize("name", ["GPU", "cuda:", "cuda:x", "cuda:-1", "cuda 1", "1", "''"])
def test_invalid_device_names(name: str) -> None:
    with pytest.raises(ConfigError, match="device: Expected a device such as auto, cpu, cuda"):
        load(InferenceConfig, None, [f"device={name}"])


@no_gpu
def test_device_is_probed_before_model_loading(fake_accelerators: Any, tiny_folder: Path) -> None:
    """This torch build has no MPS kernels and raises a three-line error that lists its backends."""
    fake_accelerators("mps", 1)
    with pytest.raises(UserError, match=r"mps:0 .*float16 .*aten::.*--dtype"):
        load_pipeline(str(tiny_folder), "mps")
    check_dtype("cpu", "bfloat16")


@no_gpu
def test_shared_memory_devices_do_not_offload(fake_accelerators: Any, tiny_folder: Path) -> None:
    assert [plan.offload for plan in iter_plans(16, "mps:0")] == ["none"] * 4
    for device in ("cuda:1", "xpu:0", "cuda"):
        assert [plan.offload for plan in iter_plans(16, device)][-2:] == ["model", "sequential"]
    fake_accelerators("mps", 1)
    with pytest.raises(ModelError, match=r"dedicated memory\. Use `--offload none` on mps"):
        resolve(str(tiny_folder)).load("mps", offload="model")


def test_device_name_and_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    assert get_device_name_and_memory("cpu") == ("CPU", get_ram())
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 12 << 30)
    assert get_device_name_and_memory("mps:0") == ("Apple GPU", 12 << 30)


@pytest.fixture(scope="module")
def elsewhere() -> Any:
    """A custom operation that is only implemented for the meta device."""
    library = torch.library.Library("demo_t2v_test", "DEF")
    library.define("elsewhere(Tensor x) -> Tensor")
    library.impl("elsewhere", lambda x: x, "Meta")
    yield torch.ops.demo_t2v_test.elsewhere
    library._destroy()


def error_of(call: Any, *arguments: Any) -> Exception:
    with pytest.raises(Exception) as error:  # noqa: PT011 (the exception type is up to torch)
        call(*arguments)
    return error.value


def test_unsupported_operation_is_named(elsewhere: Any) -> None:
    there = elsewhere(torch.ones(1, device="meta"))
    assert there.device.type == "meta"
    known = str(as_device_error(error_of(elsewhere, torch.ones(1))))
    assert re.search(r"cpu .*demo_t2v_test::elsewhere.*--device", known)
    half = error_of(torch.linalg.eigh, torch.ones(2, 2, dtype=torch.float16))
    assert re.search(r"linalg_eigh_cpu .*float16 .*--dtype float32", str(as_device_error(half)))
    assert as_device_error(error_of(torch.ones(2).reshape, 3)) is None


@pytest.mark.parametrize(
    ("text", "what"),
    [
        (
            "The operator 'aten::upsample_nearest3d.out' is not currently implemented for the MPS "
            "device. If you want this op to be",
            "aten::upsample_nearest3d.out",
        ),
        ("Conv3D is not supported on MPS", "Conv3D"),
        (
            "Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't support "
            "float64. Please use float32 instead.",
            "float64",
        ),
    ],
)
def test_mps_errors_suggest_cpu_fallback(text: str, what: str) -> None:
    """Uses the wording of torch's errors on macOS."""
    error = as_device_error(RuntimeError(text))
    assert what in error.problem
    assert "PYTORCH_ENABLE_MPS_FALLBACK=1" in error.remedy


def test_unsupported_operation_stops_the_run(
    elsewhere: Any, flat_folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An undone patch of the shared pipeline leaves a bound method, which would hide these patches.
    pipeline = DemoPipeline.from_pretrained(flat_folder)
    runner = Runner(pipeline, InferenceConfig(device="cpu", num_inference_steps=1))
    jobs = make_jobs([("1", "a car"), ("2", "a fish")], repeat=1, seed=0)
    for owner, step in ((DemoPipeline, "decode_latents"), (DemoUNet, "forward")):
        call = Mock(side_effect=lambda *_, **__: elsewhere(torch.ones(1)))
        monkeypatch.setattr(owner, step, call)
        with pytest.raises(NotImplementedError) as error:
            list(runner.generate_videos(jobs))
        assert "not support demo_t2v_test::elsewhere. Use" in str(as_device_error(error.value))
        call.assert_called_once()  # no retry with a smaller batch


def test_ray_rejects_device_index() -> None:
    config = InferenceConfig(device="cuda:1", engine="ray")
    with pytest.raises(ConfigError, match="Ray assigns a GPU to each actor"):
        next(run_on_ray(None, None, config, None))  # type: ignore[arg-type]
