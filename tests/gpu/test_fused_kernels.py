"""The pipeline with fused kernels. On a CPU, their references stand in for them."""

import os
import subprocess
import sys
from contextlib import nullcontext
from importlib import import_module
from types import SimpleNamespace

import pytest
import torch
from diffusers import AutoencoderKL
from diffusers.models.attention_dispatch import attention_backend
from diffusers.models.resnet import ResnetBlock2D
from peft import LoraConfig
from torch.nn.attention import SDPBackend, sdpa_kernel

from demo_t2v.call_state import StepObserver
from demo_t2v.core import compiler
from demo_t2v.core.precision import disable_tf32
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.models import fused_kernels, ops
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.kernel_dispatch import Kernels, get_active_kernels
from demo_t2v.models.kernel_self_test import run_self_test
from demo_t2v.models.unet import DemoUNet
from helpers.kernel_pipelines import (
    HALF,
    STEPS,
    TIMELINE,
    add_lora,
    assert_matches_pytorch,
    generate_videos,
    make_pipeline,
    only_on_gpu,
)
from helpers.pipelines import latents_of
from helpers.triton_kernels import SMALL_UNET, measure_errors, randomize, relative_error

pytestmark = pytest.mark.usefixtures("seen")


@only_on_gpu
@pytest.mark.parametrize("dtype", HALF, ids=str)
def test_each_kernel_matches_float64(dtype):
    errors = measure_errors("cuda:0", dtype)
    assert all(error < 0.5 for error in errors.values()), errors


@only_on_gpu
@pytest.mark.parametrize(
    "name",
    ["group_norm", "add_layer_norm", "geglu", "add_with_bias", "short"],
)
@torch.no_grad()
def test_kernels_index_more_than_2_to_the_31_values(reserve, name):
    reserve(vram=14, ram=0)
    small = torch.randn(4096, 128, device="cuda:0", dtype=torch.float16)
    weight, bias = small[:2]

    def compute(rows):
        frames = rows.view(1, -1, 64, 128).permute(0, 3, 1, 2)
        if name == "group_norm":
            return ops.group_norm(frames, 32, weight, bias, 1e-5, None, True).permute(0, 2, 3, 1)
        if name == "add_with_bias":
            return ops.add_with_bias(frames, frames, bias).permute(0, 2, 3, 1)
        if name == "short":
            heads = rows.view(-1, 16, 2, 64).transpose(1, 2)
            return ops.short_attention(heads, heads, heads).transpose(1, 2)
        return (
            ops.geglu(rows)
            if name == "geglu"
            else ops.add_layer_norm(rows, rows, *small[:2], 1e-5)[1]
        )

    expected = compute(small).flatten()
    kernels = Kernels(small.device, small.dtype)
    with kernels.activate():
        actual = compute(small.repeat(4100, 1)).flatten()
    assert not kernels.has_failed
    for part in (actual[: len(expected)], actual[-len(expected) :]):
        assert relative_error(part, expected) < 2e-3


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"prompt": ["a car falls", "a fish"], "motion_strength": 0.5},
        {"motion_guidance_scale": 3.0, "bypass_guidance_scale": 1.0},
        TIMELINE,
        {"output_attention": True},
    ],
    ids=["plain", "batch", "bypass", "timeline in windows", "attention maps"],
)
def test_kernels_keep_the_result_and_repeat_it(pipe, seen, options):
    actual = assert_matches_pytorch(pipe, lambda pipe: latents_of(pipe, **options))
    names = ("group_norm", "add_layer_norm", "geglu", "short_attention")
    assert all(seen[name] for name in names)
    assert torch.equal(latents_of(pipe, **options), actual)


def test_vae_matches_pytorch(pipe, seen):
    assert ResnetBlock2D not in map(type, pipe.vae.modules())
    latents = torch.randn(1, 4, 3, 6, 10).to(pipe.device)
    frames = assert_matches_pytorch(pipe, lambda pipe: pipe.decode_latents(latents, 2))
    assert seen.pop("add_with_bias")
    with torch.no_grad():
        assert_matches_pytorch(pipe, lambda pipe: encode_clips(pipe.vae, frames * 255))
    assert seen["add_with_bias"]


def test_step_cache_works(pipe, seen):
    pipe.enable_cache(CacheConfig("deep"))
    assert_matches_pytorch(pipe)
    assert seen["group_norm"]


def test_kernels_are_the_default_except_for_small_passes_on_fast_gpus(device, seen, monkeypatch):
    pipe = make_pipeline(device)

    def count_attention(is_fast, small_positions):
        monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: is_fast)
        monkeypatch.setattr(fused_kernels, "_MAX_SMALL_POSITIONS", small_positions)
        seen.clear()
        latents_of(pipe, num_inference_steps=1)
        return seen["short_attention"]

    positions = 2 * pipe.unet.config.sample_frames * pipe.unet.config.sample_size**2
    assert count_attention(False, positions)
    assert count_attention(True, positions - 1)
    assert not count_attention(True, positions)
    pipe.enable_fused_kernels()
    assert count_attention(True, positions)


@pytest.mark.parametrize("interface", ["pipeline", "runner"])
@pytest.mark.parametrize(
    ("videos", "frames", "uses_kernels"), [(1, 4, False), (1, 12, False), (2, 4, True)]
)
def test_vae_starts_the_kernels_only_after_the_unet(
    device, monkeypatch, interface, videos, frames, uses_kernels
):
    """The latents of 12 frames are larger than a small pass, but each of their windows is not."""
    pipe, users, decode = make_pipeline(device), [], AutoencoderKL.decode
    small_positions = 2 * 4 * pipe.unet.config.sample_size**2
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: True)
    monkeypatch.setattr(fused_kernels, "_MAX_SMALL_POSITIONS", small_positions)
    monkeypatch.setattr(
        AutoencoderKL, "decode", lambda *args: users.append(get_active_kernels()) or decode(*args)
    )
    options = {"num_frames": frames, "window_frames": 4, "num_inference_steps": 1}
    if interface == "pipeline":
        pipe(["a car falls"] * videos, **options)
    else:
        assert len(generate_videos(pipe, videos, **options)) == videos
    assert {kernels is not None for kernels in users} == {uses_kernels}
    assert bool(fused_kernels._tested) == uses_kernels


def test_small_video_alone_does_not_start_the_kernels_on_a_fast_gpu(device, monkeypatch):
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: True)
    pipe = make_pipeline(device)
    monkeypatch.setattr(fused_kernels, "_MAX_SMALL_POSITIONS", 16 * 4 * 4)
    frames = pipe.decode_latents(torch.randn(1, 4, 20, 4, 4, device=device))  # in windows
    with torch.no_grad():
        encode_clips(pipe.vae, frames * 255)
    assert not fused_kernels._tested


def test_lora_matches_pytorch(pipe):
    without = latents_of(pipe)
    add_lora(pipe)
    assert relative_error(assert_matches_pytorch(pipe), without) > 0.02


@pytest.mark.parametrize("setup", ["dora", "shared storage", "inference mode"])
def test_unusual_weights_work(pipe, device, seen, setup):
    if setup == "dora":
        pipe.unet.add_adapter(LoraConfig(r=2, target_modules=["resnets.0.conv2"], use_dora=True))
    elif setup == "shared storage":
        block = pipe.unet.down_blocks[0].resnets[0]
        block.conv2.weight = torch.nn.Parameter(block.conv1.weight.data, requires_grad=False)
    else:
        with torch.inference_mode():
            pipe = make_pipeline(device)
    pipe.enable_cuda_graphs()
    assert_matches_pytorch(pipe, lambda pipe: latents_of(pipe, num_inference_steps=6))
    assert seen["replays"]


def test_hooks_run_in_every_step(pipe):
    outputs = []
    conv = pipe.unet.mid_block.resnets[0].conv1
    conv.register_forward_hook(lambda _, inputs, output: outputs.append((inputs[0], output)))
    latents_of(pipe)
    assert len(outputs) == STEPS
    assert relative_error(outputs[0][1], conv(outputs[0][0])) < 2e-3  # with the bias


@pytest.mark.parametrize("how", ["model", "diffusers", "pytorch"])
def test_chosen_attention_backend_wins(pipe, seen, how):
    context = {
        "model": nullcontext(),
        "diffusers": attention_backend("_native_math"),
        "pytorch": sdpa_kernel(SDPBackend.MATH),
    }[how]
    with attention_backend("native"), context:  # `set_attention_backend` also sets the global one
        if how == "model":
            pipe.unet.set_attention_backend("_native_math")
        latents_of(pipe, num_inference_steps=1)
    assert seen["group_norm"]
    assert not seen["short_attention"]


def test_self_test_ignores_a_backend_that_no_cpu_has(pipe):
    with attention_backend("_native_cudnn"):
        assert not run_self_test(Kernels(pipe.device, pipe.dtype)).has_failed


def test_gradients_use_the_reference_outside_the_trainer(pipe, seen):
    latents = torch.randn(1, 4, 3, 4, 4).to(pipe.device, pipe.dtype).requires_grad_()
    text = torch.randn(1, 5, 24).to(latents)
    pipe.decode_latents(pipe.unet(latents, 500, text, text).sample).mean().backward()
    assert latents.grad.isfinite().all()
    assert latents.grad.any()
    assert not seen


def test_weights_of_another_dtype_use_the_reference(pipe, seen):
    x, weight = torch.randn(3, 64).to(pipe.device, pipe.dtype), torch.ones(64, device=pipe.device)
    kernels = Kernels(pipe.device, pipe.dtype)
    assert kernels.run("add_layer_norm", x, None, weight.double(), weight.double(), 1e-5) is None
    assert not kernels.has_failed
    assert not seen["add_layer_norm"]


@only_on_gpu
@pytest.mark.parametrize("mode", ["model", "sequential", "group", "float8"])
def test_offloaded_and_quantized_weights_work(pipe, seen, mode):
    if mode == "float8":
        pipe.unet.enable_layerwise_casting(torch.float8_e4m3fn, torch.float16)
    elif mode == "group":
        pipe.to("cpu").enable_group_offload(torch.device("cuda:0"), offload_type="leaf_level")
    else:
        getattr(pipe.to("cpu"), f"enable_{mode}_cpu_offload")()
    pipe.enable_cuda_graphs()
    assert_matches_pytorch(
        pipe, lambda pipe: latents_of(pipe, output_type="pt", num_inference_steps=6)
    )
    assert seen["group_norm"]
    assert not seen["captures"]


def test_call_never_writes_into_a_weight(pipe):
    weights = [weight.data for weight in pipe.unet.parameters()]
    before = [(weight.clone(), weight.data_ptr(), weight.stride()) for weight in weights]

    def check(_pipe, _step, _timestep, tensors):
        for alias, weight, (values, *layout) in zip(
            weights, pipe.unet.parameters(), before, strict=True
        ):
            assert torch.equal(alias, values)
            assert [weight.data_ptr(), weight.stride()] == layout
        return tensors

    pipe.enable_cuda_graphs()
    latents_of(pipe, num_inference_steps=6, callback_on_step_end=StepObserver(check))


def test_default_says_nothing_without_triton(device, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "demo_t2v.kernels", None)
    monkeypatch.setattr(fused_kernels, "_has_triton", lambda: False)
    pipe = make_pipeline(device)
    frames = latents_of(pipe, output_type="pt")
    assert [kernels.has_failed for kernels in fused_kernels._tested.values()] == [True]
    assert "kernels" not in caplog.text
    pipe.disable_fused_kernels()
    assert torch.equal(latents_of(pipe, output_type="pt"), frames)


@pytest.mark.skipif(sys.platform == "win32", reason="triton-windows finds the headers by itself.")
@pytest.mark.parametrize("headers", ["missing", "installed", "CPATH"])
def test_default_checks_the_headers_before_triton_compiles(
    device, seen, monkeypatch, caplog, tmp_path, headers
):
    (tmp_path / "Python.h").touch()
    include = tmp_path if headers == "installed" else tmp_path / "empty"
    monkeypatch.setattr(compiler, "sysconfig", SimpleNamespace(get_path=lambda _: include))
    monkeypatch.setenv("CPATH", str(tmp_path) if headers == "CPATH" else "")
    monkeypatch.delenv("C_INCLUDE_PATH", raising=False)
    monkeypatch.setattr(fused_kernels, "_has_triton", lambda: True)
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: False)
    pipe = make_pipeline(device)
    latents_of(pipe, output_type="pt", num_inference_steps=1)
    lines = [record.getMessage() for record in caplog.records if "kernels" in record.msg]
    assert (bool(seen), len(lines)) == ((False, 1) if headers == "missing" else (True, 0))
    assert all("PyTorch's kernels" in line and "python3-dev" in line for line in lines)


@pytest.mark.parametrize("fault", ["wrong result", "NaN", "error", "later error"])
def test_faulty_kernel_falls_back_and_says_so_once(pipe, monkeypatch, caplog, fault):
    def add_with_bias(*args):
        if "error" in fault:
            raise OSError("Read-only file system")
        return ops.add_with_bias.__wrapped__(*args) * (
            1.1 if fault == "wrong result" else torch.nan
        )

    monkeypatch.setattr(import_module("demo_t2v.kernels"), "add_with_bias", add_with_bias)
    if fault != "later error":
        fused_kernels._tested.clear()
    assert_matches_pytorch(pipe)
    latents_of(pipe, num_inference_steps=1)
    (warning,) = [record.getMessage() for record in caplog.records if "kernels" in record.msg]
    assert ("Read-only" if "error" in fault else "add_with_bias gave a wrong result") in warning


@only_on_gpu
@pytest.mark.parametrize("scheduler", ["ddim", "dpm++", "heun"])
def test_steps_do_not_wait_for_the_gpu(pipe, scheduler):
    def watch(pipe, step, _timestep, tensors):
        torch.cuda.set_sync_debug_mode("error" if step < pipe.num_timesteps - 1 else "default")
        return tensors

    pipe.scheduler = make_scheduler(scheduler, pipe.scheduler.config)
    try:
        assert_matches_pytorch(
            pipe, lambda pipe: latents_of(pipe, callback_on_step_end=watch, **TIMELINE)
        )
    finally:
        torch.cuda.set_sync_debug_mode("default")


@only_on_gpu
@pytest.mark.parametrize("fault", ["unusable cache", "broken compiler"])
def test_broken_triton_falls_back_and_names_its_needs(tmp_path, fault):
    script = tmp_path / "cc"
    script.write_text("#!/bin/sh\nexit 1\n")
    script.chmod(0o755)
    variables = {"TRITON_CACHE_DIR": str(tmp_path / "cache"), "CC": str(script)}
    if fault == "unusable cache":
        variables = {"TRITON_CACHE_DIR": str(script / "cache")}
    program = (
        "import torch; from demo_t2v.models.unet import DemoUNet; torch.set_grad_enabled(False);"
        f"unet = DemoUNet(**{SMALL_UNET}).half().cuda(); unet.fused_kernels = True;"
        "x, text = (torch.ones(shape).half().cuda() for shape in [(1, 4, 2, 2, 2), (1, 2, 16)]);"
        "unet(x, 1, text, text); unet(x, 1, text, text)"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, check=True)
    assert done.stderr.count(b"a C compiler and a writable TRITON_CACHE_DIR") == 1


@only_on_gpu
@pytest.mark.parametrize("dtype", HALF, ids=str)
@torch.no_grad()
def test_official_size_is_as_accurate_as_pytorch(reserve, dtype):
    reserve(vram=10, ram=0)
    with torch.device("cuda:0"):
        unet = torch.nn.Module.to(randomize(DemoUNet()), dtype)
        inputs = [
            torch.randn(shape).to(dtype) for shape in [(1, 4, 16, 32, 32), *[(1, 77, 1024)] * 2]
        ]

    def predict(fused):
        unet.fused_kernels = fused
        sample, *text = (tensor.to(unet.dtype) for tensor in inputs)
        return unet(sample, 500, *text).sample

    fused, plain = predict(True), predict(False)
    torch.nn.Module.float(unet)
    with disable_tf32():
        expected = predict(False)
    assert not torch.equal(fused, plain)
    assert relative_error(fused, expected) <= 1.5 * relative_error(plain, expected)
