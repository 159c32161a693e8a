"""Calls of `DemoPipeline` from several threads and from step callbacks."""

import copy
import gc
import weakref
from concurrent.futures import wait
from threading import Barrier

import pytest
import torch

from demo_t2v import DemoPipeline
from demo_t2v.core.errors import UserError
from demo_t2v.loaders.lora.effects import list_lora_layers
from helpers.backbone_runs import offload_groups_on_cpu
from helpers.loras import denoise, make_adapted, make_pipeline
from helpers.pipelines import changed
from helpers.program import TIMEOUT
from helpers.threads import after_first_step, start
from helpers.variations import extended

PADDED = {"num_frames": 3, "window_frames": 2, "window_stride": 2, "num_inference_steps": 2}
"""Two windows that do not overlap, so a fourth frame is denoised and dropped."""


def share(pipeline, name):
    """Build a pipeline that has only one component in common with `pipeline`."""
    return changed(make_pipeline(), **{name: getattr(pipeline, name)})


@pytest.mark.parametrize(
    "derive",
    [
        lambda pipeline: pipeline,
        extended(DemoPipeline.from_pipe),
        lambda pipeline: share(pipeline, "unet"),
        extended(lambda pipeline: share(pipeline, "scheduler")),
        lambda pipeline: share(pipeline, "motion_encoder"),
    ],
    ids=["same", "from_pipe", "unet", "scheduler", "motion_encoder"],
)
def test_calls_that_share_a_component_take_turns(derive):
    def start_second(_):
        started.append(start(denoise, second, **options, **after_first_step(order.append)))
        wait(started, timeout=0.3)  # lets the second call overtake if nothing stops it
        order.append("first")

    first, started, order = make_pipeline(), [], []
    second, options = derive(first), {"guidance_scale": 2}
    expected = denoise(first, **PADDED), denoise(second, **options)
    found = denoise(first, **PADDED, **after_first_step(start_second)), started[0].result(TIMEOUT)
    assert order == ["first", second]
    assert all(map(torch.equal, found, expected))


def test_decoding_and_other_models_do_not_wait_for_a_call():
    def run_others(_):
        results.append(start(pipeline.decode_latents, latents).result(TIMEOUT))
        results.append(start(denoise, share(pipeline, "vae")).result(TIMEOUT))

    pipeline, results = make_pipeline(), []
    latents = denoise(pipeline, **after_first_step(lambda _: None))
    denoise(pipeline, **after_first_step(run_others))
    assert torch.equal(results[0], pipeline.decode_latents(latents))
    assert torch.equal(results[1], latents)


def test_callback_can_call_a_pipeline_for_which_another_thread_waits():
    """The waiting thread must not hold the scheduler while it waits for the UNet."""

    def preview(_):
        waiting.append(start(denoise, second))
        wait(waiting, timeout=0.3)
        results.append(denoise(second))

    first, waiting, results = make_pipeline(), [], []
    second = share(first, "unet")
    start(denoise, first, **after_first_step(preview)).result(TIMEOUT)
    assert torch.equal(waiting[0].result(TIMEOUT), results[0])


def test_callbacks_that_call_the_pipelines_of_each_other_corrupt_no_video():
    """One inner call is refused, because it would reset the scheduler of a running call."""

    def run(own, other):
        def call_other(_):
            both_are_running.wait(TIMEOUT)
            try:
                other("a car", num_frames=2, num_inference_steps=1, output_type="latent")
            except UserError as error:
                refusals.append(str(error))

        return denoise(own, num_inference_steps=3, **after_first_step(call_other))

    pipelines, both_are_running, refusals = [make_pipeline(), make_pipeline()], Barrier(2), []
    expected = denoise(pipelines[0], num_inference_steps=3)
    for call in [start(run, *pipelines), start(run, *reversed(pipelines))]:
        assert torch.equal(call.result(TIMEOUT), expected)
    (refusal,) = refusals
    assert "step callback" in refusal


def test_call_from_a_callback_keeps_the_padding_and_guidance_of_the_outer_call():
    def interrupt(pipe):
        pipe._interrupt = True

    def call_again(pipe):
        denoise(pipe, num_inference_steps=2, guidance_scale=1, **after_first_step(interrupt))
        pipe.guidance_scale += 1

    def increase_guidance(pipe):
        pipe.guidance_scale += 1

    pipeline = make_pipeline()
    default = pipeline.config.guidance_scale
    expected = denoise(pipeline, **PADDED, **after_first_step(increase_guidance))
    found = start(denoise, pipeline, **PADDED, **after_first_step(call_again)).result(TIMEOUT)
    assert torch.equal(found, expected)
    assert pipeline.config.guidance_scale == default


def test_copy_made_in_a_callback_is_not_part_of_the_call():
    pipeline, copies = make_pipeline(), []
    denoise(pipeline, **PADDED, **after_first_step(lambda pipe: copies.append(copy.deepcopy(pipe))))
    copies[0].guidance_scale = 2
    assert torch.equal(denoise(copies[0]), denoise(pipeline, guidance_scale=2))


@pytest.mark.parametrize("error", [None, RuntimeError, KeyboardInterrupt])
def test_call_leaves_no_state_behind(error):
    def watch(pipe):
        denoisers.append(weakref.ref(pipe.call_state.denoiser))
        if error:
            raise error

    pipeline, denoisers = make_pipeline(), []
    if error:
        with pytest.raises(error):
            denoise(pipeline, **PADDED, **after_first_step(watch))
        gc.collect()
    else:
        denoise(pipeline, **PADDED, **after_first_step(watch))
    assert denoisers[0]() is None
    pipeline.guidance_scale = 2
    expected = denoise(make_pipeline(), guidance_scale=2)
    assert torch.equal(start(denoise, pipeline).result(TIMEOUT), expected)


def at_scale(scale):
    return {"num_inference_steps": 2, "cross_attention_kwargs": {"scale": scale}}


@pytest.mark.parametrize(
    ("outer", "inner", "state"),
    [(0, 0.5, "unfused"), (0.2, 1, "fused"), (1, 0, "fused"), (0.2, 0.5, "offloaded DoRA")],
)
def test_call_from_a_callback_has_its_own_lora_scale(outer, inner, state):
    def preview(_):
        found.append(denoise(second, **at_scale(inner)))
        with pytest.raises(ZeroDivisionError):
            denoise(second, **at_scale(0.7), **after_first_step(lambda _: 1 / 0))

    first, found = make_adapted(use_dora=state == "offloaded DoRA"), []
    if state == "fused":
        first.fuse_lora()
    second = changed(first, scheduler=copy.deepcopy(first.scheduler))
    if state == "offloaded DoRA":
        offload_groups_on_cpu(first)
    expected = [denoise(first, **at_scale(scale)) for scale in (inner, outer)]
    weights = copy.deepcopy([layer.scaling for layer in list_lora_layers([first.unet])])
    found.append(denoise(first, **at_scale(outer), **after_first_step(preview)))
    assert not torch.allclose(*expected)
    assert all(map(torch.equal, found, expected))
    assert [layer.scaling for layer in list_lora_layers([first.unet])] == weights


def test_copy_made_in_a_callback_does_not_keep_the_lora_scale():
    pipeline, copies = make_adapted(), []
    keep_copy = after_first_step(lambda pipe: copies.append(copy.deepcopy(pipe)))
    denoise(pipeline, **at_scale(0.2), **keep_copy)
    assert torch.equal(denoise(copies[0]), denoise(pipeline))


@pytest.mark.parametrize("first", ["call", "encode_prompt"])
def test_encode_prompt_in_another_thread_has_its_own_lora_scale(first):
    def encode():
        return other.encode_prompt("a car", lora_scale=0.5)[0].motion

    def overlap(*_):
        hook.remove()
        started.append(start(functions[1]))
        wait(started, timeout=0.3)  # lets the other thread overtake if nothing stops it
        was_waiting.append(not started[0].done())

    pipeline, started, was_waiting = make_adapted(), [], []
    other = share(pipeline, "motion_encoder")
    functions = [lambda: denoise(pipeline, **at_scale(0.2)), encode][
        :: 1 if first == "call" else -1
    ]
    expected = [function() for function in functions]
    hook = pipeline.motion_encoder.get_input_embeddings().register_forward_pre_hook(overlap)
    found = functions[0](), started[0].result(TIMEOUT)
    assert was_waiting == [True]
    assert all(map(torch.equal, found, expected))


def test_callback_can_encode_a_prompt():
    pipeline, found = make_adapted(), []
    encode = after_first_step(lambda pipe: found.append(pipe.encode_prompt("a car")[0].motion))
    start(denoise, pipeline, **at_scale(0.2), **encode).result(TIMEOUT)
    assert torch.equal(found[0], pipeline.encode_prompt("a car")[0].motion)
