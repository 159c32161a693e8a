"""Memory plans and LoRA presets for the full-size model and the VRAM that real GPUs report."""

from functools import cache
from unittest.mock import patch

import numpy as np
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner, plan_and_load
from demo_t2v.inference.placement import plan_jobs
from demo_t2v.inference.workload import Workload
from demo_t2v.training import lora_config
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers.program import ROOT
from helpers.run_files import list_warnings
from helpers.sensitive_model import save_sensitive_model
from helpers.systems import needs_sparse_files

pytestmark = needs_sparse_files

# Reported MiB, the batch sizes for a request of 16 and of 4, and the LoRA preset.
CARDS = {
    "RTX 2060": (5918, 2, 2, 8),
    "RTX 4060": (7807, 4, 4, 8),
    "RTX 3070": (7842, 4, 4, 8),
    "RTX 3060": (12036, 8, 4, 8),
    "T4": (14913, 16, 4, 8),
    "L4": (22563, 16, 4, 24),
    "A10G": (22587, 16, 4, 24),
    "RTX 4090": (24111, 16, 4, 24),
    "RTX 3090": (24139, 16, 4, 24),
    "A100 40 GB": (40514, 16, 4, 24),
    "A100 80 GB": (81038, 16, 4, 80),
}
WAN = "Wan 2.1 1.3B"


@pytest.fixture(scope="module")
def describe(tmp_path_factory):
    """Return a function that describes a full-size model and its components."""

    @cache
    def describe(name):
        with pytest.MonkeyPatch.context() as patches:
            patches.syspath_prepend(ROOT / "scripts/gpu")
            import official_sizes
        folder = tmp_path_factory.mktemp("full")
        official_sizes.save(name, folder)
        model = resolve(str(folder))
        return model, memory.collect_component_infos(model)

    return describe


@pytest.fixture
def plan(describe, monkeypatch):
    """Return a function that returns the batch size, plan and notices for a device."""

    def plan(mib, prompts=20, name="DEMO", device="cuda", used=0, will_reuse=False, **options):
        model, networks = describe(name)
        monkeypatch.setattr(memory, "collect_component_infos", lambda *_: networks)
        for owner in (memory, type(model)):
            monkeypatch.setattr(owner, "resolve_device", lambda *_: (device, "float16"))
        monkeypatch.setattr(memory, "get_device_name_and_memory", lambda _: ("GPU", mib << 20))
        monkeypatch.setattr(memory, "get_usable_memory", lambda _: (mib - used) << 20)
        config = model.resolve_config(InferenceConfig(**options))
        jobs = make_jobs([(str(n), f"{n} dogs") for n in range(prompts)], 1, 0, config)
        notices = []
        config, chosen = plan_jobs(model, config, jobs, notices.append, False, will_reuse)
        return config.batch_size, chosen, notices

    return plan


@pytest.mark.parametrize("card", CARDS)
def test_batch_is_split_before_sequential_offloading(plan, card):
    mib, of_16, of_4, _ = CARDS[card]
    for requested, expected in ((16, of_16), (4, of_4)):
        size, chosen, notices = plan(mib, batch_size=requested)
        assert (size, chosen.offload) == (expected, "none")
        assert sum("batch size" in notice for notice in notices) == (size < requested)


@pytest.mark.parametrize("card", CARDS)
def test_lora_preset_matches_the_nominal_vram(monkeypatch, card):
    mib, *_, preset = CARDS[card]
    monkeypatch.setattr(lora_config, "is_cpu_training", lambda: False)
    monkeypatch.setattr(lora_config, "get_device_name_and_memory", lambda _: (card, mib << 20))
    settings = lora_config._choose_device_settings(fits_any_device=False)
    assert settings.items() >= lora_config.GPU_SETTINGS[preset].items()


def test_batch_fits_the_free_memory_or_the_budget(plan):
    assert plan(22563, used=15000, batch_size=16)[0] == 4
    assert plan(22563, max_memory="8GB", batch_size=16)[0] == 4
    size, chosen, _ = plan(3900, batch_size=16)
    assert (size, chosen.offload) == (4, "sequential")


@pytest.mark.parametrize(
    ("mib", "options", "advice"),
    [
        (1024, {}, "--offload sequential."),
        (2048, {"name": WAN}, "--offload sequential --vae-tiling."),
        (3900, {"batch_size": 16}, None),
        (1024, {"offload": "sequential"}, None),
        (1024, {"device": "cpu"}, None),
    ],
)
def test_gpu_without_a_fitting_plan_gets_only_a_warning(plan, caplog, mib, options, advice):
    _, chosen, _ = plan(mib, **options)
    warnings = list_warnings(caplog)
    assert [text.partition("`generate` with ")[2] for text in warnings] == (
        [advice] if advice else []
    )
    assert not chosen.vae_tiling


def test_batch_is_split_before_the_output_changes(plan):
    assert plan(12036, name=WAN)[1] == plan(12036, name=WAN, prompts=1)[1]


def test_batch_stays_with_explicit_offloading_and_is_one_if_nothing_fits(plan):
    assert plan(7807, batch_size=16, offload="model")[0] == 16
    assert plan(5918, batch_size=16, height=2048, width=2048)[:2] == (1, memory.MemoryPlan(16))
    with pytest.raises(ModelError, match=r"at least 1\.4GiB for 1 video .* Raise the limit, or"):
        plan(7807, max_memory="1GB")


@pytest.mark.parametrize("device", ["cuda", "mps"])
def test_stored_embeddings_are_bounded(plan, device):
    assert plan(7807, 400, device=device)[1].drop_text
    assert not plan(7807, 2990, device=device)[1].drop_text
    assert not plan(7807, 400, device=device, motion=["0: walks", "8: jumps"])[1].drop_text


def test_text_encoders_are_dropped_if_nothing_else_fits(plan):
    assert plan(5461, 2990, device="mps")[1].drop_text
    assert plan(22563, 2990, max_memory="8GB", compile=True)[1].drop_text


def test_interactive_mode_offloads_the_text_encoders_if_it_can(plan):
    assert plan(5918, 1, will_reuse=True)[1].offload == "model"
    assert plan(5918, 1, will_reuse=True, device="mps")[1].drop_text


def test_workload_with_a_shared_cache_plans_for_reuse(flat_folder, tmp_path):
    config = InferenceConfig(model=str(flat_folder), out=str(tmp_path))
    for loaded in (None, {}):
        work = Workload.prepare(config, make_jobs([("1", "a car")], 1, 0), loaded=loaded)
        with (
            patch("demo_t2v.inference.model_loading.plan_jobs", side_effect=KeyError) as planner,
            pytest.raises(KeyError),
        ):
            work.run(None)
        assert planner.call_args.args[-1] == (loaded is not None)


def test_split_batch_gives_the_same_videos(tmp_path):
    model = resolve(str(save_sensitive_model(tmp_path)))
    config = model.resolve_config(InferenceConfig(num_inference_steps=1, decode_chunk_size=1))
    jobs = make_jobs([("1", "a car")], 4, 0)
    networks = memory.collect_component_infos(model)
    request = memory.build_batch_spec(model, config, 2)
    limit = memory.estimate_peak_memory(networks, request, memory.MemoryPlan(1, True), "cpu")
    runner = plan_and_load(model, config.model_copy(update={"max_memory": limit}), jobs)
    steps = []
    videos = runner.run([jobs], lambda video: video, steps.append)
    assert steps == [2, 2]
    assert np.abs(videos[0].frames.astype(int) - videos[2].frames).max() > 2
    for video, whole in zip(videos, load_runner(model, config).generate_videos(jobs), strict=True):
        assert video.job == whole.job
        assert np.abs(video.frames.astype(int) - whole.frames).max() <= 1
