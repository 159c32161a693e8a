"""The options `fused_kernels` and `cuda_graphs`, and the VRAM that graphs need."""

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers import in_process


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


def test_graphs_run_only_if_their_pool_and_copies_fit_next_to_the_plan(flat_folder, monkeypatch):
    model = resolve(str(flat_folder))
    runner = plan_and_load(model, InferenceConfig(cuda_graphs=True))
    placement, config = runner.placement, runner.config
    placement.device = "cuda:0"
    request, plan = memory.build_batch_spec(model, config, 1), memory.MemoryPlan(16)
    extra = memory.estimate_graph_memory(placement.components, request, plan)
    needed = memory.estimate_peak_memory(placement.components, request, plan, "cuda:0") + extra

    def allows_graphs(free, videos=1, **options):
        monkeypatch.setattr(memory, "get_usable_memory", lambda _: free)
        placement.set_cuda_graphs(runner.pipeline, config.model_copy(update=options), videos)
        return runner.pipeline.cuda_graphs

    convolutions = [w for w in runner.pipeline.unet.parameters() if w.shape[2:] == (3, 1, 1)]
    assert extra > sum(weight.nbytes for weight in convolutions) > 0
    assert allows_graphs(needed)
    assert not allows_graphs(needed - 1)
    assert not allows_graphs(needed, videos=2)
    assert not allows_graphs(2 * needed, max_memory=needed - 1)
    placement.offloads, placement.level = ["none", "model"], 1
    assert not allows_graphs(2 * needed)
