"""Memory estimates compared with measured tensor sizes, and plan selection."""

import json
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from diffusers import AutoencoderKL
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import save_file
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.backbones.activations import TEXT_COMPONENTS, BatchSpec, ComponentInfo
from demo_t2v.config import InferenceConfig, load
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.diffusion import caching
from demo_t2v.diffusion.caching import CacheConfig, CacheName, StepCache
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.models.text import encode_penultimate_hidden_states
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.memory import (
    MemoryPlan,
    build_batch_spec,
    estimate_activation_bytes,
    estimate_peak_memory,
    find_fastest_plan,
    format_size,
    iter_plans,
    limit_memory_to_device,
    read_component_infos,
    select_plan,
)
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.host_memory import limit_ram
from helpers.live_bytes import live_bytes
from helpers.pipelines import changed, latents_of
from helpers.tiny_networks import TINY

FULL: dict[str, Any] = {}  # the defaults are the official sizes
SPRITES, SPRITES_VAE = (
    json.loads((BUILT_IN["sprites"] / part / "config.json").read_text("utf-8"))
    for part in ("unet", "vae")
)
STABLE_DIFFUSION = {
    "down_block_types": ("DownEncoderBlock2D",) * 4,
    "up_block_types": ("UpDecoderBlock2D",) * 4,
    "block_out_channels": (128, 256, 512, 512),
    "layers_per_block": 2,
}
TEXT_SIZES = {
    "hidden_size": 64,
    "intermediate_size": 256,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "max_position_embeddings": 77,
}


def networks_of(
    unet: Any = TINY, vae: Any = SPRITES_VAE, text: Mapping[str, int] = TEXT_SIZES
) -> dict[str, ComponentInfo]:
    """Describe components with these configs without allocating weights."""
    with torch.device("meta"):
        encoder = CLIPTextModel(CLIPTextConfig(**text))
        denoiser, decoder = DemoUNet.from_config(unet), AutoencoderKL.from_config(vae)
    modules = dict.fromkeys(TEXT_COMPONENTS, (encoder, encoder.config.to_dict()))
    modules |= {"unet": (denoiser, denoiser.config), "vae": (decoder, decoder.config)}
    networks = {}
    for name, (module, config) in modules.items():
        sizes = [weight.numel() for weight in module.parameters()]
        networks[name] = ComponentInfo(name, type(module).__name__, sum(sizes), max(sizes), config)
    return networks


def factor(vae: dict[str, Any]) -> int:
    """Return the spatial downsampling factor of a VAE."""
    return int(2 ** (len(vae["block_out_channels"]) - 1))


def within(estimate: int, counted: int) -> bool:
    """Return True if `estimate` is between 1 and 1.6 times `counted`."""
    return counted <= estimate <= 1.6 * counted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "batch", "frames", "height", "width"),
    [
        (FULL, 1, 16, 32, 32),
        (SPRITES, 4, 16, 8, 8),
        ({**TINY, "motion": False, "block_out_channels": (16, 64)}, 4, 8, 16, 16),
        ({**TINY, "num_input_heads": 8}, 1, 8, 16, 16),
        ({**TINY, "attention": (False, True)}, 4, 4, 16, 32),
    ],
)
@torch.no_grad()
def test_unet_estimate_bounds_actual_memory(
    config: dict[str, Any], batch: int, frames: int, height: int, width: int
) -> None:
    parts, pixels = networks_of(unet=config), factor(SPRITES_VAE)
    request = BatchSpec(batch, frames, height * pixels, width * pixels, predictions=2, item=4)
    estimate = estimate_activation_bytes(parts, request, MemoryPlan(1))["unet"]
    with torch.device("meta"):
        unet = DemoUNet.from_config(config).eval()
        with live_bytes() as counted:
            sample = torch.empty(2 * batch, unet.config.in_channels, frames, height, width)
            states = torch.empty(2 * batch, 77, unet.config.cross_attention_dim)
            unet(sample, torch.tensor(5), states, states)
    assert within(estimate, counted.peak)


@pytest.mark.slow
@pytest.mark.parametrize("config", [SPRITES_VAE, STABLE_DIFFUSION])
@pytest.mark.parametrize(("batch", "chunk"), [(1, 1), (3, 4)])
@torch.no_grad()
def test_vae_estimate_bounds_actual_memory(
    tiny_pipeline: DemoPipeline, config: dict[str, Any], batch: int, chunk: int
) -> None:
    parts = networks_of(vae=config)
    request = BatchSpec(batch, 4, 64, 128, predictions=1, item=4)
    with torch.device("meta"):
        vae = AutoencoderKL.from_config(config).eval()
        pipeline = changed(tiny_pipeline, vae=vae)
        with live_bytes() as counted:
            size = (4 * batch, 64 // factor(config), 128 // factor(config))
            frames = torch.empty(1, vae.config.latent_channels, *size)
            for part in frames.split(chunk, dim=2):  # as the runner does
                pipeline.decode_latents(part)
    estimate = estimate_activation_bytes(parts, request, MemoryPlan(chunk))["vae"]
    finished = batch * 4 * 64 * 128 * 3
    assert within(estimate, counted.peak + finished)


@torch.no_grad()
def test_text_encoder_estimate_bounds_actual_memory() -> None:
    with torch.device("meta"):
        encoder = CLIPTextModel(CLIPTextConfig(**TEXT_SIZES)).eval()
        ids = torch.zeros(8, 77, dtype=torch.long)
        with live_bytes() as counted:
            encode_penultimate_hidden_states(encoder, ids)
    request = BatchSpec(4, 4, 32, 32, predictions=2, item=4)
    estimate = estimate_activation_bytes(networks_of(), request, MemoryPlan(1))["content_encoder"]
    assert within(estimate, counted.peak)


def test_parameters_are_summed_across_shards(tiny_folder: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(tiny_folder, tmp_path / "model")
    (folder / "unet" / "diffusion_pytorch_model.safetensors").unlink()
    with pytest.raises(ModelError, match=r"unet has no \*\.safetensors"):
        read_component_infos(folder)
    save_file({"a": torch.zeros(3, 5), "b": torch.zeros(2)}, folder / "unet" / "x-1.safetensors")
    save_file({"c": torch.zeros(4, 6)}, folder / "unet" / "x-2.safetensors", {"format": "pt"})
    part = read_component_infos(folder)["unet"]
    assert (part.parameters, part.largest) == (3 * 5 + 2 + 4 * 6, 4 * 6)
    (folder / "unet" / "x-2.safetensors").write_bytes(b"\x08\0\0\0\0\0\0\0no json!")
    with pytest.raises(ModelError, match=r"x-2\.safetensors.* not a valid"):
        read_component_infos(folder)


REQUEST = BatchSpec(batch=1, frames=16, height=256, width=256, predictions=2, item=2)


@pytest.fixture(scope="module")
def published() -> dict[str, ComponentInfo]:
    """Components with the official sizes and OpenCLIP text towers."""
    tower = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 24}
    return networks_of(FULL, STABLE_DIFFUSION, {**TEXT_SIZES, **tower})


def test_long_video_needs_little_more_memory_than_one_window(
    published: dict[str, ComponentInfo],
) -> None:
    window, sprites = replace(REQUEST, window=16), read_component_infos(BUILT_IN["sprites"])
    for networks, device in product((published, sprites), ("cpu", "cuda")):
        for plan in iter_plans(16, device):
            long = estimate_peak_memory(networks, replace(window, frames=256), plan, device)
            assert long <= 1.2 * estimate_peak_memory(networks, window, plan, device)


@pytest.mark.parametrize("name", ["deep", "forecast"])
def test_feature_cache_estimate_is_exact(
    tiny_pipeline: DemoPipeline, tiny_folder: Path, monkeypatch: pytest.MonkeyPatch, name: CacheName
) -> None:
    """Covers all windows of a long video, with CFG."""
    options = {"num_frames": 7, "num_inference_steps": 3, "guidance_scale": 3.0}
    pipeline, made = changed(tiny_pipeline), list[StepCache]()
    start = pipeline.start_cache
    monkeypatch.setattr(caching, "MIN_FORECAST_INTERVALS", 1)
    monkeypatch.setattr(pipeline, "start_cache", lambda *a: made.append(start(*a)) or made[0])
    pipeline.enable_cache(CacheConfig(name))
    latents_of(pipeline, **options)
    features = [each for one in made[0]._passes.values() for _, each in one._history]
    config = InferenceConfig(cache=name, device="cpu", **options)
    model = resolve(str(tiny_folder))
    request = build_batch_spec(model, model.resolve_config(config), 1)
    with_cache, without = (
        estimate_activation_bytes(read_component_infos(tiny_folder), each, MemoryPlan(1))["unet"]
        for each in (request, replace(request, cached=0))
    )
    assert sum(each.nbytes for each in features) == with_cache - without


@pytest.mark.parametrize(
    ("scale", "motion_scale", "count"), [(1, None, 1), (3, None, 2), (3, 5, 3)]
)
def test_estimate_counts_each_guidance_prediction(
    scale: int, motion_scale: int | None, count: int
) -> None:
    model = resolve("sprites")
    config = InferenceConfig(guidance_scale=scale, motion_guidance_scale=motion_scale)
    assert build_batch_spec(model, model.resolve_config(config), 1).predictions == count


def test_the_fastest_plan_that_fits_is_chosen(published: dict[str, ComponentInfo]) -> None:
    """A slower plan never needs more memory."""
    for device in ("cpu", "cuda"):
        order = list(iter_plans(16, device))
        peaks = [estimate_peak_memory(published, REQUEST, plan, device) for plan in order]
        assert peaks == sorted(peaks, reverse=True)
        assert peaks[-1] < peaks[0]
        for need in peaks:
            fastest = order[peaks.index(need)]
            assert find_fastest_plan(published, REQUEST, 16, device, need) == (fastest, need)
    assert [plan.offload for plan in order[-2:]] == ["model", "sequential"]
    with pytest.raises(ModelError, match=r"^`max_memory` is 96MiB, but .* at least.*\Z"):
        find_fastest_plan(published, REQUEST, 16, "cuda", 100_000_000)


def test_plans_never_exceed_the_requested_chunk_size() -> None:
    for asked in (1, 2, 4, 5, 16):
        chunks = [plan.decode_chunk_size for plan in iter_plans(asked, "cpu")]
        assert chunks[0] == asked
        assert chunks == sorted(chunks, reverse=True)
        assert all(plan.offload == "none" for plan in iter_plans(asked, "cpu"))
        assert len(set(iter_plans(asked, "cuda"))) == len(list(iter_plans(asked, "cuda")))


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("8GB", 8 * 10**9),
        ("512MB", 512 * 10**6),
        ("7.5GiB", 15 * 2**29),
        ("1 tb", 10**12),
        (123, 123),
    ],
)
def test_max_memory_parses_units(text: object, size: int) -> None:
    assert load(InferenceConfig, None, (), {"max_memory": text}).max_memory == size


@pytest.mark.parametrize("text", ["8", "GB", "-1GB", "8 gigs", "1e9GB", "", True, 1.5, "0GB"])
def test_invalid_max_memory_is_rejected(text: object) -> None:
    with pytest.raises(ConfigError, match=r"^.*max_memory: .*\Z"):
        load(InferenceConfig, None, (), {"max_memory": text})


SIZES = ("1", "7.5", ".", "9" * 400, "GB", "MiB", "k", "i", "B", " ", "-", "e3", "\n", "\u0661")


def max_memory(file: Path | None, *words: str, **options: str) -> int | None:
    """Return the parsed `max_memory`, or None if the config is rejected."""
    try:
        size: int = load(InferenceConfig, file, words, options).max_memory
    except ConfigError as error:
        (_,) = str(error).splitlines()
        return None
    return size


@given(text=st.lists(st.sampled_from(SIZES), max_size=6).map("".join) | st.text())
def test_max_memory_parses_the_same_from_flag_file_and_override(
    tmp_path_factory: pytest.TempPathFactory, text: str
) -> None:
    file = tmp_path_factory.getbasetemp() / "size.yaml"
    file.write_text(yaml.safe_dump({"max_memory": text}), encoding="utf-8")
    size = max_memory(None, max_memory=text)
    assert max_memory(file) == size
    if not re.fullmatch(r"\d+|null|~|", text.strip()):  # unquoted, these parse as a number or null
        assert max_memory(None, f"max_memory={text}") == size


@given(st.integers(1, 2**48))  # larger sizes exceed the precision of a float
def test_formatted_size_round_trips(size: int) -> None:
    text = format_size(size)
    read = max_memory(None, max_memory=text)
    assert read
    assert size <= read
    assert format_size(read) == text


def test_plan_depends_on_the_limit_and_the_video_count(tiny_folder: Path) -> None:
    """The stride may exceed a short video, and the batch size may exceed the prompt count."""
    model = resolve(str(tiny_folder))
    config = model.resolve_config(InferenceConfig(device="cpu", decoder_bs=7))
    assert select_plan(model, config, 3) == (MemoryPlan(7), "")
    config = config.model_copy(update={"max_memory": 10**9, "offload": "model"})
    with pytest.raises(ConfigError, match="cannot be combined with `offload`"):
        select_plan(model, config, 3)
    given = {"num_frames": 2, "window_stride": 4, "resolution": (512, 512), "batch_size": 64}
    config = model.resolve_config(
        InferenceConfig(**given, device="cpu", decoder_bs=1, max_memory=10**9)
    )
    plan, line = select_plan(model, config, 1)
    assert plan == MemoryPlan(1)
    assert line.startswith("Memory plan for float32 on cpu: all components in memory, 1 frame ")
    with pytest.raises(ModelError, match="64 videos of 2 frames at 512x512"):
        select_plan(model, config, 64)


def test_info_json_reports_components_and_plans(
    tmp_path: Path, tiny_folder: Path, tiny_pipeline: DemoPipeline
) -> None:
    words = ("info", "--device", "cpu", "--json", "--model", tiny_folder, "--dtype", "bfloat16")
    report = json.loads(in_process.run(tmp_path, *words).stdout)
    for part in report["parts"]:
        module = getattr(tiny_pipeline, part["name"])
        assert part["class"] == type(module).__name__
        assert part["parameters"] == module.num_parameters()
        assert part["bytes"] == 2 * part["parameters"]
    assert len(report["parts"]) == 4
    assert report["video"] == {"batch_size": 1, "frames": 4, "height": 32, "width": 32}
    memory = report["device"]["bytes"]
    assert report["device"]["kind"] == "cpu"
    assert memory > 2**28
    assert all(plan["fits"] == (plan["peak"] <= memory) for plan in report["plans"])
    larger = json.loads(in_process.run(tmp_path, *words, "--frames", 64, "--height", 512).stdout)
    assert larger["video"] == {"batch_size": 1, "frames": 64, "height": 512, "width": 32}
    assert larger["plans"][0]["peak"] > report["plans"][0]["peak"]


def test_info_prints_tables(tmp_path: Path) -> None:
    done = in_process.run(tmp_path, "info", "--model", "sprites", "--device", "cpu")
    assert done.returncode == 0, done.stderr
    for text in ("DemoUNet", "5.19", "1 x 16 frames, 128x128", "all components in memory", "yes"):
        assert text in done.stdout


def test_low_device_memory_sets_max_memory(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit is not set if the user controls memory use or if no plan fits."""
    model = resolve(str(place / "model"))
    config = model.resolve_config(InferenceConfig(device="cpu"))
    networks, request = read_component_infos(model.folder), build_batch_spec(model, config, 3)
    whole, *_, least = (
        estimate_peak_memory(networks, request, plan, "cpu") for plan in iter_plans(16, "cpu")
    )
    for memory, limit in ((whole, None), (whole - 1, whole - 1), (least, least), (least - 1, None)):
        limit_ram(monkeypatch, memory)
        assert limit_memory_to_device(model, config, 3).max_memory == limit
    limit_ram(monkeypatch, whole)
    assert limit_memory_to_device(model, config, 9).max_memory == whole  # several batches overlap
    for own in ({"max_memory": 1}, {"offload": "model"}, {"compile": True}):
        chosen = config.model_copy(update=own)
        assert limit_memory_to_device(model, chosen, 3) == chosen
    limit_ram(monkeypatch, least)
    words = ("--prompts", "three.csv", "--model", "model", "--steps", 1, "--device", "cpu")
    done = in_process.run(place, "generate", *words)
    assert done.returncode == 0, done.stderr
    assert "encoders dropped" in done.stderr
    assert "1 frame decoded" in done.stderr
