"""A key in a DeepSpeed JSON file means what it means to DeepSpeed, or is named before training."""

import itertools
import json

import pytest

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.distributed.deepspeed_config import (
    apply_deepspeed_config,
    build_deepspeed_settings,
    check_deepspeed_config,
)
from helpers.program import ROOT
from helpers.released_checkout import DEEPSPEED
from helpers.systems import needs_deepspeed
from helpers.tiny_training import config, zero

pytestmark = needs_deepspeed

ON = {"enabled": True}
OFF = {"enabled": False}
STAGE_0 = {"zero_optimization": {"stage": 0}}
BATCH = {
    "train_batch_size": 30,
    "train_micro_batch_size_per_gpu": 3,
    "gradient_accumulation_steps": 5,
}


def resolve(folder, settings, **options):
    """Return the training config and the settings that DeepSpeed receives, for two processes."""
    requested = config(folder, deepspeed_config=zero(folder, **settings), **options)
    check_deepspeed_config(requested)
    merged = apply_deepspeed_config(requested, 2)
    return merged, build_deepspeed_settings(merged, 2)[0]


@pytest.mark.parametrize("third", [{}, dict.fromkeys(BATCH, "auto"), dict.fromkeys(BATCH)])
@pytest.mark.parametrize("pair", list(itertools.combinations(BATCH.items(), 2)))
def test_two_batch_settings_determine_the_third(tmp_path, pair, third):
    _, settings = resolve(tmp_path, third | dict(pair), gradient_accumulation=4)
    assert BATCH.items() <= settings.items()


def test_other_missing_keys_come_from_the_yaml(tmp_path):
    merged, _ = resolve(tmp_path, {"train_batch_size": 16}, gradient_accumulation=4, grad_clip=3)
    assert (merged.batch_size, merged.gradient_accumulation, merged.grad_clip) == (16, 4, 3)


def test_gradient_clipping_can_be_zero(tmp_path):
    merged, settings = resolve(tmp_path, {"gradient_clipping": 0})
    assert merged.grad_clip == settings["gradient_clipping"] == 0


@pytest.mark.parametrize(
    ("settings", "in_yaml", "expected"),
    [
        ({"bfloat16": ON}, "no", "bf16"),
        ({"bfloat16": {"enabled": "auto"}}, "bf16", "bf16"),
        ({"bfloat16": ON, "bf16": OFF}, "no", "no"),
        ({"bf16": {"enabled": "true"}}, "no", "bf16"),
        ({"bf16": {"enabled": 1}}, "no", "bf16"),
        ({"bf16": OFF}, "bf16", "no"),
        ({"fp16": OFF}, "fp16", "no"),
        ({"fp16": OFF}, "bf16", "bf16"),
    ],
)
def test_precision(tmp_path, settings, in_yaml, expected):
    merged, completed = resolve(tmp_path, settings, mixed_precision=in_yaml)
    assert merged.mixed_precision == expected
    assert completed["bf16"] == {"enabled": expected == "bf16"}


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"torch_autocast": ON | {"dtype": "bfloat16"}}, "torch_autocast"),
        ({"activation_checkpointing": {"cpu_checkpointing": True}}, "activation_checkpointing"),
        ({"bfloat16": ON | {"loss_scale": 0, "loss_scale_window": 1000}}, "loss_scale_window"),
        ({"checkpoint": {"writer": {"type": "fast", "decoupled": True}}}, "writer"),
        ({"zero_optimization": {"stage": 2, "compute_grad_norm": False}}, "compute_grad_norm"),
    ],
)
def test_unsupported_key_is_dropped_with_a_warning(tmp_path, caplog, settings, key):
    _, completed = resolve(tmp_path, settings)
    assert f"{key}` is ignored." in caplog.text
    assert key not in json.dumps(completed)


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"bfloat16": True}, "`bfloat16` is ignored."),
        ({"gradient_cliping": 0}, "Did you mean `gradient_clipping`?"),
        ({"bf16": ON, "fp16": ON}, "`bf16` is ignored"),
        (STAGE_0 | {"amp": ON}, "`amp` is not supported."),
        (STAGE_0 | {"gradient_allreduce_op": "sum"}, "gradient_allreduce_op has no effect"),
    ],
)
def test_key_without_effect_gets_a_warning(tmp_path, caplog, settings, warning):
    resolve(tmp_path, settings)
    assert warning in caplog.text


def test_official_and_shipped_keys_get_no_warning(tmp_path, caplog):
    files = [*ROOT.glob("configs/deepspeed/train*"), ROOT / "ds_configs/ds_config_train.json"]
    shipped = [json.loads(file.read_text("utf-8")) for file in files]
    disabled = STAGE_0 | {"torch_autocast": OFF, "flops_profiler": OFF, "prescale_gradients": False}
    for settings in (DEEPSPEED, disabled, *shipped):
        resolve(tmp_path, settings)
    assert "zero.json: " not in caplog.text


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"amp": ON}, "amp"),
        ({"communication_data_type": "int3"}, "communication_data_type"),
        ({"tensorboard": {"enabeld": True}}, "enabeld"),
        ({"bfloat16": {"enabled": "maybe"}}, "enabled"),
        (
            {
                "zero_optimization": {"stage": 1},
                "bf16": ON,
                "data_types": {"grad_accum_dtype": "fp32"},
            },
            "data_types.grad_accum_dtype",
        ),
    ],
)
def test_key_that_would_crash_is_rejected_before_training(tmp_path, settings, key):
    with pytest.raises(ConfigError, match=rf"zero\.json: .*{key}"):
        check_deepspeed_config(config(tmp_path, deepspeed_config=zero(tmp_path, **settings)))
