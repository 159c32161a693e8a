"""Tests for a timeline that is passed as `prompt` instead of `motion_prompt`."""

import pytest

from demo_t2v.motion_pipelines import LTX2MotionPipeline, WanMotionPipeline
from helpers.tiny_ltx2 import ltx2_components
from helpers.tiny_video_models import wan_components

TIMELINE = {0: "a car falls", 2: "a car rises"}


def test_dicts_are_refused(tiny_pipeline):
    backbones = WanMotionPipeline(**wan_components()), LTX2MotionPipeline(**ltx2_components())
    for call in (tiny_pipeline, tiny_pipeline.encode_prompt, *backbones):
        for prompt in (TIMELINE, [TIMELINE], {"prompt": "a car"}):
            with pytest.raises(ValueError, match="pass a timeline as `motion_prompt`"):
                call(prompt)
