"""Tests for guidance and the official sampler, against golden and analytical values."""

import math
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from demo_t2v.diffusion.guidance import Condition, ContentMotionGuidance, make_guidance
from helpers.golden import recorded, relative_error
from helpers.golden_runs import run_ddim


@pytest.mark.parametrize(
    ("file", "steps"),
    [("ddim", 20), ("ddim", 50), ("ddim_uneven", 30), ("ddim_uneven", 150), ("ddim_uneven", 1000)],
)
def test_guided_ddim_matches_golden_values(file: str, steps: int) -> None:
    """This also verifies that the noise schedule and timesteps match the official code."""
    expected = recorded(f"{file}.safetensors")[f"ddim_{steps}"]
    assert relative_error(run_ddim(steps)[f"ddim_{steps}"], expected) < 1e-5


NEGATIVE, CONTENT, MOTION, POSITIVE = (
    Condition(content, motion)
    for content, motion in ((False, False), (True, False), (False, True), (True, True))
)
BYPASS = Condition(True, True, bypass=True)
PREDICTIONS = {NEGATIVE: 1.0, CONTENT: 4.0, MOTION: 2.25, POSITIVE: 6.0, BYPASS: 5.5}


def guide(guider: ContentMotionGuidance, noise_level: float = 0.5) -> tuple[float, list[Condition]]:
    """Return the guided combination of PREDICTIONS and the conditions that were requested."""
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
        ([2, None, 4, 0, "motion"], 1 + 4 * 1.25 + 2 * 3.75, [NEGATIVE, MOTION, POSITIVE]),
        ([4, 1], 4 + 4 * 2, [CONTENT, POSITIVE]),
        ([2, None, 1, 0, "motion"], 2.25 + 2 * 3.75, [MOTION, POSITIVE]),
        ([3, None, 0], 1 + 3 * 3, [NEGATIVE, CONTENT, POSITIVE]),
        ([3, 0], 1 + 3 * 2, [NEGATIVE, CONTENT, POSITIVE]),
        ([3, 0.5, 0.25], 1 + 0.5 * 3 + 0.25 * 2, [NEGATIVE, CONTENT, POSITIVE]),
        ([2, None, None, 0.5], 1 + 2 * 5 + 0.5 * 0.5, [NEGATIVE, POSITIVE, BYPASS]),
        ([1, None, None, 2], 6 + 2 * 0.5, [POSITIVE, BYPASS]),
    ],
)
def test_guidance_matches_the_formula(
    scales: Any, expected: float, conditions: list[Condition]
) -> None:
    """`scales` lists the shared, content, motion and bypass scales, followed by the order."""
    assert guide(make_guidance(*scales)) == (expected, conditions)


def test_scale_applies_only_within_its_interval() -> None:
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


def test_per_prompt_interval_overrides_the_shared_interval() -> None:
    guider = make_guidance(3.0, guidance_interval=(0.4, 0.8), motion_guidance_interval=(0.0, 0.5))
    assert guide(guider, 0.5)[0] == 1 + 3 * 5
    assert guide(guider, 0.2)[0] == 4 + 3 * 2  # only motion guidance applies
    assert guide(guider, 0.6)[0] == 1 + 3 * 3 + 2  # only content guidance applies


@pytest.mark.parametrize("scale", [-1.0, math.nan, math.inf])
@pytest.mark.parametrize(
    "name",
    ["guidance_scale", "content_guidance_scale", "motion_guidance_scale", "bypass_guidance_scale"],
)
def test_invalid_scales_are_rejected(name: str, scale: float) -> None:
    with pytest.raises(ValueError, match=f"must be finite and non-negative, but got {scale}"):
        make_guidance(**{"guidance_scale": 2.0, name: scale})


@pytest.mark.parametrize("interval", [(0.5, 0.2), (-0.1, 1.0), (0.0, 1.1), (math.nan, 1.0)])
def test_invalid_intervals_are_rejected(interval: tuple[float, float]) -> None:
    for name in ("motion_guidance_interval", "guidance_interval"):
        with pytest.raises(ValueError, match="must be two noise levels from 0 to 1"):
            make_guidance(2.0, **{name: interval})
