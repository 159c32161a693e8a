"""The Wan and LTX pipelines inside another program: callbacks, threads and batches."""

import copy
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch
from diffusers import FirstBlockCacheConfig, FlowMatchEulerDiscreteScheduler
from diffusers.callbacks import PipelineCallback
from peft import LoraConfig
from PIL import Image
from torch.testing import assert_close

from demo_t2v import motion_pipelines
from demo_t2v.diffusion.guidance import make_guidance
from helpers.tiny_video_models import (
    follow_authors,
    ltx_components,
    wan_components,
    wan_transformer,
)

TIMELINE = {"motion_prompt": "0: falls; 9: rises"}
FAMILIES = ("Wan", "LTX", "LTX2")
TOLERANCE = {"atol": 1e-4, "rtol": 0}


def build(name, **parts):
    make_components = wan_components if name == "Wan" else ltx_components
    if name.startswith("LTX2"):
        pytest.importorskip("diffusers", "0.42")
        from helpers.tiny_ltx2 import ltx2_components as make_components
    return getattr(motion_pipelines, f"{name}MotionPipeline")(**make_components() | parts)


def generate(pipe, on_step=None, **options):
    """Generate latents, calling `on_step(pipe, step)` after each step."""

    def callback(pipeline, step, _timestep, tensors):
        on_step(pipeline, step)
        return tensors

    size = 16 if "Wan" in type(pipe).__name__ else 64
    defaults = {"prompt": "a car", "num_frames": 17, "height": size, "width": size}
    defaults |= {"num_inference_steps": 3, "max_sequence_length": 16, "output_type": "latent"}
    defaults["generator"] = torch.Generator().manual_seed(0)
    defaults["callback_on_step_end"] = callback if on_step else None
    if "LTX2" in type(pipe).__name__:
        defaults |= {"stg_scale": 0, "audio_stg_scale": 0}
    pipe.set_progress_bar_config(disable=True)
    return pipe(**defaults | options).frames


@pytest.mark.parametrize("name", ["Wan", "LTX", "LTXCondition"])
def test_callback_disables_a_lora(name):
    def run(**options):
        pipe.enable_lora()
        return generate(pipe, lambda pipeline, _: pipeline.disable_lora(), **options)

    pipe = build(name)
    lora = LoraConfig(r=2, init_lora_weights=False, target_modules=["proj_out"])
    pipe.transformer.add_adapter(lora)
    assert not torch.allclose(generate(pipe), run(), atol=1e-3)
    assert_close(run(motion_prompt="falls"), run(prompt="a car falls"), **TOLERANCE)


@pytest.mark.parametrize("guidance", [{"guidance_scale": 4.0}, {"guider": make_guidance(4.0)}])
def test_callback_reads_the_scale_and_ends_guidance(guidance):
    def end(pipeline, _):
        seen.append(pipeline.guidance_scale)
        pipeline._guidance_scale = 1.0

    pipe, seen = build("Wan"), []
    actual = generate(pipe, end, motion_prompt="falls", **guidance)
    assert seen == [4, 1, 1]
    assert_close(actual, generate(pipe, end, prompt="a car falls", **guidance), **TOLERANCE)
    assert not torch.allclose(actual, generate(pipe, motion_prompt="falls", **guidance), atol=1e-3)


@pytest.mark.parametrize(
    ("scales", "passes"),
    [
        ({"guidance_scale": 1}, [1, 3, 5]),
        ({"guidance_scale": 5, "motion_guidance_scale": 5}, [2, 5, 8]),
    ],
)
def test_new_scale_can_need_another_condition(scales, passes):
    def change(pipeline, _):
        seen.append(hook.call_count)
        pipeline._guidance_scale = 3.0

    pipe, hook, seen = build("Wan"), Mock(return_value=None), []
    pipe.transformer.register_forward_hook(hook)
    generate(pipe, change, **TIMELINE, **scales)
    assert seen == passes


@pytest.mark.parametrize("name", FAMILIES)
def test_assigned_transformer_keeps_the_guidance_and_the_timeline(name):
    pipe = build(name)
    other, expected = copy.deepcopy(pipe.transformer), generate(pipe, **TIMELINE)
    actual = generate(pipe, lambda each, _: setattr(each, "transformer", other), **TIMELINE)
    assert torch.equal(actual, expected)
    assert pipe.transformer is other


def test_callback_frees_the_first_expert():
    def swap(pipeline, _):
        gc.collect()
        is_freed.append(first() is None)
        pipeline.transformer, pipeline.transformer_2 = None, second

    second, is_freed = wan_transformer(), []
    pipe = build("Wan", transformer_2=second, boundary_ratio=0.9)
    expected = generate(pipe, **TIMELINE)
    first, pipe.transformer_2 = weakref.ref(pipe.transformer.proj_out.weight), None
    assert torch.equal(generate(pipe, swap, **TIMELINE), expected)
    assert is_freed == [False, True, True]


@pytest.mark.parametrize("name", FAMILIES)
def test_callback_object_selects_its_tensors(name):
    class Callback(PipelineCallback):
        tensor_inputs = ("prompt_embeds",) if name == "Wan" else ("latents",)

        def callback_fn(self, pipeline, _step, _timestep, tensors):
            seen.append((pipeline, *tensors))
            return tensors

    pipe, seen = build(name), []
    expected = generate(pipe, callback_on_step_end=Callback(), **TIMELINE)
    assert seen == [(pipe, *Callback.tensor_inputs)] * 3
    assert torch.equal(
        generate(pipe, callback_on_step_end_tensor_inputs=None, **TIMELINE), expected
    )


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
@pytest.mark.parametrize("name", FAMILIES)
def test_failed_callback_leaves_the_pipeline_unchanged(name, error):
    pipe = build(name)
    if name == "Wan":
        pipe.transformer = wan_transformer(num_layers=2)
        pipe.transformer.enable_cache(FirstBlockCacheConfig(threshold=100))
    expected = generate(pipe, **TIMELINE)
    with pytest.raises(error):
        generate(pipe, Mock(side_effect=error), motion_prompt="0: a; 9: b", fps=3)
    with ThreadPoolExecutor(1) as pool:
        assert torch.equal(pool.submit(generate, pipe, **TIMELINE).result(), expected)


@pytest.mark.parametrize("name", FAMILIES)
def test_calls_that_share_a_transformer_take_turns(name):
    def start_second(*_):
        if not started:
            started.append(pool.submit(generate, second, lambda *_: order.append(2)))
            wait(started, timeout=0.3)  # lets the second call overtake if nothing stops it
        order.append(1)

    first, started, order = build(name), [], []
    second = build(name, transformer=first.transformer)
    expected = generate(first, **TIMELINE), generate(second)
    with ThreadPoolExecutor(1) as pool:
        actual = generate(first, start_second, **TIMELINE), started[0].result()
    assert order == [1, 1, 1, 2, 2, 2]
    assert_close(actual, expected)


@pytest.mark.parametrize(
    ("name", "options"), [("Wan", TIMELINE), ("LTX", {}), ("LTX2", {}), ("LTX2", TIMELINE)]
)
def test_call_from_a_callback_has_its_own_lora_scale(name, options):
    def preview(_, step):
        if step == 0:
            found.extend(generate(second, **each) for each in inner)

    first, found = build(name), []
    lora = LoraConfig(r=2, init_lora_weights=False, target_modules=["proj_out", "to_v"])
    first.transformer.add_adapter(lora)
    second = type(first)(**first.components | {"scheduler": copy.deepcopy(first.scheduler)})
    short = {"num_inference_steps": 2}
    inner = [short, short | options | {"attention_kwargs": {"scale": 0.5}}]
    outer = short | options | {"attention_kwargs": {"scale": 0.2}}
    expected = [generate(first, **each) for each in (*inner, outer)]
    found.append(generate(first, preview, **outer))
    assert not torch.allclose(*expected[1:], **TOLERANCE)
    assert_close(found, expected, rtol=0, atol=0)


def test_separate_models_run_at_the_same_time():
    def run_copy(*_):
        results.append(pool.submit(generate, second, **TIMELINE).result(timeout=300))

    first, results = build("Wan"), []
    second = copy.deepcopy(first)
    with ThreadPoolExecutor(1) as pool:
        assert_close(generate(first, run_copy, **TIMELINE), results[0])


@pytest.mark.parametrize("name", ["LTX", "LTXCondition", "LTX2"])
def test_each_copy_gets_the_mask_of_its_own_prompt(name):
    pipe, short, long = build(name), "a", "a red car on a hill"
    copies = generate(pipe, prompt=[short, long], num_videos_per_prompt=2)
    assert_close(copies, generate(pipe, prompt=[short, short, long, long]), atol=1e-5, rtol=0)


@pytest.mark.parametrize("name", ["LTXImageToVideo", "LTX2ImageToVideo"])
def test_image_can_be_passed_with_latents(name):
    pipe, image = build(name), Image.new("RGB", (64, 64), "red")
    inputs = {"image": image, "latents": generate(pipe, image=image)}
    expected = generate(
        follow_authors(type(pipe).__bases__[1])(**pipe.components), prompt="a car falls", **inputs
    )
    assert_close(generate(pipe, motion_prompt="falls", **inputs), expected, **TOLERANCE)


@pytest.mark.parametrize("name", ["LTX", "LTXCondition"])
@pytest.mark.parametrize(("count", "tensor"), [(1, "latents"), (2, "latents")])
def test_ltx_callback_may_return_embeddings_with_a_negative_half(name, count, tensor):
    def switch_prompt(pipe, *_):
        texts = ["a frog falls", "a car rises"][:count]
        positive, _, negative, _ = pipe.encode_prompt(texts, max_sequence_length=16)
        return {"prompt_embeds": torch.cat([negative, positive])}

    pipe = build(name)
    options = {"callback_on_step_end": switch_prompt}
    options["callback_on_step_end_tensor_inputs"] = [tensor]
    expected = generate(pipe, prompt=["a car falls"] * count, **options)
    actual = generate(pipe, prompt=["a car"] * count, motion_prompt="falls", **options)
    assert_close(actual, expected, **TOLERANCE)
    assert not torch.allclose(actual, generate(pipe, prompt=["a car falls"] * count), **TOLERANCE)


@pytest.mark.parametrize(
    ("name", "tensor", "options", "is_refused"),
    [
        ("LTX", "prompt_embeds", TIMELINE, 1),
        ("LTX", "prompt_embeds", TIMELINE | {"guidance_scale": 1}, 0),
        ("LTX", "prompt_embeds", {}, 0),
        ("LTX", "latents", TIMELINE, 0),
        ("Wan", "prompt_embeds", TIMELINE, 0),
    ],
)
def test_embeddings_without_their_negative_half_are_refused(name, tensor, options, is_refused):
    with pytest.raises(ValueError, match="negative half") if is_refused else nullcontext():
        generate(build(name), Mock(), callback_on_step_end_tensor_inputs=[tensor], **options)


@pytest.mark.parametrize("name", FAMILIES)
def test_stochastic_scheduler_uses_the_generator(name):
    pipe = build(name, scheduler=FlowMatchEulerDiscreteScheduler(stochastic_sampling=True))
    stochastic = generate(pipe)
    assert torch.equal(generate(pipe), stochastic)
    pipe.scheduler.register_to_config(stochastic_sampling=False)
    assert not torch.equal(generate(pipe), stochastic)
