"""Fixtures that shorten training runs."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from helpers.quick_models import cached_loading, quick_models  # noqa: F401


@pytest.fixture(scope="module")
def small_scratch_model() -> Iterator[None]:
    """Let `train --from-scratch` build a narrow model with transformers only in the middle."""
    from demo_t2v.training.recipe import from_scratch, scratch_stages

    def build_stage_configs(out, size, *args):
        configs = scratch_stages.build_stage_configs(out, replace(size, widths=(16,)), *args)
        configs["stills"]["model"] |= {"attention": [False], "attention_head_dim": 8}
        assert configs["text"]["model"]["projection_dim"] == 16
        return configs

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(from_scratch, "build_stage_configs", build_stage_configs)
        patch.setattr(scratch_stages, "TEXT_WIDTH", 16)
        patch.setattr(scratch_stages, "choose_precision", lambda: "no")
        patch.setattr("demo_t2v.training.tasks.clip.TOKENIZER_SAMPLES", 50)
        yield
