"""The pipeline with CUDA graphs. On a CPU, a recording of the operations stands in for a graph."""

import copy
import gc
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from demo_t2v.call_state import StepObserver
from demo_t2v.core import cuda_graphs
from demo_t2v.core.devices import free_memory
from demo_t2v.diffusion import prepared_unet
from demo_t2v.diffusion.caching import CacheConfig
from demo_t2v.models import fused_kernels
from demo_t2v.pipeline import DemoPipeline
from helpers.kernel_pipelines import (
    TIMELINE,
    add_lora,
    assert_matches_pytorch,
    make_pipeline,
    only_on_gpu,
)
from helpers.pipelines import latents_of
from helpers.triton_kernels import relative_error

STEPS = prepared_unet.MIN_GRAPH_PASSES


@pytest.fixture
def pipe(pipe):
    pipe.enable_cuda_graphs()
    pipe.register_to_config(num_inference_steps=STEPS)
    return pipe


def run_eagerly(pipe, **options):
    pipe.disable_cuda_graphs()
    try:
        return latents_of(pipe, **options)
    finally:
        pipe.enable_cuda_graphs()


def after_step(number, action):
    def callback(pipe, step, _timestep, tensors):
        if step == number:
            action(pipe)
        return tensors

    return callback


@contextmanager
def during_capture(action):
    """Call `action` in the capturing thread, after the operations of the first graph."""
    capture, pending = cuda_graphs._capture, [action]

    def capture_with_action(function, *args):
        def run(*inputs):
            output = function(*inputs)
            while pending:
                pending.pop()()
            return output

        return capture(run, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cuda_graphs, "_capture", capture_with_action)
        yield
    assert not pending, "No graph was captured."


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result(timeout=120)


@pytest.mark.parametrize(
    ("options", "captures", "replays"),
    [
        ({}, 1, STEPS - 1),
        ({"prompt": ["a car falls", "a fish"], "motion_strength": 0.5}, 1, STEPS - 1),
        ({"motion_guidance_scale": 3.0, "bypass_guidance_scale": 1.0}, 2, 2 * STEPS - 2),
        ({"guidance_interval": (0.4, 1.0)}, 2, STEPS - 2),
        (TIMELINE | {"window_stride": 2}, 1, 2 * STEPS - 1),
        ({"output_attention": True}, 0, 0),
        ({"num_inference_steps": STEPS - 1}, 0, 0),
    ],
    ids=["plain", "batch", "bypass", "interval", "timeline in windows", "maps", "few steps"],
)
def test_graphs_keep_the_result(pipe, seen, options, captures, replays):
    actual = latents_of(pipe, **options)
    assert (seen["captures"], seen["replays"]) == (captures, replays)
    assert torch.equal(actual, run_eagerly(pipe, **options))


def test_built_in_model_gets_graphs_without_kernels(device, seen):
    dtype = torch.float32 if device == "cpu" else torch.float16
    pipe = DemoPipeline.from_pretrained("tiny", dtype=dtype).to(device)
    options = {"prompt": "a dog runs", "num_inference_steps": STEPS, "num_frames": 2}
    expected = latents_of(pipe, **options)
    assert not seen, "Graphs must be off by default in Python."
    pipe.enable_cuda_graphs()
    assert torch.equal(latents_of(pipe, **options), expected)
    assert seen == {"captures": 1, "replays": STEPS - 1}


@pytest.mark.parametrize("reason", ["step cache", "hook", "large pass", "dropout"])
def test_unsuitable_call_runs_eagerly(pipe, seen, monkeypatch, reason):
    calls = []
    if reason == "step cache":
        pipe.enable_cache(CacheConfig("deep"))
    elif reason == "hook":
        pipe.unet.conv_in.register_forward_hook(lambda *_: calls.append(1))
    elif reason == "large pass":
        monkeypatch.setattr(prepared_unet, "MAX_GRAPH_POSITIONS", 1)
    else:
        pipe.unet.train()
    latents_of(pipe)
    assert not seen["captures"]
    assert len(calls) == (STEPS if reason == "hook" else 0)


def test_small_pass_on_a_fast_gpu_uses_the_kernels_only_with_graphs(pipe, seen, monkeypatch):
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: True)
    pipe.unet.fused_kernels = None
    run_eagerly(pipe)
    assert not seen
    latents_of(pipe)
    assert seen["group_norm"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Already found a `peft_config`")
@pytest.mark.parametrize("when", ["between calls", "in a callback"])
@pytest.mark.parametrize("change", ["scale", "disable", "fuse", "add", "unload"])
def test_changed_lora_takes_effect(pipe, seen, change, when):
    add_lora(pipe)
    unchanged = latents_of(pipe)
    apply = {
        "scale": lambda pipe: pipe.set_adapters("default", 0.2),
        "disable": lambda pipe: pipe.disable_lora(),
        "fuse": lambda pipe: pipe.fuse_lora(lora_scale=0.2),
        "add": lambda pipe: add_lora(pipe, "other"),
        "unload": lambda pipe: pipe.unload_lora_weights(),
    }[change]
    callback = after_step(1, apply) if when == "in a callback" else None
    if callback is None:
        apply(pipe)
    actual = assert_matches_pytorch(
        pipe, lambda pipe: latents_of(copy.deepcopy(pipe), callback_on_step_end=callback)
    )
    assert relative_error(actual, unchanged) > 0.02
    assert seen["captures"] == (2 if callback is None else 3)


@pytest.mark.parametrize("is_fused", [False, True])
def test_graph_stays_valid_if_a_callback_generates_at_another_lora_scale(pipe, seen, is_fused):
    def preview(_):
        previews.append(latents_of(second, **inner))

    add_lora(pipe)
    if is_fused:
        pipe.fuse_lora()
    outer = {"cross_attention_kwargs": {"scale": 1 if is_fused else 0.2}}
    inner, previews = {"cross_attention_kwargs": {"scale": 0.5}, "num_inference_steps": 1}, []
    second = DemoPipeline.from_pipe(pipe, scheduler=copy.deepcopy(pipe.scheduler))
    actual = latents_of(pipe, callback_on_step_end=after_step(1, preview), **outer)
    assert seen["replays"] >= STEPS - 2
    assert torch.equal(actual, run_eagerly(pipe, **outer))
    assert torch.equal(previews[0], latents_of(second, **inner))


@pytest.mark.parametrize("target", ["weights", "embeddings"])
def test_values_that_a_callback_overwrites_take_effect(pipe, seen, target):
    def flip(pipe):
        if target == "embeddings":
            pipe.call_state.denoiser.prompt_embeds.content.neg_()
            return
        for name, weight in pipe.unet.named_parameters():
            if name.endswith(("to_v.weight", "conv2.weight")):  # which a call may copy
                weight.data.neg_()

    def run(pipe, changes=True):
        pipe = copy.deepcopy(pipe)
        return latents_of(pipe, callback_on_step_end=after_step(2, flip if changes else id))

    actual = run(pipe)
    assert seen["replays"] == STEPS - 1
    assert relative_error(actual, run(pipe, changes=False)) > 1e-3
    pipe.disable_cuda_graphs()
    assert torch.equal(actual, run(pipe))


def test_model_is_inspected_only_at_the_start_and_after_a_users_callback(pipe, monkeypatch):
    inspections, describe = [], prepared_unet.describe_state
    monkeypatch.setattr(
        prepared_unet, "describe_state", lambda *args: inspections.append(1) or describe(*args)
    )
    callback = after_step(0, lambda _: None)
    observed = latents_of(pipe, callback_on_step_end=StepObserver(callback))
    assert len(inspections) == 1
    assert torch.equal(latents_of(pipe, callback_on_step_end=callback), observed)
    assert len(inspections) == 2 + STEPS


@pytest.mark.slow
def test_number_of_graphs_is_limited(pipe, seen):
    add_lora(pipe)

    def fade(pipe, step, _timestep, tensors):
        pipe.set_adapters("default", 1 / (1 + step // 2))
        return tensors

    latents_of(pipe, num_inference_steps=14, callback_on_step_end=fade)
    assert seen["captures"] == cuda_graphs.MAX_CAPTURES


@pytest.mark.parametrize("where", ["callback", "thread"])
def test_second_pipeline_runs_eagerly_with_the_same_result(pipe, seen, monkeypatch, where):
    monkeypatch.setattr(fused_kernels, "waits_for_small_passes", lambda _: True)
    pipe.unet.fused_kernels = None
    other, results = copy.deepcopy(pipe), []
    expected = latents_of(pipe)
    seen.clear()

    def call_other(_):
        call = in_thread if where == "thread" else lambda function: function()
        results.append(call(lambda: latents_of(other)))

    results.append(latents_of(pipe, callback_on_step_end=after_step(2, call_other)))
    assert (seen["captures"], seen["replays"]) == (1, STEPS - 1)
    assert [torch.equal(result, expected) for result in results] == [True, True]


def test_failed_call_frees_the_graphs_for_the_next_one(pipe, seen):
    def interrupt(_=None):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        latents_of(pipe, callback_on_step_end=after_step(2, interrupt))
    with during_capture(interrupt), pytest.raises(KeyboardInterrupt):
        latents_of(pipe)
    assert torch.equal(latents_of(pipe), run_eagerly(pipe))
    assert seen["captures"] == 2


@pytest.mark.parametrize("fault", ["memory", "other"])
def test_failed_capture_continues_eagerly(pipe, seen, device, caplog, fault):
    def fail():
        if fault == "memory":
            torch.empty(1 << 50, dtype=torch.uint8, device=device)
        raise RuntimeError("Cannot be captured")

    with during_capture(fail):
        actual = latents_of(pipe)
    assert not seen["replays"]
    assert ("without CUDA graphs (Cannot be captured)" in caplog.text) == (fault == "other")
    assert torch.equal(latents_of(pipe), actual)
    assert seen["replays"]


def test_later_pass_without_memory_frees_the_graphs_and_is_retried(pipe, seen, monkeypatch):
    options = {"guidance_interval": (0.4, 1.0)}
    expected, run_layers = run_eagerly(pipe, **options), type(pipe.unet)._run_layers

    def fail_next_to_a_graph(unet, frames, run):
        is_unguided = len(run.temb) == len(frames)
        if is_unguided and cuda_graphs._owner.locked():
            raise torch.OutOfMemoryError("out of memory")
        return run_layers(unet, frames, run)

    monkeypatch.setattr(type(pipe.unet), "_run_layers", fail_next_to_a_graph)
    assert torch.equal(latents_of(pipe, **options), expected)
    assert seen["captures"] == 1


@only_on_gpu
def test_graphs_fit_where_eager_passes_fit(pipe):
    options = {"height": 256, "width": 256, "guidance_interval": (0.0, 0.6)}
    expected = run_eagerly(pipe, **options)
    free_memory()
    torch.cuda.reset_peak_memory_stats()
    run_eagerly(pipe, **options)
    limit = 1.15 * torch.cuda.max_memory_reserved()
    free_memory()
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    try:
        assert relative_error(latents_of(pipe, **options), expected) < 5e-3
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


@only_on_gpu
def test_calls_leave_no_memory_behind(pipe, seen):
    def measure():
        latents_of(pipe, height=128, width=128)
        return torch.cuda.memory_allocated(), torch.cuda.memory_reserved()

    gc.collect()
    first, *_, last = [measure() for _ in range(5)][1:]
    assert last == first
    assert seen["captures"] == 5


def test_one_thread_decodes_while_another_denoises(pipe, seen):
    expected = latents_of(pipe)
    frames, is_done = pipe.decode_latents(expected).cpu(), threading.Event()

    def decode():
        results = [torch.equal(pipe.decode_latents(expected).cpu(), frames)]
        while not is_done.wait(0.01):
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
    assert seen["captures"] == 3


@only_on_gpu
@pytest.mark.parametrize("work", ["decode for the first time", "free memory", "generate"])
def test_another_thread_can_work_during_a_capture(pipe, seen, device, work):
    other = make_pipeline(device)
    latents = torch.randn(1, 4, 3, 24, 24, device=device)
    action = {
        "decode for the first time": lambda: pipe.decode_latents(latents).cpu(),
        "free memory": free_memory,
        "generate": lambda: latents_of(other).cpu(),
    }[work]
    expected = run_eagerly(pipe)
    with during_capture(lambda: in_thread(action)):
        assert torch.equal(latents_of(pipe), expected)
    assert seen["replays"] == STEPS - 1
    assert torch.randn(4, device=device).isfinite().all()


def run_program(program, **variables):
    """Run code with `pipe` in a new process, because it may break the CUDA context."""
    start = (
        "import contextlib, torch; from test_cuda_graphs import *;"
        "pipe = make_pipeline('cuda'); pipe.enable_cuda_graphs(); pipe.disable_fused_kernels();"
        "pipe.register_to_config(num_inference_steps=STEPS)\n"
    )
    paths = [Path(__file__).parent, Path(__file__).parents[1], os.environ.get("PYTHONPATH", "")]
    variables = os.environ | variables | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    command = [sys.executable, "-c", start + program]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.gpu
def test_capture_that_another_thread_breaks_names_the_option():
    done = run_program(
        "def disturb():\n"
        "    with contextlib.suppress(RuntimeError): in_thread(torch.cuda.synchronize)\n"
        "with during_capture(disturb): latents_of(pipe)"
    )
    assert done.returncode == 1, done.stderr
    assert "CaptureError" in done.stderr
    assert "--no-cuda-graphs" in done.stderr


@pytest.mark.gpu
def test_graphs_work_with_expandable_segments():
    program = "with during_capture(int): assert torch.equal(latents_of(pipe), run_eagerly(pipe))"
    done = run_program(program, PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
    assert done.returncode == 0, done.stderr
