"""Separate guidance scales for a prompt file in which only some rows have a motion prompt."""

import numpy as np
import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ConfigError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.motion_pipelines import LTXMotionPipeline, WanMotionPipeline
from helpers.tiny_video_models import ltx_components, wan_components


@pytest.mark.parametrize(
    ("kind", "components"),
    [(WanMotionPipeline, wan_components), (LTXMotionPipeline, ltx_components)],
)
def test_a_row_without_a_motion_does_not_depend_on_its_batch(kind, components):
    config = InferenceConfig(
        height=32, width=32, num_frames=1, num_inference_steps=2, motion_guidance_scale=7
    )
    runner = Runner(kind(**components()), config)
    jobs = make_jobs([("1", "a dog", "it jumps"), ("2", "a cat")], 1, 0)
    other, together = runner.denoise(jobs).latents
    (alone,) = runner.denoise(jobs[1:]).latents
    assert np.abs(alone - together).max() < np.abs(alone - other).max() / 100
    with pytest.raises(ConfigError, match="require a motion prompt"):
        next(runner.generate_videos(jobs[1:]))
