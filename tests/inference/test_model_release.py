"""Generation frees replaced models and failed batches, and remembers which batch size fits."""

import io
import weakref
from dataclasses import replace

import pytest
import torch
import typer

from demo_t2v.cli import app, prompt_loop
from demo_t2v.config import InferenceConfig
from demo_t2v.evaluation.synthetic import benchmark
from demo_t2v.inference.jobs import JobFailure, make_jobs
from demo_t2v.models.unet import DemoUNet
from demo_t2v.web.server import open_session
from demo_t2v.weights.model import ModelInfo
from helpers import in_process
from helpers.backbone_runs import load_runner, save_wan
from helpers.lifetimes import without_automatic_collection

SMALL = {"height": 32, "width": 32, "num_frames": 1, "num_inference_steps": 1, "guidance_scale": 1}
FLAGS = ("--steps", 1, "--frames", 1, "--guidance", 1)
JOBS = make_jobs([("1", "a car")], 8, 0)


@pytest.fixture
def survivors(monkeypatch):
    """The number of earlier models' components that are in memory at each load."""
    networks = weakref.WeakSet()
    counts = []
    load = ModelInfo.load

    def track(*arguments, **options):
        counts.append(len(networks))
        pipeline = load(*arguments, **options)
        for network in pipeline.components.values():
            if isinstance(network, torch.nn.Module):
                network.forward = network.forward  # the cycle that an offloading hook creates
                networks.add(network)
        return pipeline

    monkeypatch.setattr(ModelInfo, "load", track)
    with without_automatic_collection():
        yield counts


@pytest.fixture
def batch_sizes(monkeypatch):
    """The batch size of each UNet call. Only the latents of two 32x32 frames fit in memory."""
    sizes = []
    forward = DemoUNet.forward

    def limited(unet, sample, *arguments, **options):
        sizes.append(len(sample))
        if sample[:, 0].numel() > 2 * 4 * 4:
            raise torch.OutOfMemoryError("out of memory")
        return forward(unet, sample, *arguments, **options)

    monkeypatch.setattr(DemoUNet, "forward", limited)
    return sizes


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that types lines in interactive mode and counts the videos."""

    def enter(model, *lines):
        monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(lines)))
        monkeypatch.chdir(tmp_path)
        context = typer.main.get_command(app).commands["generate"].make_context("generate", [])
        with pytest.raises(typer.Exit):
            prompt_loop.run_interactive(context, InferenceConfig(model=str(model), **SMALL), False)
        return len(list(tmp_path.rglob("*.mp4")))

    return enter


@pytest.mark.parametrize("family", ["DEMO", "Wan"])
def test_interactive_mode_frees_a_replaced_model(flat_folder, tmp_path, enter, survivors, family):
    model = flat_folder if family == "DEMO" else save_wan(tmp_path / "wan", experts=1)
    assert enter(model, "a car", "a dog", "a frog --device cpu") == 3
    assert survivors == [0, 0]


def test_disentanglement_frees_each_variant(flat_folder, tmp_path, survivors):
    options = ("--model", flat_folder, "--contents", 2, "--motions", 2, "--variant", "seed=1")
    done = in_process.run(tmp_path, "evaluate", "disentanglement", *options, *FLAGS)
    assert done.returncode == 0, done.stderr
    assert survivors == [0, 0]


def test_benchmark_frees_the_model_before_the_baseline(flat_folder, survivors):
    model = str(flat_folder)
    config = InferenceConfig(**SMALL)
    benchmark.evaluate(model, base=model, num_trained=1, num_held_out=1, config=config)
    assert survivors == [0, 0]


def test_reduced_batch_size_applies_only_to_its_resolution(flat_folder, batch_sizes):
    small = [replace(job, size=(16, 16)) for job in JOBS]
    runner = load_runner(flat_folder, batch_size=8, **SMALL)
    jobs = [*JOBS, *small, *JOBS[:3]]
    assert [video.job for video in runner.generate_videos(jobs)] == jobs
    assert batch_sizes == [8, 4, 2, 2, 2, 2, 8, 2, 1]


def test_other_errors_do_not_reduce_the_batch_size(flat_folder, batch_sizes):
    runner = load_runner(flat_folder, **SMALL)
    errors = [ValueError("bad prompt")]

    def fail_once(_step):
        if errors:
            raise errors.pop()

    runner.run([JOBS[:2], JOBS[2:4]], type, on_step=fail_once)
    assert batch_sizes == [2, 1, 1, 2]


def test_reduced_batch_size_ends_with_the_interactive_prompt(flat_folder, enter, batch_sizes):
    assert enter(flat_folder, "a car --repeat 6 --batch-size 3", "a dog") == 12
    assert batch_sizes == [3, 2, 1, 2, 1] * 2


def test_reduced_batch_size_ends_with_the_web_request(flat_folder, tmp_path, batch_sizes):
    session = open_session(InferenceConfig(model=str(flat_folder)), tmp_path)
    request = session.limits.read_form("generate", "a", "", *session.limits.get_initial_values())
    request = replace(request, tab="grid", prompt="a car\na dog", motion_prompt="a\nb\nc\nd")
    request = replace(request, options={**request.options, **SMALL})
    for _ in range(2):
        list(session.generate(request))
    assert batch_sizes == [4, 2, 2, 2, 2] * 2


@pytest.mark.usefixtures("batch_sizes")
def test_video_that_cannot_fit_alone_fails_and_the_others_are_kept(flat_folder):
    large = replace(JOBS[2], size=(64, 64))
    runner = load_runner(flat_folder, **SMALL)
    results = runner.run([JOBS[:2], [large], JOBS[3:5]], lambda result: result)
    (failure,) = (result for result in results if isinstance(result, JobFailure))
    assert len(results) == 5
    assert failure.job == large
    assert "out of memory" in failure.failure_record["reason"].lower()
