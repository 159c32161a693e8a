"""Batched generation: prompts, seeds, failed batches, out-of-memory errors and overlap."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import nn
from torch.utils.hooks import RemovableHandle

from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import is_thread_safe
from demo_t2v.core.errors import ConfigError, is_out_of_memory
from demo_t2v.diffusion.schedulers import make_scheduler
from demo_t2v.inference.batch_calls import StepState
from demo_t2v.inference.batch_errors import CancelledError
from demo_t2v.inference.jobs import (
    GeneratedVideo,
    Job,
    JobFailure,
    PromptRow,
    make_jobs,
    split_batches,
)
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.prompt_embeds import encode_prompts
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from demo_t2v.weights.resolve import resolve
from helpers.pipelines import changed, in_one_step
from helpers.sensitive_model import make_sensitive_pipeline

JOBS = make_jobs([(name, f"a {name} falls") for name in "abcdefg"], repeat=1, seed=0)
CONFIG = InferenceConfig(
    device="cpu", num_frames=2, num_inference_steps=1, guidance_scale=3.0, batch_size=4
)


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


@pytest.fixture(scope="module")
def embeds(pipeline: DemoPipeline) -> dict[tuple[str, str], Any]:
    return encode_prompts(pipeline, JOBS, Runner(pipeline, CONFIG).config)


@pytest.fixture
def runner(pipeline: DemoPipeline, embeds: dict[tuple[str, str], Any]) -> Runner:
    """A runner with precomputed prompt embeddings."""
    return Runner(pipeline, CONFIG, embeds)


def run_jobs(
    runner: Runner, jobs: Sequence[Job] = JOBS
) -> tuple[list[GeneratedVideo], list[JobFailure], int]:
    """Run the jobs and return the videos, the failures and the number of reported steps."""
    steps: list[int] = []
    batches = split_batches(jobs, runner.config.batch_size)
    results = runner.run(batches, lambda result: result, steps.append)
    failures = [result for result in results if isinstance(result, JobFailure)]
    return (
        [result for result in results if isinstance(result, GeneratedVideo)],
        failures,
        sum(steps),
    )


def test_videos_are_independent_of_batching_and_overlap(runner: Runner) -> None:
    videos, failures, steps = run_jobs(runner)
    assert [video.job for video in videos] == JOBS
    assert not failures
    assert steps == len(JOBS)
    assert videos[0].seconds > 0
    first = videos[0].frames.astype(int)
    assert first.shape == (2, 32, 32, 3)
    (alone,) = runner.generate_videos(JOBS[:1])
    assert np.abs(first - alone.frames).max() <= 1
    (other,) = runner.generate_videos([replace(JOBS[0], seed=5)])
    assert np.abs(first - other.frames).max() > 1
    (other,) = runner.generate_videos([replace(JOBS[1], seed=JOBS[0].seed)])
    assert np.abs(first - other.frames).max() > 1
    one_by_one, _, _ = run_jobs(replace(runner, max_pending=0))
    assert all(np.array_equal(a.frames, b.frames) for a, b in zip(videos, one_by_one, strict=True))
    assert (runner.device, runner.dtype) == ("cpu", "float32")


def test_progress_counts_requested_steps(
    pipeline: DemoPipeline,
) -> None:
    config = CONFIG.model_copy(update={"num_inference_steps": 3})  # a stride of 333: four timesteps
    counted: list[int] = []
    seen: list[StepState] = []
    runner = Runner(changed(pipeline, scheduler=make_modelscope_scheduler()), config)
    runner.denoise(JOBS[:2], counted.append, seen.append)
    assert [(step.number, step.total) for step in seen] == [(n, 4) for n in range(1, 5)]
    assert sum(counted) == 2 * 3
    assert set(counted) == {0, 2}


@pytest.mark.parametrize(
    ("scheduler", "settings", "line"),
    [
        ("ddim", {"height": 33, "width": 32}, "`height` must be a multiple of 16.* but got 33"),
        ("ddim", {"num_inference_steps": 220}, "cannot space 220 steps evenly over 1000"),
        ("lcm", {"num_inference_steps": 60}, "50"),
    ],
)
def test_settings_are_validated_on_construction(
    tiny_pipeline: DemoPipeline, scheduler: str, settings: dict[str, int], line: str
) -> None:
    scheduler = make_scheduler(scheduler, in_one_step(tiny_pipeline).scheduler.config)
    with pytest.raises(ConfigError, match=line):
        Runner(changed(tiny_pipeline, scheduler=scheduler), CONFIG.model_copy(update=settings))


def test_step_callback_receives_latents_and_can_cancel(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner.config = runner.config.model_copy(update={"num_inference_steps": 2})
    seen: list[StepState] = []
    together = list(runner.generate_videos(JOBS[:2], on_step=seen.append))
    assert [(step.number, step.total) for step in seen] == [(1, 2), (2, 2)]
    assert {step.latents.shape for step in seen} == {step.clean.shape for step in seen}
    assert seen[0].latents.shape == (2, 4, 2, 4, 4)
    decoded = runner.pipeline.decode_latents(seen[-1].latents).detach().numpy()
    assert np.abs(decoded[0] * 255 - together[0].frames).max() <= 1
    monkeypatch.setattr(runner.pipeline, "decode_latents", lambda *_: pytest.fail("decoded"))

    def end(step: StepState) -> None:
        raise CancelledError(step.number)

    with pytest.raises(CancelledError, match="1"):
        list(runner.generate_videos(JOBS[:2], on_step=end))


@pytest.mark.parametrize("encoded", [False, True])
def test_motion_and_negative_prompts(pipeline: DemoPipeline, encoded: bool) -> None:
    """Runs with and without precomputed prompt embeddings."""
    pipelines = {prompt: changed(pipeline, negative_prompt=prompt) for prompt in ("", "snow")}

    def video(model_negative: str = "", **settings: object) -> NDArray[np.uint8]:
        runner = Runner(pipelines[model_negative], CONFIG.model_copy(update=settings))
        jobs = make_jobs([("a", JOBS[0].prompt)], 1, 0, runner.config)
        if encoded:
            runner.prompt_embeds = encode_prompts(runner.pipeline, jobs, runner.config)
        return next(runner.generate_videos(jobs)).frames

    plain, snow = video(), video(negative_prompt="snow")
    assert (video(motion_prompt=JOBS[0].prompt, motion_strength=1.0) == plain).all()
    assert (video(motion_prompt="it grows") != plain).any()
    assert (video(motion_strength=0.0) != plain).any()
    assert (snow != plain).any()
    assert (video("snow") == snow).all()
    assert (video("snow", negative_prompt="") == plain).all()


def test_each_prompt_is_encoded_once_with_its_negative_prompt(
    pipeline: DemoPipeline,
) -> None:
    config = CONFIG.model_copy(update={"negative_prompt": "a hat", "batch_size": 2})
    rows = [PromptRow(("1", "a car"), negative_prompt="blurry")]
    rows += [PromptRow((name, "a car")) for name in "23"]
    embeds = encode_prompts(pipeline, make_jobs(rows, 1, 0, config), config)
    assert [negative for _, _, negative, _ in embeds] == ["blurry", "a hat"]
    expected, _ = pipeline.encode_prompt(["a car", "blurry", "a hat"])
    for row, (states, negatives) in enumerate(embeds.values(), start=1):
        assert states.content.shape == (1, 16, 24)
        assert torch.allclose(states.content[0], expected.content[0], atol=1e-5)
        assert negatives is not None
        assert torch.allclose(negatives.content[0], expected.content[row], atol=1e-5)


def test_failed_prompt_does_not_affect_others(runner: Runner) -> None:
    runner.prompt_embeds = embeds = dict(runner.prompt_embeds)
    del embeds[JOBS[1].text_inputs]
    states, negatives = embeds[JOBS[5].text_inputs]
    embeds[JOBS[5].text_inputs] = (states.map(lambda t: t * float("nan")), negatives)
    videos, failures, steps = run_jobs(runner)
    assert [video.job.id for video in videos] == list("acdeg")
    reasons = {failure.job.id: failure.failure_record["reason"] for failure in failures}
    assert [*reasons] == ["b", "f"]
    assert reasons["b"] == str(JOBS[1].text_inputs)  # its embeddings are missing
    assert "NaN" in reasons["f"]
    assert steps == len(JOBS) - 1  # the steps of failed attempts do not count
    with pytest.raises(ArithmeticError, match="float32"):
        list(runner.generate_videos(JOBS[5:6]))


@pytest.mark.parametrize("error", [OSError("gone"), CancelledError("enough")])
def test_fatal_errors_stop_the_run(runner: Runner, error: Exception) -> None:
    fail = Mock(side_effect=error)
    with (
        runner.pipeline.unet.register_forward_pre_hook(fail),
        pytest.raises(type(error), match=str(error)),
    ):
        run_jobs(runner)
    fail.assert_called_once()


def run_out_of_memory(network: nn.Module, max_rows: int) -> RemovableHandle:
    """Make `network` fail with a real allocation error for batches above `max_rows`."""

    def ask(_: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        if len(inputs[0]) > max_rows:
            torch.empty(1 << 56)

    return network.register_forward_pre_hook(ask)


def test_out_of_memory_batch_is_halved(runner: Runner) -> None:
    rows: list[int] = []
    unet, decoder = runner.pipeline.unet, runner.pipeline.vae.decoder
    with (
        unet.register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0]))),
        run_out_of_memory(unet, 4),  # guidance doubles the rows
        run_out_of_memory(decoder, 3),
    ):
        videos, failures, steps = run_jobs(runner)
        assert not failures
        assert [video.job for video in videos] == JOBS
        assert rows == [8, 4, 4, 4, 2]  # 4 videos split into 2 + 2, and the next 3 start as 2 + 1
        assert steps == len(JOBS)
        runner.reduced_batch_sizes.clear()
        with pytest.raises(RuntimeError, match="DefaultCPUAllocator"):
            run_jobs(replace(runner, max_pending=0, lockstep=True))  # lockstep disables retries


def test_out_of_memory_for_one_video_is_a_failure(runner: Runner) -> None:
    with run_out_of_memory(runner.pipeline.vae.decoder, 0):
        videos, (failure,), _ = run_jobs(runner, JOBS[:1])
    assert not videos
    assert is_out_of_memory(failure.error)


@pytest.mark.parametrize(
    ("limit", "device", "overlaps"),
    [(None, "cpu", True), (None, "cuda", True), (10**9, "cpu", False), (None, "mps", False)],
)
def test_memory_limit_and_mps_disable_overlap(flat_folder, monkeypatch, limit, device, overlaps):
    """Otherwise, the second batch is denoised while the first is decoded."""
    is_safe = is_thread_safe(torch.device(device))
    monkeypatch.setattr("demo_t2v.inference.runner.is_thread_safe", lambda _: is_safe)
    config = CONFIG.model_copy(update={"max_memory": limit})
    runner = load_runner(resolve(str(flat_folder)), config)
    meeting, calls, met = threading.Barrier(2), list[str](), list[str]()

    def call(name: str) -> None:
        calls.append(name)
        if calls.count(name) == (1 if name == "decoder" else 2):
            with suppress(threading.BrokenBarrierError):
                meeting.wait(60 if overlaps else 0.5)
                met.append(name)

    runner.pipeline.vae.decoder.register_forward_pre_hook(lambda *_: call("decoder"))
    runner.pipeline.unet.register_forward_pre_hook(lambda *_: call("denoiser"))
    runner.run([JOBS[:1], JOBS[1:2]], lambda video: video)
    assert sorted(met) == (["decoder", "denoiser"] if overlaps else [])


def test_pending_batches_are_bounded(runner: Runner) -> None:
    gate, started = threading.Event(), list[str]()

    def batches() -> Iterator[Sequence[Job]]:
        for job in JOBS:
            started.append(job.id)
            yield [job]

    worker = threading.Thread(target=runner.run, args=(batches(), lambda _: gate.wait(60)))
    worker.start()
    deadline = time.monotonic() + 60
    while len(started) < 3 and time.monotonic() < deadline:
        time.sleep(0.01)
    time.sleep(0.3)
    assert started == list("abc")  # the third batch blocks, so no later one starts
    gate.set()
    worker.join()
    assert started == list("abcdefg")


def test_errors_in_finish_propagate(runner: Runner) -> None:
    finished = []

    def finish(result: GeneratedVideo | JobFailure) -> None:
        if result.job == JOBS[1]:
            raise OSError("full")
        finished.append(result.job)

    with pytest.raises(OSError, match="full"):
        runner.run([[job] for job in JOBS * 5], finish)
    assert finished[0] == JOBS[0]
    assert len(finished) < 5
