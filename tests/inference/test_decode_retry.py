"""Latents that fail to decode go back to the calling thread, which retries them."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import is_out_of_memory
from demo_t2v.inference import runner as runner_module
from demo_t2v.inference.batch_errors import can_retry_with_smaller_batch, is_fatal
from demo_t2v.inference.jobs import GeneratedVideo, JobFailure, make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from helpers.sensitive_model import make_sensitive_pipeline

JOBS = make_jobs([(name, f"a {name} falls") for name in "abc"], repeat=1, seed=0)
CONFIG = InferenceConfig(
    device="cpu", num_frames=2, num_inference_steps=1, guidance_scale=1.0, decode_chunk_size=2
)
CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    return make_sensitive_pipeline()


def run_jobs(runner: Runner) -> list[GeneratedVideo | JobFailure]:
    return runner.run([[job] for job in JOBS], lambda result: result)


@contextmanager
def fail_decoding(pipeline: DemoPipeline, message: str, fails: Callable[[], Any]) -> Iterator[None]:
    def fail(*_: Any) -> None:
        if fails():
            raise torch.AcceleratorError(message)

    with pipeline.vae.decoder.register_forward_pre_hook(fail):
        yield


def test_latents_are_decoded_again_in_order_and_only_the_caller_frees_memory(pipeline, monkeypatch):
    expected = run_jobs(Runner(pipeline, CONFIG))
    threads, denoised, overlapped = set(), [], threading.Event()

    def record_thread(*_: Any) -> bool:
        threads.add(threading.current_thread())
        return True

    def count_pass(*_: Any) -> None:
        denoised.append(1)
        if len(denoised) == 2:
            overlapped.set()

    for name in ("free_memory", "can_retry_with_smaller_batch"):
        monkeypatch.setattr(runner_module, name, record_thread)
    monkeypatch.setattr(DemoPipeline, "maybe_free_model_hooks", record_thread)
    failures = iter([True])  # the first batch fails while the second is being denoised
    with (
        pipeline.unet.register_forward_pre_hook(count_pass),
        fail_decoding(pipeline, "out of memory", lambda: overlapped.wait(60) and next(failures, 0)),
    ):
        videos = run_jobs(Runner(pipeline, CONFIG))
    assert [video.job for video in videos] == JOBS
    assert all(np.array_equal(a.frames, b.frames) for a, b in zip(videos, expected, strict=True))
    assert len(denoised) == len(JOBS)
    assert threads == {threading.current_thread()}


def test_offloading_follows_only_after_the_smallest_chunk_fails(pipeline, monkeypatch):
    events: list[object] = []
    runner = Runner(pipeline, CONFIG)
    runner.placement.offloads = ["none", "model", "sequential"]
    monkeypatch.setattr(runner_module, "free_memory", Mock())
    monkeypatch.setattr(runner.placement, "_move", lambda _: events.append("offload"))
    with (
        pipeline.vae.decoder.register_forward_pre_hook(lambda _, x: events.append(len(x[0]))),
        fail_decoding(pipeline, "out of memory", lambda: "offload" not in events),
    ):
        (video,) = runner.generate_videos(JOBS[:1])
    assert events == [2, 2, 1, "offload", 2]
    assert video.frames.shape[0] == 2


def test_fatal_decoding_error_ends_the_run(pipeline):
    with (
        fail_decoding(pipeline, "CUDA error: an illegal memory access", lambda: True),
        pytest.raises(torch.AcceleratorError, match="illegal"),
    ):
        run_jobs(Runner(pipeline, CONFIG))


@pytest.mark.parametrize(
    ("message", "is_memory"),
    [
        ("cuDNN error: CUDNN_STATUS_ALLOC_FAILED", True),
        ("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR", True),
        ("cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED", True),
        ("GET was unable to find an engine to execute this computation", True),
        ("cuDNN error: CUDNN_STATUS_BAD_PARAM", False),
    ],
)
def test_cudnn_allocation_errors_count_as_out_of_memory(message, is_memory):
    assert is_out_of_memory(RuntimeError(message)) == is_memory


@pytest.mark.parametrize("reason", ["invalid configuration argument", "invalid argument"])
def test_oversized_launch_is_retried_after_checking_only_its_own_device(reason, monkeypatch):
    error, gpu = torch.AcceleratorError(f"CUDA error: {reason}"), torch.device("cuda:1")
    monkeypatch.setattr(torch.accelerator, "synchronize", synchronize := Mock())
    assert can_retry_with_smaller_batch(error, CPU)
    assert not is_fatal(error, gpu)
    synchronize.assert_called_once_with(gpu)
    synchronize.side_effect = RuntimeError("the device is lost")
    assert is_fatal(error, gpu)
