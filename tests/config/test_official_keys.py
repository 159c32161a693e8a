"""Tests that no edit to the four shipped config files in the official format is silently lost."""

import json
import shutil
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.schema import flatten_keys, set_dotted_key
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.distributed import deepspeed_config
from demo_t2v.training.optimizers import compute_lr_multiplier
from helpers.program import ROOT
from helpers.systems import needs_deepspeed

GENERATE = Path("configs/t2v_inference_deepspeed.yaml")
TRAIN = Path("configs/t2v_train_deepspeed.yaml")
GENERATE_JSON = Path("ds_configs/ds_config_inference.json")
TRAIN_JSON = Path("ds_configs/ds_config_train.json")
FOLDER = {"type": "folder", "folder": "clips"}
VALUES = {
    "optimizer.type": "RAdam",
    "optimizer.params.betas": [0.8, 0.95],
    "scheduler.type": "WarmupLR",
    "train_dataset.type": "MyVideos",
    "zero_optimization.stage": 3,
    "zero_optimization.offload_optimizer.device": "none",
}
REFUSED = {
    "TASK_TYPE": "is not a DEMO task",
    "infer_dataset.type": "`infer_dataset.type` must be",
    "scheduler.type": "Invalid scheduler.params for WarmupLR",
}
RECIPE_RATES = [1e-5, 5e-5, 1e-5, 1e-5]
NO_EFFECT = {"optimizer.params.betas"}
"""OneCycle replaces both betas."""


@pytest.fixture(autouse=True)
def _checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(deepspeed_config, "is_cpu_training", lambda: False)
    warn_once.cache_clear()
    for file in (GENERATE, TRAIN, GENERATE_JSON, TRAIN_JSON):
        file.parent.mkdir(exist_ok=True)
        shutil.copyfile(ROOT / file, file)


@cache
def read_shipped(file: Path) -> dict[str, Any]:
    parse = json.loads if file.suffix == ".json" else yaml.safe_load
    return parse((ROOT / file).read_text("utf-8"))


def edit(file: Path, values: dict[str, Any]) -> None:
    """Replace the copy of `file` by the shipped file with the dotted keys in `values` changed."""
    tree = dict(read_shipped(file))
    for key, value in values.items():
        set_dotted_key(tree, key, value)
    file.write_text(json.dumps(tree) if file.suffix == ".json" else yaml.safe_dump(tree), "utf-8")


def vary(key: str, value: Any) -> Any:
    """Return another plausible value. If it names a file, create that file."""
    if key in VALUES:
        return VALUES[key]
    if isinstance(value, bool):
        return not value
    if not isinstance(value, str):
        return type(value)(value / 2)
    file = Path(f"other{Path(value).suffix}")
    if file.suffix:
        file.write_text('{"fp16": {"enabled": false}}', "utf-8")
    return file.name


def resolve(file: Path, *overrides: str) -> dict[str, Any]:
    """Return the effective settings of the command that reads `file`, by dotted key."""
    if file in (GENERATE, GENERATE_JSON):
        return flatten_keys(load(InferenceConfig, GENERATE, overrides).model_dump(mode="json"))
    config = load(AnyTrainConfig, TRAIN, overrides)
    if file == TRAIN:
        return flatten_keys(config.model_dump(mode="json"))
    config = deepspeed_config.apply_deepspeed_config(config, 1)
    settings, schedule = deepspeed_config.build_deepspeed_settings(config, 1)
    factors, betas = zip(*map(schedule, (0, 503, 2000, 3001, 100_000)), strict=True)
    rates = {key: [getattr(config, key) * f for f in factors] for key in ("lr", "motion_lr")}
    return flatten_keys(config.model_dump() | rates | {"betas": betas, "deepspeed": settings})


@pytest.mark.parametrize(
    "file",
    [GENERATE, TRAIN, GENERATE_JSON, pytest.param(TRAIN_JSON, marks=needs_deepspeed)],
    ids=lambda file: file.name,
)
def test_every_key_takes_effect_or_is_refused(file, caplog):
    original = resolve(file)
    assert "Ignoring" not in caplog.text
    assert "peaks at" not in caplog.text
    for key, value in flatten_keys(read_shipped(file)).items():
        edit(file, {key: vary(key, value)})
        if key in REFUSED:
            with pytest.raises(ConfigError, match=REFUSED[key]):
                resolve(file)
        elif key in NO_EFFECT:
            assert resolve(file) == original, key
        else:
            assert resolve(file) != original, key


@pytest.mark.parametrize("file", [GENERATE, TRAIN], ids=lambda file: file.name)
def test_every_override_equals_the_same_edit(file):
    values = flatten_keys(read_shipped(file)) | {"use_fp16": True, "max_frames": 16}
    values |= {
        f"{name}.pretrained": "a.pth" for name in ("auto_encoder", "embedder", "motion_encoder")
    }
    for key in sorted(values.keys() - REFUSED.keys()):
        value = vary(key, values[key])
        edit(file, {key: value})
        edited = resolve(file)
        edit(file, {})
        assert resolve(file, f"{key}={value}") == edited, key


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"sample_fps": 8}, {"train_dataset.sample_fps": 8}),
        ({"sample_fps": 8, "train_dataset.sample_fps": 5}, {"train_dataset.sample_fps": 5}),
        (
            {"sample_fps": 8, "train_dataset": {"type": "MyVideos", "stride": 2}},
            {"train_dataset.sample_fps": 8, "train_dataset.args.stride": 2},
        ),
        ({"train_dataset": FOLDER | {"sample_fps": 8}}, {"train_dataset.sample_fps": 8}),
        ({"max_frames": 8, "resolution": [64, 64]}, {"num_frames": 8, "resolution": 64}),
        (
            {"train_dataset.sample_n_frames": 4, "train_dataset.resolution": [128, 128]},
            {"num_frames": 4, "resolution": 128},
        ),
        (
            {"UNet.dropout": 0.3, "Diffusion.noise_strength": 0.2},
            {"model.dropout": 0.3, "noise_strength": 0.2},
        ),
        ({"use_fp16": False, "guide_scale": 5}, {"mixed_precision": "no", "guidance_scale": 5}),
    ],
)
def test_added_training_keys_are_translated(caplog, values, expected):
    edit(TRAIN, values)
    settings = resolve(TRAIN)
    assert {key: settings[key] for key in expected} == expected
    assert "Ignoring" not in caplog.text


@pytest.mark.parametrize("overrides", [[], ["train_dataset={type: folder, folder: clips}"]])
def test_sample_fps_of_a_built_in_dataset_is_applied(caplog, overrides):
    edit(TRAIN, {"sample_fps": 8} | ({} if overrides else {"train_dataset": FOLDER}))
    assert resolve(TRAIN, *overrides, "train_dataset.sample_fps=5")["train_dataset.sample_fps"] == 5
    assert resolve(TRAIN, *overrides)["train_dataset.sample_fps"] == 8
    assert resolve(TRAIN, *overrides, "sample_fps=6")["train_dataset.sample_fps"] == 6
    assert "sample_fps" not in caplog.text


@pytest.mark.parametrize("is_override", [False, True])
def test_sample_fps_is_the_default_of_each_dataset_of_videos(is_override):
    datasets = [FOLDER, FOLDER | {"sample_fps": 5}, {"type": "sprites"}]
    datasets.append({"type": "shards", "folder": "shards"})
    edit(TRAIN, {"sample_fps": 8} | ({} if is_override else {"train_dataset": datasets}))
    overrides = [f"train_dataset={json.dumps(datasets)}"] if is_override else []
    resolved = resolve(TRAIN, *overrides)["train_dataset"]
    assert [dataset.get("sample_fps") for dataset in resolved] == [8, 5, None, 8]


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ({"fp16": {"enabled": False}, "bf16": {"enabled": True}}, "bf16"),
        ({"fp16": {"enabled": False}, "bfloat16": {"enabled": "true"}}, "bf16"),
        ({"fp16": {"enabled": False}}, "no"),
        ({"fp16": {"enabled": "auto"}}, "fp16"),
    ],
)
def test_json_sets_the_precision_without_deepspeed(sections, expected):
    edit(TRAIN_JSON, sections)
    assert resolve(TRAIN, "deepspeed_config=null")["mixed_precision"] == expected
    assert resolve(TRAIN, "deepspeed_config=null", "mixed_precision=no")["mixed_precision"] == "no"


def test_batch_size_that_loses_to_the_json_is_reported(caplog):
    edit(TRAIN, {"batch_size": 2})
    assert resolve(TRAIN)["batch_size"] == 16
    assert "Ignoring `batch_size` (2)" in caplog.text
    caplog.clear()
    edit(TRAIN_JSON, {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2})
    assert resolve(TRAIN)["batch_size"] == 2
    assert "Ignoring" not in caplog.text


@pytest.mark.parametrize("section", ["bf16", "bfloat16"])
@pytest.mark.parametrize(
    ("enabled", "overrides", "dtype"),
    [(False, [], "float32"), (True, [], "bfloat16"), (True, ["dtype=float16"], "float16")],
)
def test_generation_json_selects_bf16(caplog, section, enabled, overrides, dtype):
    edit(GENERATE_JSON, {"fp16.enabled": False, f"{section}.enabled": enabled})
    assert resolve(GENERATE, *overrides)["dtype"] == dtype
    assert not caplog.text


@pytest.mark.parametrize("file", [GENERATE, TRAIN], ids=lambda file: file.name)
def test_shipped_config_loads_without_a_warning(caplog, file):
    resolve(file)
    assert {record.levelname for record in caplog.records} <= {"INFO"}
    assert ("num_steps 1000000 -> 250000" in caplog.text) == (file == TRAIN)


def test_recipe_without_deepspeed_loads_without_a_warning(caplog):
    load(AnyTrainConfig, TRAIN, ["deepspeed_config=null"])
    assert {record.levelname for record in caplog.records} == {"INFO"}
    assert "scheduler.type" in caplog.text


@pytest.mark.parametrize(
    ("optimizer_lr", "overrides", "rates"),
    [
        (None, [], [5e-5] * 4),
        ("auto", [], [5e-5] * 4),
        (None, ["lr=1e-4"], [1e-4] * 4),
        (2e-5, [], [2e-5] * 4),
        (None, ["lr_schedule=one_cycle", "warmup_steps=2000", "lr_floor=0.2"], RECIPE_RATES),
    ],
)
def test_learning_rate_of_a_json_without_a_scheduler(caplog, optimizer_lr, overrides, rates):
    optimizer = {"optimizer": {"type": "Adam", "params": {"lr": optimizer_lr}}}
    settings = {"zero_optimization": {"stage": 3}} | (optimizer if optimizer_lr else {})
    TRAIN_JSON.write_text(json.dumps(settings), "utf-8")
    config = load(AnyTrainConfig, TRAIN, overrides)
    factors = [compute_lr_multiplier(config, step) for step in (0, 2000, 4000, 9000)]
    assert [config.lr * factor for factor in factors] == pytest.approx(rates)
    assert {record.levelname for record in caplog.records} == {"INFO"}
    assert ("lr_floor=0.2" in caplog.text) == (optimizer_lr != 2e-5 and rates != RECIPE_RATES)


@pytest.mark.parametrize(("file", "key"), [(GENERATE, "model"), (TRAIN, "base")])
def test_checkpoint_that_loses_to_pretrained_is_reported(caplog, file, key):
    original = resolve(file)
    edit(file, {"Pretrain.resume_checkpoint": "a.pth", "pretrained": None})
    assert resolve(file)[key] == "a.pth"
    assert "Ignoring" not in caplog.text
    edit(file, {"Pretrain.resume_checkpoint": "a.pth"})
    assert resolve(file) == original
    assert "Ignoring `Pretrain.resume_checkpoint` (a.pth)" in caplog.text


@pytest.mark.parametrize(("name", "warns"), [("tuned.pth", True), ("motion_encoder.pth", False)])
def test_custom_component_that_loses_to_a_model_folder_is_reported(caplog, name, warns):
    override = f"motion_encoder.pretrained=models/demo/{name}"
    assert resolve(GENERATE, "pretrained=run", override)["model"] == "run"
    assert ("Ignoring `motion_encoder.pretrained`" in caplog.text) == warns


@needs_deepspeed
@pytest.mark.parametrize(
    ("kind", "params", "peak", "warning"),
    [
        ("OneCycle", {"cycle_min_lr": 1e-5, "cycle_max_lr": 5e-5}, 5e-5, "cycle_max_lr"),
        ("OneCycle", {"cycle_min_lr": 1e-5, "cycle_max_lr": 5e-6}, 1e-5, "cycle_min_lr"),
        ("OneCycle", {"cycle_min_lr": 1e-6, "cycle_max_lr": 5e-6}, 5e-6, None),
        ("WarmupLR", {"warmup_max_lr": 1e-6}, 1e-6, "warmup_max_lr"),
        ("WarmupLR", {"warmup_max_lr": "auto"}, 5e-6, None),
    ],
)
def test_scheduler_peak_other_than_lr_is_reported(caplog, kind, params, peak, warning):
    edit(TRAIN_JSON, {"optimizer.params.lr": 5e-6, "scheduler": {"type": kind, "params": params}})
    settings = resolve(TRAIN_JSON)
    assert max(settings["lr"]) == pytest.approx(peak)
    assert max(settings["motion_lr"]) == pytest.approx(1e-6 * peak / 5e-6)
    assert warning in caplog.text if warning else "peaks at" not in caplog.text


@pytest.mark.parametrize(
    ("overrides", "hint"),
    [
        (["train_dataset.type=folder", "train_dataset.folder=a"], "not apply to `type: folder`"),
        (["train_dataset=[{type: sprites, folder: a}]"], "not apply to `type: sprites`"),
        (["train_dataset.csv_pth=a"], r"did you mean train_dataset\.csv_path"),
        (["train_dataset={type: folder, folder: a, csv_pth: b}"], "one of: (?!.*csv)"),
    ],
)
def test_hint_for_a_dataset_key_respects_the_dataset_type(overrides, hint):
    with pytest.raises(ConfigError, match=hint):
        resolve(TRAIN, *overrides)
