"""The options `fused_kernels` and `cuda_graphs`, and the VRAM that graphs and copies get."""

import threading

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers import in_process

GIB = 1 << 30
PLAN = memory.MemoryPlan(16)


@pytest.mark.parametrize(
    ("words", "kernels", "graphs"),
    [
        ("", None, False),
        ("--no-fused-kernels --cuda-graphs", False, True),
        ("--config off.yaml", False, False),
        ("--config off.yaml --fused-kernels --cuda-graphs", True, True),
    ],
)
def test_options_reach_the_pipeline_and_regenerate_nothing(
    tmp_path, flat_folder, monkeypatch, words, kernels, graphs
):
    seen, prepare = [], DemoPipeline.prepare_denoiser

    def record(pipe, *args):
        seen.append((pipe.unet.fused_kernels, pipe.vae.fused_kernels, pipe.cuda_graphs))
        return prepare(pipe, *args)

    monkeypatch.setattr(DemoPipeline, "prepare_denoiser", record)
    (tmp_path / "off.yaml").write_text("fused_kernels: false\ncuda_graphs: false", "utf-8")
    command = ("generate", "a car", "--model", flat_folder, "--steps", 1, "--frames", 1)
    assert in_process.run(tmp_path, *command, *words.split()).returncode == 0
    assert seen == [(kernels, kernels, graphs)]
    opposite = f"fused_kernels={not kernels}", f"cuda_graphs={not graphs}"
    assert "0 generated, 1 already existed" in in_process.run(tmp_path, *command, *opposite).stderr


def test_loaded_model_is_reused_with_another_setting(flat_folder):
    model, loaded, pipelines = resolve(str(flat_folder)), {}, set()
    for choice in (True, None, False):
        runner = plan_and_load(model, InferenceConfig(fused_kernels=choice), loaded=loaded)
        assert runner.pipeline.unet.fused_kernels is choice
        pipelines.add(runner.pipeline)
    (pipeline,) = pipelines
    Runner(pipeline, InferenceConfig(fused_kernels=True, compile=True))
    assert pipeline.unet.fused_kernels is False


@pytest.fixture
def offer(flat_folder, monkeypatch):
    """A function that returns what a batch gets on a GPU with `extra` bytes beyond its plan."""
    model = resolve(str(flat_folder))
    runner = plan_and_load(model, InferenceConfig())
    placement, pipeline = runner.placement, runner.pipeline
    placement.device = "cuda:0"
    request = memory.build_batch_spec(model, runner.config, 1)
    peak = memory.estimate_peak_memory(placement.components, request, PLAN, "cuda:0")

    def offer(extra, videos=1, is_decoding=False, offload="none", budget=None, **options):
        monkeypatch.setattr(memory, "get_usable_memory", lambda _: peak + extra)
        options["max_memory"] = None if budget is None else peak + budget
        placement.offloads = [offload]
        config = runner.config.model_copy(update=options)
        placement.offer_spare_memory(pipeline, config, videos, is_decoding)
        return pipeline.cuda_graphs, pipeline.spare_memory

    offer.graph_pool = memory.estimate_graph_memory(placement.components, request, PLAN)
    return offer


def test_copies_get_only_the_memory_that_the_plan_leaves_free(offer):
    assert offer(GIB) == (False, GIB)
    assert offer(GIB, budget=100) == (False, 100)
    assert offer(100, budget=GIB) == (False, 100)
    assert 0 < offer(GIB, videos=2)[1] < GIB
    assert 0 < offer(GIB, is_decoding=True)[1] < GIB
    assert offer(GIB, offload="model")[1] > GIB


def test_only_a_batch_that_follows_another_reserves_memory_for_decoding(flat_folder, monkeypatch):
    config = InferenceConfig(batch_size=1, num_inference_steps=1, num_frames=1)
    runner, overlaps = plan_and_load(resolve(str(flat_folder)), config), []
    second_has_started = threading.Event()

    def record(_pipeline, _config, _videos, is_decoding):
        overlaps.append(is_decoding)
        if len(overlaps) == 2:
            second_has_started.set()

    monkeypatch.setattr(runner.placement, "offer_spare_memory", record)
    jobs = make_jobs([("1", "a car"), ("2", "a fish")], 1, 0, config)
    runner.run([jobs[:1], jobs[1:]], lambda _: second_has_started.wait(60))
    assert overlaps == [False, True]


def test_graphs_run_only_if_their_pool_fits_next_to_the_plan(offer):
    pool = offer.graph_pool
    assert offer(pool + 100, cuda_graphs=True) == (True, 100)
    assert offer(pool - 1, cuda_graphs=True) == (False, pool - 1)
    assert not offer(pool, videos=2, cuda_graphs=True)[0]
    assert not offer(GIB, budget=pool - 1, cuda_graphs=True)[0]
    assert not offer(GIB, offload="model", cuda_graphs=True)[0]
