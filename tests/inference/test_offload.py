"""Tests that precomputed embeddings, skipped components and offloading do not change outputs."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from accelerate import cpu_offload
from accelerate.hooks import ModelHook, add_hook_to_module, remove_hook_from_module
from diffusers import DPMSolverMultistepScheduler
from torch import nn

from demo_t2v.backbones.activations import DENOISING_COMPONENTS, TEXT_COMPONENTS
from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import MemoryPlan
from demo_t2v.weights.resolve import load_pipeline, resolve
from helpers import in_process
from helpers.pipelines import latents_of, seeded
from helpers.program import messages
from helpers.sensitive_model import make_sensitive_pipeline

PROMPTS = ["a car falls", "the fish grows"]


@pytest.fixture
def fresh(tiny_folder: Path) -> DemoPipeline:
    """A pipeline that the test is free to modify."""
    return load_pipeline(str(tiny_folder), "cpu")


def networks(pipeline: DemoPipeline) -> dict[str, nn.Module]:
    return {k: v for k, v in pipeline.components.items() if isinstance(v, nn.Module)}


@pytest.mark.parametrize("scale", [pytest.param(1.0, marks=pytest.mark.slow), 3.0])
def test_dropping_text_encoders_is_bit_exact(flat_folder: Path, scale: float) -> None:
    """Covers a smaller final batch and a preset's scheduler."""
    config = InferenceConfig(
        device="cpu", preset="fast", guidance_scale=scale, batch_size=2, negative_prompt="snow"
    )
    jobs = make_jobs([("a", "a car falls"), ("b", "a fish"), ("c", "a pear")], repeat=1, seed=1)
    model = resolve(str(flat_folder))
    complete = load_runner(model, config)
    assert complete.prompt_embeds == {}
    assert isinstance(complete.pipeline.scheduler, DPMSolverMultistepScheduler)
    lean = load_runner(model, config, MemoryPlan(16, drop_text=True), jobs)
    assert [getattr(lean.pipeline, name) for name in TEXT_COMPONENTS] == [None, None]
    assert [video.job for video in lean.generate_videos(jobs)] == jobs
    for batch in (jobs[:2], jobs[2:]):
        expected = complete.denoise(batch).latents
        assert torch.equal(lean.denoise(batch).latents, expected)
    other_prompt = replace(jobs[1], seed=jobs[2].seed)
    assert not torch.equal(lean.denoise([other_prompt]).latents, expected)


def test_load_skips_components_and_casts_the_rest(flat_folder: Path) -> None:
    for without, others in (
        (TEXT_COMPONENTS, DENOISING_COMPONENTS),
        (DENOISING_COMPONENTS, TEXT_COMPONENTS),
    ):
        pipeline = resolve(str(flat_folder)).load("cpu", "bfloat16", without=without)
        assert all(getattr(pipeline, name) is None for name in without)
        weights = [w for name in others for w in getattr(pipeline, name).parameters()]
        assert {weight.dtype for weight in weights} == {torch.bfloat16}


def test_offload_hooks_run_before_weights_are_used(
    tiny_pipeline: DemoPipeline,
) -> None:
    """Offloading relies on accelerate's hooks firing first, in `model_cpu_offload_seq` order."""
    order: list[str] = []

    class RecordingHook(ModelHook):
        def __init__(self, name: str) -> None:
            self.name = name

        def pre_forward(self, _: nn.Module, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
            order.append(self.name)
            return args, kwargs

    projection = tiny_pipeline.unet.mid_block.attentions[0].transformer_blocks[0].attn2.to_k
    for name, module in networks(tiny_pipeline).items():
        add_hook_to_module(module, RecordingHook(name))
    hook = projection.register_forward_pre_hook(lambda *_: order.append("keys"))
    try:
        tiny_pipeline("a car", num_inference_steps=1)
    finally:
        hook.remove()
        for module in networks(tiny_pipeline).values():
            remove_hook_from_module(module)
    first = list(dict.fromkeys(order))
    assert first.index("keys") == first.index("unet") + 1
    first.remove("keys")
    assert first == DemoPipeline.model_cpu_offload_seq.split("->")
    assert set(first) == set(networks(tiny_pipeline))


def test_model_offload_preserves_output() -> None:
    """Uses the same accelerate hooks as on a GPU, with the CPU as the execution device."""
    options = {"num_inference_steps": 1, "output_type": "np"}
    fresh = make_sensitive_pipeline()
    expected = latents_of(fresh, PROMPTS, **options)
    fresh.enable_model_cpu_offload(device="cpu")
    for _ in range(2):  # the hooks are reinstalled after each call
        assert np.array_equal(latents_of(fresh, PROMPTS, **options), expected)
    assert hasattr(fresh.unet, "_hf_hook")
    states, negatives = fresh.encode_prompt(PROMPTS, negative_prompt="")
    embeds = {"prompt_embeds": states, "negative_prompt_embeds": negatives}
    assert np.array_equal(fresh(**embeds, generator=seeded(0, 1), **options).frames, expected)


def test_sequential_offload_preserves_output(
    tiny_pipeline: DemoPipeline, fresh: DemoPipeline
) -> None:
    """Without a GPU, `cpu_offload` is called directly.

    The pipeline's method would use the device `cpu:0`, which accelerate treats as different from
    `cpu`.
    """
    modules = networks(fresh).values()
    if torch.cuda.is_available():
        fresh.enable_sequential_cpu_offload()
    else:
        for module in modules:
            cpu_offload(module, torch.device("cpu"), offload_buffers=len(module._parameters) > 0)
    options = {"num_inference_steps": 1, "output_type": "pt"}
    frames, expected = (latents_of(one, PROMPTS, **options).cpu() for one in (fresh, tiny_pipeline))
    torch.testing.assert_close(frames, expected, rtol=1e-3, atol=1e-3)
    assert {w.device.type for module in modules for w in module.parameters()} == {"meta"}


def test_max_memory_reports_the_chosen_plan(flat_folder: Path, tmp_path: Path) -> None:
    words = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--device", "cpu")
    done = in_process.run(tmp_path, *words, "--json", "--max-memory", "64GB")
    assert done.returncode == 0, done.stderr
    assert len(messages(done.stderr)) == 1
    assert "all components in memory, 16 frames decoded at once" in done.stderr
    assert len(json.loads(done.stdout)["videos"]) == 1
