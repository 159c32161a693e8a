"""The pipeline with fused kernels. On a CPU, their references stand in for them."""

import copy
import filecmp
import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import cache
from importlib import import_module

import pytest
import torch
from diffusers import AutoencoderKL
from diffusers.models.attention_dispatch import attention_backend
from diffusers.models.resnet import ResnetBlock2D
from peft import LoraConfig
from torch.nn.attention import SDPBackend, sdpa_kernel

from demo_t2v.core.precision import disable_tf32
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.models import fused_kernels, ops
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.models.kernel_dispatch import Kernels
from demo_t2v.models.unet import DemoUNet
from helpers import kernel_stand_ins
from helpers.pipelines import changed, latents_of
from helpers.tiny_pipeline import make_tiny_pipeline
from helpers.triton_kernels import SMALL_UNET, measure_errors, randomize, relative_error

STEPS = 3
HALF = [torch.float16, torch.bfloat16]
TIMELINE = {"motion_prompt": "0: rises; 2: falls", "num_frames": 5}
only_on_gpu = pytest.mark.parametrize(
    "device", [pytest.param("cuda", marks=pytest.mark.gpu)], indirect=True
)


@cache
def build_pipeline(levels):
    torch.manual_seed(0)
    sizes = {"block_out_channels": (64, 128)[:levels], "attention": (levels > 1,) * levels}
    sizes |= {"cross_attention_dim": 24, "sample_size": 4 * levels}
    vae = AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 2,
        up_block_types=("UpDecoderBlock2D",) * 2,
        block_out_channels=(64, 64),
    )
    unet = DemoUNet(**SMALL_UNET | sizes)
    options = {"num_inference_steps": STEPS, "guidance_scale": 2.0}
    return changed(make_tiny_pipeline(), unet=randomize(unet), vae=randomize(vae), **options)


@pytest.fixture(autouse=True)
def _needs_ampere(request):
    is_on_gpu = request.node.get_closest_marker("gpu")
    if is_on_gpu and not fused_kernels.is_supported(torch.device("cuda"), torch.float16):
        pytest.skip("The fused kernels need an NVIDIA GPU from Ampere on.")


@pytest.fixture
def seen(device, monkeypatch):
    """Counts the kernels that ran."""
    if device == "cpu":
        kernel_stand_ins.install(monkeypatch)
    monkeypatch.setattr(fused_kernels, "_tested", {})
    counts, run = Counter(), Kernels.run

    def counted(kernels, name, *args):
        result = run(kernels, name, *args)
        counts[name] += result is not None
        return result

    monkeypatch.setattr(Kernels, "run", counted)
    return counts


@pytest.fixture
def pipe(device, seen):
    """A small pipeline whose kernels have passed their self-test."""
    pipeline = copy.deepcopy(build_pipeline(1 if device == "cpu" else 2))
    pipeline.to(device, torch.float32 if device == "cpu" else torch.float16)
    pipeline.enable_fused_kernels()
    with torch.no_grad():
        assert fused_kernels.find_kernels(pipeline.unet, pipeline.device, pipeline.dtype)
    seen.clear()
    return pipeline


def add_lora(pipe, name="default"):
    torch.manual_seed(len(name))
    layers = ["to_q", "to_out.0", "proj", "conv1.2", "resnets.0.conv2"]
    config = LoraConfig(r=2, lora_alpha=8, target_modules=layers, init_lora_weights=False)
    pipe.unet.add_adapter(config, name)


def assert_matches_pytorch(pipe, run=latents_of):
    """Check that the kernels change the result of `run` only by rounding, and return it."""
    actual = run(pipe)
    pipe.disable_fused_kernels()
    expected = run(pipe)
    pipe.enable_fused_kernels()
    assert relative_error(actual, expected) < (1e-4 if actual.is_cpu else 1e-2)
    return actual


@pytest.mark.gpu
@pytest.mark.parametrize("dtype", HALF, ids=str)
def test_each_kernel_matches_float64(dtype):
    errors = measure_errors("cuda:0", dtype)
    assert all(error < 0.5 for error in errors.values()), errors


@only_on_gpu
@pytest.mark.parametrize(
    "name", ["group_norm", "add_layer_norm", "geglu", "add_with_bias", "short"]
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
    assert all(seen[name] for name in ("group_norm", "add_layer_norm", "geglu", "short_attention"))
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


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Already found a `peft_config`")
@pytest.mark.parametrize("when", ["between calls", "in a callback"])
@pytest.mark.parametrize("change", ["scale", "disable", "fuse", "add", "unload"])
def test_changed_lora_takes_effect(pipe, change, when):
    add_lora(pipe)
    unchanged = latents_of(pipe)
    apply = {
        "scale": lambda pipe: pipe.set_adapters("default", 0.2),
        "disable": lambda pipe: pipe.disable_lora(),
        "fuse": lambda pipe: pipe.fuse_lora(lora_scale=0.2),
        "add": lambda pipe: add_lora(pipe, "other"),
        "unload": lambda pipe: pipe.unload_lora_weights(),
    }[change]

    def callback(pipe, step, _timestep, tensors):
        if step == 0 and when == "in a callback":
            apply(pipe)
        return tensors

    if when == "between calls":
        apply(pipe)
    actual = assert_matches_pytorch(
        pipe, lambda pipe: latents_of(copy.deepcopy(pipe), callback_on_step_end=callback)
    )
    assert relative_error(actual, unchanged) > 0.02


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
        assert not fused_kernels.run_self_test(Kernels(pipe.device, pipe.dtype)).has_failed


def test_gradients_use_the_reference(pipe, seen):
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
    assert_matches_pytorch(pipe, lambda pipe: latents_of(pipe, output_type="pt"))
    assert seen["group_norm"]


def test_weights_are_unchanged_after_a_failed_call(pipe, tmp_path):
    def fail(_pipe, step, _timestep, tensors):
        if step == 2:
            pipe.save_pretrained(tmp_path / "during")
            raise KeyboardInterrupt
        return tensors

    layout = [(weight.data_ptr(), weight.stride()) for weight in pipe.unet.parameters()]
    pipe.save_pretrained(tmp_path / "before")
    with pytest.raises(KeyboardInterrupt):
        latents_of(pipe, callback_on_step_end=fail)
    assert [(weight.data_ptr(), weight.stride()) for weight in pipe.unet.parameters()] == layout
    pipe.save_pretrained(tmp_path / "after")
    for name in ("unet/config.json", "unet/diffusion_pytorch_model.safetensors"):
        for other in ("during", "after"):
            assert filecmp.cmp(tmp_path / "before" / name, tmp_path / other / name, shallow=False)


def test_one_thread_decodes_while_another_denoises(pipe):
    expected = latents_of(pipe)
    frames, is_done = pipe.decode_latents(expected).cpu(), threading.Event()

    def decode():
        results = [torch.equal(pipe.decode_latents(expected).cpu(), frames)]
        while not is_done.is_set():
            results.append(torch.equal(pipe.decode_latents(expected).cpu(), frames))
        return all(results)

    with ThreadPoolExecutor(2) as pool:
        decoded = pool.submit(decode)
        try:
            results = [pool.submit(latents_of, pipe).result(), latents_of(pipe)]
        finally:
            is_done.set()
    assert decoded.result()
    assert all(torch.equal(result, expected) for result in results)


@pytest.mark.parametrize("fault", ["wrong result", "NaN", "error", "later error"])
def test_faulty_kernel_falls_back_and_says_so_once(pipe, monkeypatch, caplog, fault):
    def geglu(x):
        if "error" in fault:
            raise OSError("Read-only file system")
        return ops.geglu.__wrapped__(x) * (1.1 if fault == "wrong result" else torch.nan)

    monkeypatch.setattr(import_module("demo_t2v.kernels"), "geglu", geglu)
    if fault != "later error":
        fused_kernels._tested.clear()
    assert_matches_pytorch(pipe)
    latents_of(pipe, num_inference_steps=1)
    (warning,) = [record.getMessage() for record in caplog.records if "kernels" in record.msg]
    assert ("Read-only" if "error" in fault else "geglu gave a wrong result") in warning


@only_on_gpu
def test_calls_leave_no_memory_behind(pipe):
    def measure():
        latents_of(pipe, height=128, width=128)
        return torch.cuda.memory_allocated(), torch.cuda.memory_reserved()

    first, *_, last = [measure() for _ in range(5)][1:]
    assert last == first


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


@pytest.mark.gpu
def test_unusable_triton_cache_falls_back(tmp_path):
    (tmp_path / "file").touch()
    program = (
        "import torch; from demo_t2v.models.fused_kernels import Kernels, run_self_test;"
        "print(run_self_test(Kernels(torch.device('cuda:0'), torch.float16)).has_failed)"
    )
    variables = os.environ | {"TRITON_CACHE_DIR": str(tmp_path / "file/cache")}
    done = subprocess.run(
        [sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=False
    )
    assert done.stdout.strip() == "True", done.stderr
    assert done.stderr.count("TRITON_CACHE_DIR") == 1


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
