"""Wan and LTX-Video pipelines with motion prompts, re-exported from `demo_t2v.backbones`.

Saved models import this module, so its path must not change.
"""

from demo_t2v.backbones.ltx import (
    LTXConditionMotionPipeline,
    LTXImageToVideoMotionPipeline,
    LTXMotionPipeline,
)
from demo_t2v.backbones.motion_prompts import (
    MotionPromptMixin,
    WeightedTexts,
    add_motion_prompt_support,
    check_motion_arguments,
)
from demo_t2v.backbones.wan import WanImageToVideoMotionPipeline, WanMotionPipeline

__all__ = [
    "LTXConditionMotionPipeline",
    "LTXImageToVideoMotionPipeline",
    "LTXMotionPipeline",
    "MotionPromptMixin",
    "WanImageToVideoMotionPipeline",
    "WanMotionPipeline",
    "WeightedTexts",
    "add_motion_prompt_support",
    "check_motion_arguments",
]
