"""Guidance and the published sampler, against recorded figures and by hand."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from demo_t2v.diffusion.guidance import Condition, ContentMotionGuidance, make_guidance
from demo_t2v.model_zoo.convert.importer import modelscope_scheduler
from helpers.golden import make_input, recorded, relative_error


def toy_predictions(
    latents: Tensor, timestep: Tensor, conditions: Sequence[Condition]
) -> list[Tensor]:
    """The denoiser of the recorded figures; the unconditional prediction is 0.6 of the other."""
    sine = torch.sin(0.7 * latents + 0.001 * timestep)
    return [sine * (1.0 if condition.content else 0.6) for condition in conditions]


def sample(steps: int) -> Tensor:
    """The published sampler's latents from the recorded noise, under guidance 9."""
    sampler = modelscope_scheduler()
    sampler.set_timesteps(steps)
    guider = make_guidance(9.0)
    latents = make_input("noise", (2, 4, 8, 16, 16))
    for timestep in sampler.timesteps:
        guided = guider(partial(toy_predictions, latents, timestep), 0.5)
        latents = sampler.step(guided, timestep, latents).prev_sample
    return latents


@pytest.mark.parametrize(
    ("file", "steps"),
    [("ddim", 20), ("ddim", 50), ("ddim_uneven", 30), ("ddim_uneven", 150), ("ddim_uneven", 1000)],
)
def test_guided_ddim_matches_the_recorded_figures(file: str, steps: int) -> None:
    """So its noise schedule and its timesteps are the published ones."""
    expected = recorded(f"{file}.safetensors")[f"ddim_{steps}"]
    assert relative_error(sample(steps), expected) < 1e-5


NEGATIVE, CONTENT, MOTION, POSITIVE = (
    Condition(content, motion)
    for content, motion in ((False, False), (True, False), (False, True), (True, True))
)
BYPASS = Condition(True, True, bypass=True)
PREDICTIONS = {NEGATIVE: 1.0, CONTENT: 4.0, MOTION: 3.0, POSITIVE: 6.0, BYPASS: 5.5}


def guide(guider: ContentMotionGuidance, noise_level: float = 0.5) -> tuple[float, list[Condition]]:
    """The guided value of PREDICTIONS, and the conditions that were predicted."""
    asked: list[Condition] = []

    def predict(conditions: Sequence[Condition]) -> list[Tensor]:
        asked.extend(conditions)
        return [torch.tensor(PREDICTIONS[condition]) for condition in conditions]

    return float(guider(predict, noise_level)), asked


@pytest.mark.parametrize(
    ("scales", "expected", "conditions"),
    [
        ([3], 1 + 3 * 5, [NEGATIVE, POSITIVE]),
        ([1], 6, [POSITIVE]),
        ([0.5], 6, [POSITIVE]),  # as in diffusers: no guidance
        ([2, None, 4], 1 + 2 * 3 + 4 * 2, [NEGATIVE, CONTENT, POSITIVE]),
        ([2, None, 4, 0, "motion"], 1 + 4 * 2 + 2 * 3, [NEGATIVE, MOTION, POSITIVE]),
        ([4, 1], 4 + 4 * 2, [CONTENT, POSITIVE]),
        ([2, None, 1, 0, "motion"], 3 + 2 * 3, [MOTION, POSITIVE]),
        ([3, None, 0], 1 + 3 * 3, [NEGATIVE, CONTENT, POSITIVE]),
        ([2, None, None, 0.5], 1 + 2 * 5 + 0.5 * 0.5, [NEGATIVE, POSITIVE, BYPASS]),
        ([1, None, None, 2], 6 + 2 * 0.5, [POSITIVE, BYPASS]),
    ],
)
def test_guidance_by_hand(scales: Any, expected: float, conditions: list[Condition]) -> None:
    """Scales of both prompts, of the content, of the motion and of the bypass; and the order."""
    assert guide(make_guidance(*scales)) == (expected, conditions)


def test_a_scale_acts_in_its_interval() -> None:
    guider = make_guidance(
        2.0,
        motion_guidance_scale=4.0,
        bypass_guidance_scale=1.0,
        content_guidance_interval=(0.0, 0.6),
        motion_guidance_interval=(0.3, 1.0),
        bypass_guidance_interval=(0.0, 0.1),
    )
    assert guide(guider, 0.05) == (1 + 2 * 3 + 2 + 0.5, [NEGATIVE, CONTENT, POSITIVE, BYPASS])
    assert guide(guider, 0.2)[0] == 1 + 2 * 3 + 2
    assert guide(guider, 0.3)[0] == guide(guider, 0.6)[0] == 1 + 2 * 3 + 4 * 2
    assert guide(guider, 0.7) == (4 + 4 * 2, [CONTENT, POSITIVE])


def test_the_interval_of_one_prompt_replaces_that_of_both() -> None:
    guider = make_guidance(3.0, guidance_interval=(0.4, 0.8), motion_guidance_interval=(0.0, 0.5))
    assert guide(guider, 0.5)[0] == 1 + 3 * 5
    assert guide(guider, 0.2)[0] == 4 + 3 * 2  # the motion prompt alone is guided
    assert guide(guider, 0.6)[0] == 1 + 3 * 3 + 2  # the content prompt alone


@pytest.mark.parametrize("scale", [-1.0, math.nan, math.inf])
@pytest.mark.parametrize(
    "name",
    ["guidance_scale", "content_guidance_scale", "motion_guidance_scale", "bypass_guidance_scale"],
)
def test_scales_that_cannot_be(name: str, scale: float) -> None:
    with pytest.raises(ValueError, match=f"guidance scale {scale}: must be finite, and 0 or more"):
        make_guidance(**{"guidance_scale": 2.0, name: scale})


@pytest.mark.parametrize("interval", [(0.5, 0.2), (-0.1, 1.0), (0.0, 1.1), (math.nan, 1.0)])
def test_intervals_that_cannot_be(interval: tuple[float, float]) -> None:
    for name in ("motion_guidance_interval", "guidance_interval"):
        with pytest.raises(ValueError, match="must be two noise levels from 0 to 1"):
            make_guidance(2.0, **{name: interval})
