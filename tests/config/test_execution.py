"""The table of the features that cannot be combined."""

from typing import Any

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.config.execution import CONFLICTS, check_features, get_features, is_available
from demo_t2v.core.errors import ConfigError

DEEPSPEED = {"deepspeed_config": "zero.json"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"compile": True, **DEEPSPEED}, "--compile cannot be combined with --deepspeed-config"),
        ({"compile": True, "offload": "model"}, "--compile cannot be used with CPU offloading"),
        ({"max_memory": "8GB", "offload": "model"}, "`max_memory` cannot be combined"),
        ({"lora": "style", **DEEPSPEED}, "`deepspeed_config` cannot be combined"),
    ],
)
def test_conflicting_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        check_features(get_features(InferenceConfig(**options)))


@pytest.mark.parametrize(
    ("options", "unavailable"),
    [
        ({}, set()),
        ({"max_memory": "8GB", "lora": "style"}, set()),
        ({"offload": "model"}, {"automatic_plan", "cuda_graphs"}),
        ({"compile": True}, {"automatic_plan", "lora_swap", "fused_kernels", "cuda_graphs"}),
        (DEEPSPEED, {"automatic_plan", "model_reuse", "cuda_graphs"}),
    ],
)
def test_options_turn_off_the_features_that_they_exclude(
    options: dict[str, Any], unavailable: set[str]
) -> None:
    features = get_features(InferenceConfig(**options))
    check_features(features)
    optional = {row.feature for row in CONFLICTS if not row.error}
    assert {feature for feature in optional if not is_available(feature, features)} == unavailable
