"""Tests for the step cache."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import FirstBlockCacheConfig
from torch import Tensor

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.diffusion import caching
from demo_t2v.diffusion.caching import CacheConfig, CacheName, CachingMixin, PassCache
from demo_t2v.diffusion.guidance import ContentMotionGuidance, GuidanceScale
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.pipelines import changed, differ, in_one_step, latents_of, seeded
from helpers.tiny_networks import tiny_unet

FULL, CACHED = ["first", "deep", "last"], ["first", "last"]
"""The blocks that run in a full step and in a cached step, as recorded by `calls`."""


@pytest.fixture(scope="module")
def shared(tiny_pipeline: DemoPipeline) -> DemoPipeline:
    unet = tiny_unet(attention=(True, False))
    return changed(in_one_step(tiny_pipeline), unet=unet, num_inference_steps=4)


@pytest.fixture
def pipeline(shared: DemoPipeline, monkeypatch: pytest.MonkeyPatch) -> Iterator[DemoPipeline]:
    """A pipeline without a step cache that allows `forecast` with only four steps."""
    monkeypatch.setattr(caching, "MIN_FORECAST_INTERVALS", 2)
    yield shared
    shared.disable_cache()


@pytest.fixture
def calls(pipeline: DemoPipeline) -> Iterator[list[str]]:
    """Record which UNet blocks run, as `first`, `deep` or `last`."""
    names: list[str] = []
    unet = pipeline.unet
    blocks = {"first": unet.conv_in, "deep": unet.mid_block, "last": unet.up_blocks[-1]}
    hooks = [
        block.register_forward_pre_hook(lambda *_, name=name: names.append(name))
        for name, block in blocks.items()
    ]
    yield names
    for hook in hooks:
        hook.remove()


def cached(pipeline: DemoPipeline, name: CacheName = "deep", interval: int = 2) -> DemoPipeline:
    pipeline.enable_cache(CacheConfig(name, interval))
    return pipeline


def run(name: CacheName, interval: int, features: list[float]) -> list[float | None]:
    """Return the value loaded at each step, or None for full steps, which store `features`."""
    cache, loaded = PassCache(CacheConfig(name, interval)), []
    for step, value in enumerate(features):
        cache.start_step(step)
        loaded.append(None if cache.complete else float(cache.load()))
        if cache.complete:
            cache.store(torch.tensor(value))
    return loaded


def test_deep_cache_reuses_features_unchanged() -> None:
    assert run("deep", 2, [1, 2, 3, 4, 5]) == [None, 1, None, 3, None]
    assert run("deep", 3, [1, 2, 3, 4, 5]) == [None, 1, 1, None, 4]
    assert run("deep", 1, [1, 2, 3]) == run("forecast", 1, [1, 2, 3]) == [None] * 3


def test_forecast_extrapolates_from_the_last_two_full_steps() -> None:
    """Until there are two full steps, the first step's features are reused."""
    assert run("forecast", 2, [1, 0, 5, 0, 3, 0]) == [None, 1, None, 7, None, 2]
    assert run("forecast", 3, [0, 9, 9, 6, 9, 9]) == [None, 0, 0, None, 8, 10]


@pytest.mark.parametrize(("name", "interval"), [("deep", 2), ("deep", 4), ("forecast", 2)])
def test_cached_steps_run_only_the_outer_layers(
    pipeline: DemoPipeline, calls: list[str], name: CacheName, interval: int
) -> None:
    latents_of(cached(pipeline, name, interval))
    assert calls == (FULL + CACHED * (interval - 1)) * (4 // interval)


def test_caching_constant_features_is_lossless(pipeline: DemoPipeline) -> None:
    """Zeroing two convolutions makes the last layer's input the same at every step."""
    constant = changed(pipeline, unet=tiny_unet(attention=(True, False)))
    resnet = constant.unet.up_blocks[-1].resnets[-2]
    for convolution in (resnet.conv2, resnet.conv_shortcut):
        torch.nn.init.zeros_(convolution.weight)
    plain = latents_of(constant)
    assert torch.equal(latents_of(cached(constant, "deep")), plain)
    assert torch.equal(latents_of(cached(constant, "forecast")), plain)


def test_a_cache_changes_the_video_until_it_is_disabled(pipeline: DemoPipeline) -> None:
    plain = latents_of(pipeline)
    assert not pipeline.is_cache_enabled
    deep = latents_of(cached(pipeline, "deep"))
    assert pipeline.is_cache_enabled
    assert differ(deep, plain)
    assert differ(latents_of(cached(pipeline, "forecast")), deep)
    pipeline.disable_cache()
    assert torch.equal(latents_of(pipeline), plain)


def test_videos_are_independent_of_the_batch_and_previous_calls(pipeline: DemoPipeline) -> None:
    def stop(pipeline: DemoPipeline, step: int, _: Tensor, tensors: dict[str, Tensor]) -> dict:
        pipeline._interrupt = step == 2
        return tensors

    prompts = ["a car", "a fish falls"]
    together = latents_of(cached(pipeline, "forecast"), prompts)
    latents_of(pipeline, "a pear grows", callback_on_step_end=stop)
    alone = latents_of(pipeline, prompts[1], generator=seeded(1))
    torch.testing.assert_close(together[1:], alone, atol=1e-4, rtol=1e-4)


def test_each_forward_pass_has_a_separate_cache(pipeline: DemoPipeline, calls: list[str]) -> None:
    """Non-overlapping windows behave like separate videos, even with a timeline.

    With three guidance scales, each window needs one pass for all conditions and one without the
    motion branch.
    """
    noise, motions = torch.randn(1, 4, 12, 4, 4), ("a car moves up", "a fish falls", "a pear grows")
    timeline = list(zip((0, 4, 8), motions, strict=True))
    windows = {"num_frames": 12, "window_frames": 4, "window_stride": 4}
    scales = {"motion_guidance_scale": 4.0, "bypass_guidance_scale": 1.0}
    options = windows | scales
    whole = latents_of(cached(pipeline), latents=noise, motion_prompt=timeline, **options)
    assert calls == (FULL * 6 + CACHED * 6) * 2
    for start, motion in timeline:
        frames = slice(start, start + 4)
        part = latents_of(pipeline, latents=noise[:, :, frames], motion_prompt=motion, **scales)
        torch.testing.assert_close(whole[:, :, frames], part, atol=1e-4, rtol=1e-4)


def test_turning_guidance_on_or_off_forces_a_full_step(
    pipeline: DemoPipeline, calls: list[str]
) -> None:
    """Guidance applies in the second and third steps, at noise levels 0.75 and 0.5."""
    guider = ContentMotionGuidance(GuidanceScale(3.0, (0.4, 0.8)), GuidanceScale(3.0, (0.4, 0.8)))
    latents_of(cached(pipeline, interval=4), guider=guider)
    assert calls == FULL + FULL + CACHED + FULL


def test_caching_works_with_a_single_level_unet(pipeline: DemoPipeline) -> None:
    small = changed(pipeline, unet=tiny_unet(block_out_channels=(16,), attention=(True,)))
    plain = latents_of(small)
    assert torch.equal(latents_of(cached(small, interval=1)), plain)
    assert differ(latents_of(cached(small)), plain)


def test_output_attention_is_rejected_with_caching(pipeline: DemoPipeline) -> None:
    with pytest.raises(ValueError, match="`output_attention` cannot be used with the step cache"):
        latents_of(cached(pipeline), output_attention=True)


def test_invalid_cache_configs_are_rejected() -> None:
    name: Any = "shallow"
    with pytest.raises(ValueError, match="must be 'deep' or 'forecast', but got 'shallow'"):
        CacheConfig(name)
    with pytest.raises(ValueError, match="`cache_interval` must be at least 1, but got 0"):
        CacheConfig("deep", 0)
    other: Any = FirstBlockCacheConfig()
    with pytest.raises(ValueError, match=r"FirstBlockCacheConfig is not supported .*CacheConfig"):
        CachingMixin().enable_cache(other)


def test_inference_config_enables_the_cache(flat_folder: Path) -> None:
    config = InferenceConfig(cache="deep", device="cpu")
    assert load_runner(resolve(str(flat_folder)), config).pipeline.is_cache_enabled
    settings = get_video_settings(config)
    assert (settings["cache"], settings["cache_interval"]) == ("deep", 2)
    assert "cache_interval" not in get_video_settings(InferenceConfig())


def test_explain_has_no_cache_option(tmp_path: Path) -> None:
    in_process.assert_refused(tmp_path, "No such option: --cache", "explain", "a", "--cache=deep")
