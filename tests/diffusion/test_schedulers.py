"""Tests for creating diffusers schedulers from a saved config and rejecting incompatible ones."""

import inspect
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, get_args

import diffusers
import pytest
import torch
from diffusers import DDIMScheduler, EulerDiscreteScheduler
from torch import Tensor

from demo_t2v.config import InferenceConfig, SchedulerName
from demo_t2v.core.errors import ConfigError
from demo_t2v.diffusion.schedulers import (
    check_scheduler,
    disable_clipping_in_config,
    get_step_kwargs,
    make_scheduler,
    set_timesteps,
)
from demo_t2v.inference.pipeline_calls import get_calls
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from helpers.pipelines import changed

NEEDS = {"LMSDiscreteScheduler": "scipy", "DPMSolverSDEScheduler": "torchsde"}
COMPATIBLE = [name for name in DDIMScheduler._compatibles if name != "EDMEulerScheduler"]
OTHERS = ["DDIMParallelScheduler", "DDPMParallelScheduler", "LCMScheduler", "TCDScheduler"]
MEAN = 2.0
FLOW = {"use_flow_sigmas": True, "prediction_type": "flow_prediction"}
PROCESS = r"is incompatible with this model.*pipe\.scheduler\.compatibles"


@pytest.fixture(scope="module", params=["sprites", "converted"])
def saved(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The scheduler config of `sprites` or of a converted official model."""
    if request.param == "sprites":
        folder = BUILT_IN["sprites"] / "scheduler"
        return diffusers.DPMSolverMultistepScheduler.from_pretrained(folder).config
    folder = tmp_path_factory.mktemp("converted")
    make_modelscope_scheduler().save_pretrained(folder)
    return type(make_modelscope_scheduler()).from_pretrained(folder).config


def sample(scheduler: Any, steps: int, spread: float, consistent: bool = False) -> Tensor:
    """Sample with the exact denoiser for a Gaussian with mean 2 and standard deviation `spread`.

    If `consistent` is set, the denoiser predicts the endpoint of the ODE trajectory, like a
    consistency model, instead of the posterior mean.
    """
    set_timesteps(scheduler, steps)
    rng = torch.Generator().manual_seed(1)
    latents = torch.randn(1, 4, 4, 32, 32, generator=rng) * scheduler.init_noise_sigma
    accepted = inspect.signature(scheduler.step).parameters
    extra = {"generator": rng} if "generator" in accepted else {}
    sigmas = ((1 - scheduler.alphas_cumprod) / scheduler.alphas_cumprod).sqrt().log()
    for timestep in scheduler.timesteps:
        noisy = scheduler.scale_model_input(latents, timestep)
        whole, rest = divmod(float(timestep), 1)  # some schedulers evaluate between two timesteps
        after = sigmas[min(int(whole) + 1, 999)]
        sigma = (sigmas[int(whole)] * (1 - rest) + after * rest).exp()
        a = 1 / (1 + sigma**2).sqrt()
        variance = (a * spread) ** 2 + (a * sigma) ** 2
        slope = spread / variance.sqrt() if consistent else a * spread**2 / variance
        clean = MEAN + slope * (noisy - a * MEAN)
        epsilon = (noisy - a * clean) / (sigma * a)
        velocity = a * epsilon - sigma * a * clean
        targets = {"epsilon": epsilon, "v_prediction": velocity, "sample": clean}
        prediction = targets[scheduler.config.prediction_type]
        latents = scheduler.step(prediction, timestep, latents, **extra).prev_sample
    return latents


@pytest.mark.parametrize("name", get_args(SchedulerName))
def test_every_named_scheduler_samples_a_gaussian(
    name: SchedulerName, saved: Mapping[str, Any]
) -> None:
    scheduler = make_scheduler(name, saved)
    for key in ("beta_start", "beta_end", "prediction_type"):
        assert scheduler.config[key] == saved[key]
    latents = sample(scheduler, 48, 0.5, consistent=name == "lcm")
    assert float(latents.mean()) == pytest.approx(MEAN, abs=0.1)
    assert float(latents.std()) == pytest.approx(0.5, abs=0.08)


@pytest.mark.parametrize("name", COMPATIBLE + OTHERS)
def test_every_diffusers_scheduler_works_with_the_saved_config(
    name: str, saved: Mapping[str, Any]
) -> None:
    if name in NEEDS:
        pytest.importorskip(NEEDS[name])
    scheduler = getattr(diffusers, name).from_config(saved)
    check_scheduler(scheduler)
    assert float((sample(scheduler, 20, 0.0) - MEAN).abs().mean()) < 0.05


@pytest.mark.parametrize("name", COMPATIBLE + OTHERS)
def test_sample_prediction_is_either_correct_or_rejected(
    name: str, saved: Mapping[str, Any]
) -> None:
    if name in NEEDS:
        pytest.importorskip(NEEDS[name])
    scheduler = getattr(diffusers, name).from_config(saved, prediction_type="sample")
    try:
        latents = sample(scheduler, 20, 0.0)
    except (NotImplementedError, ValueError):
        with pytest.raises(ValueError, match="does not support models with prediction_type=sample"):
            check_scheduler(scheduler)
    else:
        check_scheduler(scheduler)
        assert float((latents - MEAN).abs().mean()) < 0.05


def test_unsupported_scheduler_option_is_a_config_error(tiny_pipeline: DemoPipeline) -> None:
    scheduler = DDIMScheduler(prediction_type="sample", clip_sample=False)
    pipeline = changed(tiny_pipeline, scheduler=scheduler)
    with pytest.raises(ConfigError, match="does not support models with prediction_type=sample"):
        get_calls(pipeline).configure_scheduler_and_cache(InferenceConfig(scheduler="euler_a"))


def test_harmful_saved_options_are_overridden() -> None:
    """The saved config would clip latents, leave residual noise and divide by zero."""
    saved = DDIMScheduler(clip_sample=True, thresholding=True).config
    options = {"final_sigmas_type": "sigma_min", "lower_order_final": False}
    options |= {"algorithm_type": "sde-dpmsolver++"}
    expected = {"clip_sample": False, "thresholding": False, "final_sigmas_type": "zero"}
    expected |= {"lower_order_final": True, "algorithm_type": "dpmsolver++"}
    for name in get_args(SchedulerName):
        created = make_scheduler(name, {**saved, **options}).config
        assert created["final_sigmas_type"] == "zero"
        assert all(created.get(key, value) == value for key, value in expected.items())


@pytest.mark.parametrize("name", get_args(SchedulerName))
def test_default_config_values_are_preserved(name: SchedulerName) -> None:
    """Defaults differ between classes, for example the betas of LCM and Heun."""
    source = DDIMScheduler()
    created = make_scheduler(name, source.config)
    assert torch.equal(created.alphas_cumprod, source.alphas_cumprod)


@pytest.mark.parametrize(
    ("name", "config", "line"),
    [
        ("dpm", DDIMScheduler().config, r"'dpm'\. Choose one of: dpm\+\+, ddim, unipc"),
        ("ddim", diffusers.FlowMatchEulerDiscreteScheduler().config, "is incompatible with"),
        ("heun", {}, "unnamed. is incompatible with this model"),
    ],
)
def test_unknown_names_and_incompatible_configs_are_rejected(
    name: Any, config: Any, line: str
) -> None:
    with pytest.raises(ValueError, match=rf"^(Unknown scheduler|Scheduler) .*{line}.*\Z"):
        make_scheduler(name, config)


def test_saved_scheduler_config_disables_clipping(
    tiny_pipeline: DemoPipeline, tmp_path: Path
) -> None:
    """This includes schedulers from older folders whose config lacks the option."""
    bare = EulerDiscreteScheduler(beta_start=0.001, beta_end=0.02)
    assert DDIMScheduler.from_config(bare.config).config.clip_sample
    changed(tiny_pipeline, scheduler=bare).scheduler.save_pretrained(tmp_path)
    source = EulerDiscreteScheduler.from_pretrained(tmp_path)
    assert not DDIMScheduler.from_config(source.config).config.clip_sample
    clips = DDIMScheduler()  # an explicit setting is left unchanged
    disable_clipping_in_config(clips)
    assert clips.config.clip_sample


@pytest.mark.parametrize(
    ("name", "options", "line"),
    [
        ("EDMEulerScheduler", {}, PROCESS),
        ("DDIMInverseScheduler", {}, PROCESS),
        ("RePaintScheduler", {}, PROCESS),
        ("DPMSolverMultistepScheduler", FLOW, PROCESS),
        ("DPMSolverMultistepScheduler", {"use_flow_sigmas": True}, PROCESS),
        ("DDIMScheduler", {"prediction_type": "score"}, PROCESS),
        (
            "DDIMScheduler",
            {"clip_sample": True},
            "clip_sample=True, which would clip the latents. Create",
        ),
        ("UniPCMultistepScheduler", {"thresholding": True}, "thresholding=True, which would clip"),
        ("UniPCMultistepScheduler", {"lower_order_final": False}, "=False divides by zero"),
    ],
)
def test_incompatible_schedulers_are_rejected(
    name: str, options: dict[str, Any], line: str
) -> None:
    scheduler = getattr(diffusers, name).from_config(make_modelscope_scheduler().config, **options)
    with pytest.raises(ValueError, match=rf"^Scheduler {name} .*{line}.*\Z"):
        check_scheduler(scheduler)


def test_assigned_scheduler_must_match_the_training_noise_process(
    tiny_pipeline: DemoPipeline,
) -> None:
    pipeline = changed(tiny_pipeline, num_inference_steps=1)
    config = pipeline.scheduler.config
    pipeline.scheduler = DDIMScheduler.from_config(config, beta_end=0.5)
    with pytest.raises(ValueError, match=r"beta_end=0\.5, but .* with DDIMScheduler\.from_config"):
        pipeline("a car")
    pipeline.scheduler = DDIMScheduler.from_config(config, rescale_betas_zero_snr=True)
    pipeline("a car")
    pipeline.register_modules(scheduler=DDIMScheduler.from_config(config, beta_end=0.5))
    pipeline("a car")


@pytest.mark.parametrize("steps", [8, 24, 60, 999])
def test_ddim_ends_at_clean_latents(steps: int) -> None:
    """diffusers' step goes `1000 // steps` down, whatever the next timestep is."""
    scheduler = DDIMScheduler(timestep_spacing="trailing")
    set_timesteps(scheduler, steps)
    timesteps = [*scheduler.timesteps.tolist(), -1]
    assert len(timesteps) == steps + 1
    assert {before - after for before, after in pairwise(timesteps)} == {1000 // steps}
    assert timesteps[0] >= 900


@pytest.mark.parametrize(
    ("kind", "steps", "timesteps", "line"),
    [
        (DDIMScheduler, 256, None, r"DDIM cannot space 256 steps .* to 250 or 333\.$"),
        (DDIMScheduler, 2, [900, 5], "DDIMScheduler does not support custom `timesteps`"),
        (EulerDiscreteScheduler, 2, [5, 900], r"strictly decreasing .* but got \[5, 900\]"),
        (EulerDiscreteScheduler, 2, [1000, 1], "between 0 and 999"),
        (EulerDiscreteScheduler, 2, [], r"strictly decreasing .* but got \[\]"),
    ],
)
def test_invalid_timesteps_are_rejected(kind: Any, steps: int, timesteps: Any, line: str) -> None:
    with pytest.raises(ValueError, match=line):
        set_timesteps(kind(timestep_spacing="trailing"), steps, timesteps)


def test_custom_timesteps_can_span_the_full_range() -> None:
    scheduler = EulerDiscreteScheduler()
    set_timesteps(scheduler, 2, [999, 0])
    assert scheduler.timesteps.tolist() == [999, 0]


def test_invalid_eta_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"EulerDiscreteScheduler does not support `eta`.* DDIM"):
        get_step_kwargs(EulerDiscreteScheduler(), None, 0.5)
    with pytest.raises(ValueError, match=r"`eta` must be between 0 and 1, but got 2\.0"):
        get_step_kwargs(DDIMScheduler(), None, 2.0)


@pytest.mark.parametrize(
    ("name", "steps", "first", "warns"),
    [
        ("dpm++", 1000, 1, True),
        ("unipc", 1000, 1, True),
        ("dpm++", 100, 901, True),
        ("euler", 400, 799, True),
        ("euler", 100, 991, False),
        ("dpm++", 2, 667, False),
    ],
)
def test_many_leading_steps_warn_if_they_skip_the_noisiest_timesteps(
    caplog: pytest.LogCaptureFixture, name: Any, steps: int, first: int, warns: bool
) -> None:
    config = make_modelscope_scheduler().config
    scheduler = type(make_scheduler(name, config)).from_config(config, timestep_spacing="leading")
    set_timesteps(scheduler, steps)
    assert scheduler.timesteps[0] == first
    assert (f"starts at timestep {first} of 1,000" in caplog.text) == warns


def test_default_scheduler_and_usual_steps_are_silent(caplog: pytest.LogCaptureFixture) -> None:
    official = make_modelscope_scheduler()
    for steps in (*range(1, 200), 400, 500, 1000):
        set_timesteps(official, steps)
    built_in = [DDIMScheduler.load_config(folder / "scheduler") for folder in BUILT_IN.values()]
    for config in (official.config, *built_in):
        for name in get_args(SchedulerName):
            for steps in (4, 20, 25, 50):
                set_timesteps(make_scheduler(name, config), steps)
    assert not caplog.messages


@pytest.mark.parametrize("name", ["dpm++", "unipc", "ddim", "euler", "euler_a", "heun", "ddpm"])
@pytest.mark.parametrize("steps", [4, 61, 250, 500, 1000])
def test_a_chosen_scheduler_starts_the_official_model_at_pure_noise(name: str, steps: int) -> None:
    scheduler = make_scheduler(name, make_modelscope_scheduler().config)
    set_timesteps(scheduler, steps)
    assert scheduler.timesteps[0] >= 975
    latents = torch.ones(1, 4, 2, 2, 2)
    for timestep in scheduler.timesteps:
        scheduler.scale_model_input(latents, timestep)
        latents = scheduler.step(torch.zeros_like(latents), timestep, latents).prev_sample
    assert latents.isfinite().all()
