"""The methods of `DemoCalls` and `BackboneCalls` as the functions that version 0.8 offered."""

from collections.abc import Callable
from typing import Any

from demo_t2v.inference.pipeline_calls import get_calls


def _forward(name: str) -> Callable[..., Any]:
    return lambda pipeline, *args, **kwargs: getattr(get_calls(pipeline), name)(*args, **kwargs)


check_motion_prompt_lengths = _forward("check_motion_prompt_lengths")
check_steps = _forward("check_steps")
configure_pipeline = _forward("configure_pipeline")
configure_scheduler_and_cache = _forward("configure_scheduler_and_cache")
get_audio = _forward("get_audio")
get_pipeline_arguments = _forward("get_pipeline_arguments")
iter_output_frames = _forward("iter_output_frames")
