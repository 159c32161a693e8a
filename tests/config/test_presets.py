"""Presets and guidance intervals: resolved values, manifest records and conflicting options."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import PresetName, get_video_settings
from demo_t2v.core.errors import ConfigError
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.inference.workload import Workload
from demo_t2v.weights.model import ModelInfo
from helpers import in_process


def model(**changes: Any) -> ModelInfo:
    """Describe a model that generates 16 frames of 256x256 pixels."""
    index = {"num_inference_steps": 50, "guidance_scale": 9.0, "guidance_interval": [0.2, 0.9]}
    index["_class_name"] = "DemoPipeline"
    denoiser = {"sample_frames": 16, "sample_size": 32, "block_out_channels": [1, 1]}
    return ModelInfo(index | changes, denoiser, {"block_out_channels": [1, 1, 1, 1]})


MODEL = model()


@pytest.mark.parametrize(
    ("preset", "steps", "scheduler", "interval"),
    [
        (None, 50, None, (0.2, 0.9)),
        ("balanced", 50, None, (0.2, 0.9)),
        ("fast", 25, "dpm++", (0.5, 1.0)),
        ("best", 100, None, (0.0, 1.0)),
    ],
)
def test_presets_are_relative_to_the_model_defaults(
    preset: PresetName | None, steps: int, scheduler: str | None, interval: tuple[float, float]
) -> None:
    complete = MODEL.resolve_config(InferenceConfig(preset=preset))
    assert complete.num_inference_steps == steps
    assert complete.scheduler == scheduler
    assert complete.guidance_interval == interval
    assert complete.guidance_scale == 9.0
    assert MODEL.resolve_config(complete) == complete


@pytest.mark.parametrize("preset", ["fast", "balanced", "best"])
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("num_inference_steps", 50),
        ("scheduler", "ddim"),
        ("guidance_interval", (0.0, 1.0)),
        ("content_guidance_interval", (0.0, 1.0)),
        ("motion_guidance_interval", (0.0, 1.0)),
    ],
)
def test_presets_conflict_with_the_options_they_set(preset: str, key: str, value: object) -> None:
    config = InferenceConfig.model_validate({"preset": preset, key: value})
    with pytest.raises(ConfigError, match=f"`{preset}`.*`{key}`"):
        MODEL.resolve_config(config)


def test_presets_for_few_step_models() -> None:
    one_step = model(num_inference_steps=1)
    assert one_step.resolve_config(InferenceConfig(preset="fast")).num_inference_steps == 1
    unguided = model(num_inference_steps=4, guidance_scale=1.0)
    distilled = replace(unguided, base=Path("base"))
    for preset, steps in (("fast", 2), ("best", 8)):
        config = InferenceConfig.model_validate({"preset": preset})
        resolved = unguided.resolve_config(config)
        assert (resolved.num_inference_steps, resolved.scheduler) == (steps, None)
        with pytest.raises(ConfigError, match=f"distilled for 4 steps .* --preset {preset}"):
            distilled.resolve_config(config)
    assert distilled.resolve_config(InferenceConfig(preset="balanced")).num_inference_steps == 4


def test_manifest_records_the_values_of_the_preset(tmp_path: Path, tiny_folder: Path) -> None:
    command = ("generate", "a car falls", "--model", tiny_folder)
    done = in_process.run(tmp_path, *command, "--preset", "fast")
    assert done.returncode == 0, done.stderr
    (entry,) = read_manifest(tmp_path / "outputs").values()
    settings = entry["settings"]
    assert settings["num_inference_steps"] == 2
    assert settings["scheduler"] == "dpm++"
    assert settings["content_guidance_interval"] == [0.5, 1.0]
    assert settings["motion_guidance_interval"] == [0.5, 1.0]
    assert settings.keys().isdisjoint({"preset", "guidance_interval"})
    same = ("--steps", 2, "--scheduler", "dpm++", "--guidance-interval", "0.5-1")
    done = in_process.run(tmp_path, *command, *same)
    assert done.stderr.splitlines()[-1] == "0 generated, 1 already existed"


def test_default_guidance_interval_covers_all_noise_levels() -> None:
    """The intervals are stored as lists, which matches older manifests."""
    settings = get_video_settings(InferenceConfig())
    for key in ("content", "motion", "bypass"):
        assert settings[f"{key}_guidance_interval"] == [0.0, 1.0]


def test_options_without_effect_warn(
    tiny_folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    changes = {"lora_strength": 0.5, "cache_interval": 3, "workers": 2, "num_inference_steps": 4}
    config = InferenceConfig(model=str(tiny_folder), out=str(tmp_path / "out"), **changes)
    Workload.prepare(config, [])
    Workload.prepare(config.model_copy(update={"cache": "deep"}), [])
    assert [re.findall(r"--[\w-]+", message) for message in caplog.messages] == [
        ["--lora-strength", "--lora"],
        ["--cache-interval", "--cache"],
        ["--workers", "--engine"],
    ]
