"""Wan and LTX at their documented sizes, with the official scheduler and tiling settings."""

import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKLWan, LTXPipeline, UniPCMultistepScheduler
from PIL import Image
from torch import Tensor
from torch.nn import functional

from demo_t2v import motion_pipelines
from demo_t2v.config import InferenceConfig
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.weights.single_file import TransformerFile, load_connectors
from helpers.community_files import save_gguf
from helpers.tiny_ltx2 import ltx2_components, ltx2_scheduler
from helpers.tiny_video_models import ltx_components, wan_components, wan_transformer
from helpers.variations import extended


def list_timesteps(pipeline: Any, size: tuple[int, ...], steps: int, **options: Any) -> list[float]:
    """Run every step with a stand-in for the transformer, whose attention would be too slow."""
    timesteps = []

    def predict(hidden_states: Tensor, timestep: Tensor, **inputs: Any) -> tuple[Any, ...]:
        timesteps.append(float(timestep.max()))
        return 0.1 * hidden_states, inputs.get("audio_hidden_states")

    pipeline.transformer.forward = predict
    pipeline.set_progress_bar_config(disable=True)
    options |= dict(zip(("height", "width", "num_frames"), size, strict=True))
    options |= {"guidance_scale": 1, "max_sequence_length": 16, "output_type": "latent"}
    assert pipeline(prompt="a dog", num_inference_steps=steps, **options).frames.isfinite().all()
    return timesteps


@pytest.fixture(scope="module")
def ltx() -> dict[str, Any]:
    return ltx_components() | {"scheduler": ltx2_scheduler()}  # both use this scheduler config


@pytest.mark.parametrize("size", [(512, 704, 161), (736, 1280, 257), (1088, 1920, 121)])
def test_ltx_keeps_the_timesteps_of_diffusers_if_they_differ(ltx: Any, size: Any) -> None:
    ours = list_timesteps(motion_pipelines.LTXMotionPipeline(**ltx), size, 50)
    assert ours == list_timesteps(LTXPipeline(**ltx), size, 50)


def test_ltx_keeps_increasing_timesteps(ltx: Any) -> None:
    scheduler = ltx["scheduler"].from_config(ltx["scheduler"].config, invert_sigmas=True)
    components = ltx | {"scheduler": scheduler}
    ours = list_timesteps(motion_pipelines.LTXMotionPipeline(**components), (32, 32, 9), 4)
    assert ours == list_timesteps(LTXPipeline(**components), (32, 32, 9), 4)


@pytest.mark.parametrize(("frames", "steps"), [(161, 50), (257, 8), (121, 200)])
def test_ltx_timesteps_differ_at_1080p(ltx: Any, frames: int, steps: int) -> None:
    pipeline = motion_pipelines.LTXMotionPipeline(**ltx)
    timesteps = list_timesteps(pipeline, (1088, 1920, frames), steps)
    assert len(set(timesteps)) == steps
    odds = 1 / np.linspace(1, 1 / steps, steps) - 1
    np.testing.assert_allclose(timesteps, 1000 - 900 * odds / odds[-1], atol=5)  # infinite shift
    assert pipeline.scheduler.config.max_shift == 2.05


@pytest.mark.parametrize("name", ["LTXImageToVideoMotionPipeline", "LTXConditionMotionPipeline"])
def test_ltx_animates_an_image_at_1080p(ltx: Any, name: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(ltx["vae"].encoder, "forward", lambda _: torch.zeros(1, 16, 1, 34, 60))
    pipeline = getattr(motion_pipelines, name)(**ltx)
    image = Image.new("RGB", (1920, 1088))
    assert len(set(list_timesteps(pipeline, (1088, 1920, 257), 8, image=image))) == 8


@pytest.mark.parametrize(
    ("size", "steps", "shift"),
    [
        pytest.param((480, 832, 81), 50, 8, marks=pytest.mark.slow),
        ((720, 1280, 81), 40, 12),
        pytest.param((704, 1280, 121), 50, 5, marks=pytest.mark.slow),
    ],
)
def test_wan_runs_every_step(size: Any, steps: int, shift: float) -> None:
    scheduler = UniPCMultistepScheduler(prediction_type="flow_prediction", use_flow_sigmas=True)
    parts = {"scheduler": scheduler, "transformer": wan_transformer(in_channels=1)}
    pipeline = motion_pipelines.WanMotionPipeline(**wan_components() | parts)
    assert len(set(list_timesteps(pipeline, size, steps, flow_shift=shift))) == steps


@pytest.mark.parametrize("size", [(512, 768, 121), (1088, 1920, 257)])
def test_ltx2_runs_every_step(size: Any) -> None:
    pipeline = motion_pipelines.LTX2MotionPipeline(**ltx2_components())
    arguments = pipeline.get_call_arguments(InferenceConfig(guidance_scale=1))
    assert len(set(list_timesteps(pipeline, size, 40, **arguments))) == 40


def test_generation_and_benchmarks_accept_257_frames() -> None:
    assert InferenceConfig(num_frames=257).num_frames == 257
    assert Benchmark(name="long", version=1, num_frames=257).num_frames == 257


def assert_tiles_line_up(vae: Any, height: int, width: int, scale: int, channels: int = 3) -> None:
    """Compare tiled and whole decoding with a stand-in decoder that enlarges by `scale`."""

    def enlarge(tile: Tensor, *_: Any, **__: Any) -> Tensor:
        if vae.config.get("decoder_spatial_padding_mode") == "reflect":
            assert min(tile.shape[3:]) > 1
        pixels = functional.interpolate(tile[:, :1].tanh(), scale_factor=(1, scale, scale))
        return pixels.repeat(1, channels, 1, 1, 1)

    vae.decoder.forward = enlarge
    ratio = vae.spatial_compression_ratio
    generator = torch.Generator().manual_seed(0)
    latents = torch.randn(1, 4, 1, height // ratio, width // ratio, generator=generator)
    vae.requires_grad_(False).disable_tiling()
    whole = vae.decode(latents).sample
    assert whole.shape == (1, 3, 1, height, width)
    vae.enable_tiling()
    tiled = vae.decode(latents).sample
    assert tiled.shape == whole.shape
    assert tiled.sub_(whole).abs_().max() <= 1e-5


def test_ltx2_tiles_line_up_at_every_size() -> None:
    vae = motion_pipelines.LTX2MotionPipeline(**ltx2_components()).vae
    sizes = [(480, 832), (832, 480), (512, 768), (928, 928), (1088, 1920), (5856, 64)]
    for size in [*sizes, *((64, width) for width in range(544, 1952, 32))]:
        assert_tiles_line_up(vae, *size, scale=32)
        assert (vae.tile_sample_stride_height, vae.tile_sample_stride_width) == (448, 448)


def test_wan_and_ltx_tiles_line_up() -> None:
    vae = ltx_components()["vae"]
    for size in [(480, 832), (512, 704), (1088, 1920)]:
        assert_tiles_line_up(vae, *size, scale=32)
    vae = wan_components()["vae"]
    for size in [(480, 832), (720, 1280)]:
        assert_tiles_line_up(vae, *size, scale=8)
    ti2v = AutoencoderKLWan.from_config(vae.config, patch_size=2, scale_factor_spatial=16)
    assert_tiles_line_up(ti2v, 704, 1280, scale=8, channels=12)


@pytest.mark.parametrize(("version", "count"), [extended("2.0", 3), ("2.3", 4)])
def test_ltx2_runs_only_the_guidance_passes_that_have_an_effect(version: str, count: int) -> None:
    parts = ltx2_components(version)
    small = parts["transformer"]
    small.transformer_blocks.extend([*small.transformer_blocks] * 14)  # STG perturbs block 28 or 29
    pipeline = motion_pipelines.LTX2MotionPipeline(**parts)
    predictions: list[Tensor] = []
    pipeline.transformer.register_forward_hook(lambda _m, _i, out: predictions.extend(out[0]))
    options = pipeline.get_call_arguments(InferenceConfig(guidance_scale=3))
    options |= {"height": 64, "width": 64, "num_frames": 9, "num_inference_steps": 1}
    options |= {"max_sequence_length": 16, "output_type": "latent"}
    ours = pipeline("a dog", generator=torch.manual_seed(0), **options)
    assert len(predictions) == count
    options |= {"stg_scale": 1.0, "audio_stg_scale": 1.0}
    with_stg = pipeline("a dog", generator=torch.manual_seed(0), **options)
    torch.testing.assert_close(ours.to_tuple(), with_stg.to_tuple(), atol=1e-4, rtol=0)


@pytest.mark.parametrize("kind", ["F16", "BF16", "Q8_0"])
def test_ltx2_connectors_load_without_the_rest_of_a_gguf_file(tmp_path: Path, kind: str) -> None:
    connectors = ltx2_components("2.3")["connectors"]
    expected = torch.linspace(-1, 1, 16 * 32).reshape(16, 32)
    weights = {
        "text_embedding_projection.video_aggregate_embed.weight": expected,
        "transformer_blocks.0.ff.net.2.weight": torch.ones(1024, 1024),
    }
    file = TransformerFile(save_gguf(tmp_path / "ltx.gguf", weights, kind), {}, {}, True)
    load_connectors(file, connectors)  # also keeps imports out of the measurement
    torch.testing.assert_close(connectors.video_text_proj_in.weight, expected, atol=0.01, rtol=0)
    tracemalloc.start()
    try:
        load_connectors(file, connectors)
        assert tracemalloc.get_traced_memory()[1] < file.path.stat().st_size / 2
    finally:
        tracemalloc.stop()
