"""The sampling loop keeps its schedule on the host, and waits only to report its progress."""

import json
import subprocess
from types import SimpleNamespace

import pytest
import torch

from demo_t2v.diffusion.sampling import denoising_loop
from helpers.program import ENVIRONMENT, PYTHON, ROOT, TIMEOUT, build_python_path


@pytest.fixture(scope="module")
def seen():
    path = build_python_path(ROOT / "src", ROOT / "tests", ROOT / "scripts/gpu")
    done = subprocess.run(
        [PYTHON, "-m", "helpers.sampling_waits"],
        env=ENVIRONMENT | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.slow
def test_every_scheduler_gives_the_latents_of_the_cpu(seen):
    assert all(error < 1e-4 for error in seen["errors"].values()), seen["errors"]


@pytest.mark.slow
def test_a_step_waits_only_for_its_progress(seen):
    one_wait = {"_wait_for_previous_step": 1}
    assert seen["waits"] == {"ddim": one_wait, "dpm++": one_wait}


@pytest.mark.slow
def test_attention_avoids_cudnn_only_with_gradients(seen):
    assert seen["cudnn"] == [False, True, True]


def test_cuda_runs_one_step_ahead_and_finishes_before_the_loop_returns(monkeypatch):
    log = []

    def record_event():
        step = sum(entry.startswith("queue") for entry in log)
        return SimpleNamespace(synchronize=lambda: log.append(f"wait {step}"))

    def denoise(latents, timestep):
        log.append(f"queue {timestep}")
        return latents

    def on_step(_index, timestep, *tensors):
        log.append(f"report {timestep}")
        return tensors[-1]

    stream = SimpleNamespace(record_event=record_event)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: stream)
    scheduler = SimpleNamespace(
        scale_model_input=lambda latents, _: latents,
        step=lambda prediction, *_: SimpleNamespace(prev_sample=prediction),
    )
    latents = SimpleNamespace(is_cuda=True, device="cuda:0")
    denoising_loop(denoise, latents, scheduler, [1, 2], on_step)
    assert log == ["queue 1", "report 1", "queue 2", "wait 1", "report 2", "wait 2"]
