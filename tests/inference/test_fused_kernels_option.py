"""The `fused_kernels` option: its flags, the pipeline's switch and the memory of a CUDA graph."""

from dataclasses import replace

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights import memory
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve
from helpers import in_process


@pytest.fixture
def switches(monkeypatch):
    """Records each time that a pipeline's kernels are turned on (True) or off."""
    seen = []
    monkeypatch.setattr(DemoPipeline, "enable_fused_kernels", lambda _: seen.append(True))
    monkeypatch.setattr(DemoPipeline, "disable_fused_kernels", lambda _: seen.append(False))
    return seen


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", DemoUNet.fused_kernels),  # the same default as in Python
        ("--no-fused-kernels", False),
        ("fused_kernels=false", False),
        ("--config off.yaml", False),
        ("--config off.yaml --fused-kernels", True),
    ],
)
def test_option_reaches_the_pipeline_and_regenerates_nothing(
    tmp_path, flat_folder, switches, words, expected
):
    (tmp_path / "off.yaml").write_text("fused_kernels: false", "utf-8")
    command = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--frames", 1)
    assert in_process.run(tmp_path, *command, *words.split()).returncode == 0
    assert set(switches) == {expected}
    opposite = "--no-fused-kernels" if expected else "--fused-kernels"
    assert "0 generated, 1 already existed" in in_process.run(tmp_path, *command, opposite).stderr


def test_loaded_model_is_reused_with_the_other_setting(flat_folder, switches):
    model, loaded = resolve(str(flat_folder)), {}
    on = plan_and_load(model, InferenceConfig(fused_kernels=True), loaded=loaded)
    off = plan_and_load(model, InferenceConfig(fused_kernels=False), loaded=loaded)
    assert off.pipeline is on.pipeline
    Runner(on.pipeline, InferenceConfig(fused_kernels=True, compile=True))
    assert switches == [True, False, False]


@pytest.mark.parametrize(
    ("device", "options", "offload", "has_pool"),
    [
        ("cuda:0", {}, "none", True),  # exactly at the limit
        ("cuda:0", {"batch_size": 5}, "none", False),
        ("cuda:0", {"batch_size": 8, "guidance_scale": 1.0}, "none", True),
        ("cuda:0", {"num_frames": 64}, "none", True),  # a pass sees one window
        ("cuda:0", {}, "model", False),
        ("cuda:0", {"fused_kernels": False}, "none", False),
        ("cuda:0", {"compile": True}, "none", False),
        ("cuda:0", {"cache": "deep"}, "none", False),
        ("cuda:0", {"deepspeed_config": "zero.json"}, "none", False),
        ("xpu:0", {}, "none", False),
    ],
)
def test_memory_plan_counts_the_pool_of_a_graph(monkeypatch, device, options, offload, has_pool):
    monkeypatch.setattr(ModelInfo, "resolve_device", lambda *_: (device, "float16"))
    model = resolve("sprites")
    size = 32 * 2 ** (len(model.autoencoder["block_out_channels"]) - 1)
    defaults = {"height": size, "width": size, "num_frames": 16, "window_frames": 16}
    config = model.resolve_config(InferenceConfig(**defaults | {"guidance_scale": 2.0} | options))
    networks, plan = memory.collect_component_infos(model), memory.MemoryPlan(1, offload=offload)
    request = memory.build_batch_spec(model, config, config.batch_size)
    with_pool, without_pool = (
        memory.estimate_peak_memory(networks, each, plan, device)
        for each in (request, replace(request, uses_cuda_graph=False))
    )
    pool = (
        memory.estimate_activation_bytes(networks, request, plan)["unet"] * memory.OVERHEAD["gpu"]
    )
    assert with_pool - without_pool == pytest.approx(pool if has_pool else 0, abs=1)
