"""Tests for a timeline that is passed as `prompt` instead of `motion_prompt`."""

import pytest

from demo_t2v.core.messages import warn_once
from demo_t2v.motion_pipelines import LTX2MotionPipeline, WanMotionPipeline
from helpers.tiny_ltx2 import ltx2_components
from helpers.tiny_video_models import wan_components

TIMELINE = {0: "a car falls", 2: "a car rises"}


def test_integer_keys_are_refused(tiny_pipeline):
    backbones = WanMotionPipeline(**wan_components()), LTX2MotionPipeline(**ltx2_components())
    for call in (tiny_pipeline, tiny_pipeline.encode_prompt, *backbones):
        for prompt in (TIMELINE, [TIMELINE]):
            with pytest.raises(ValueError, match="pass a timeline as `motion_prompt`"):
                call(prompt)


def test_string_keys_are_used_as_prompts_with_a_warning(tiny_pipeline, caplog):
    warn_once.cache_clear()
    prompt = {"0s": "a car falls", "1s": "a car rises"}
    assert len(tiny_pipeline(prompt, num_inference_steps=1, output_type="latent").frames) == 2
    assert caplog.text.count("`motion_prompt`") == 1
